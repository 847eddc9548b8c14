//! Wait list of the reads that block until a register changes.
//!
//! A waiter holds its connection and an entry here, and nothing in the event loop. A write wakes only the waiters of
//! its key. Only a leader has waiters, so installing a snapshot wakes none.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tepui_scheduler_core::Change;
use tepui_std_ext::sync::lock;
use tokio::sync::watch;

/// Waiters may hold one in this many of the master's connections, and one scope one in this many of those.
const SHARE_DIVISOR: usize = 4;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WaiterLimitError {
    #[error("{0} reads are already waiting on this master; retry later")]
    Total(usize),
    #[error("{0} reads are already waiting for registers of this driver; retry later")]
    Scope(usize),
}

#[derive(Default)]
pub(crate) struct RegisterWaiters(Mutex<WaitList>);

#[derive(Default)]
struct WaitList {
    count: usize,
    scopes: BTreeMap<String, ScopeWaiters>,
}

#[derive(Default)]
struct ScopeWaiters {
    count: usize,
    keys: BTreeMap<String, KeyWaiters>,
}

#[derive(Default)]
struct KeyWaiters {
    count: usize,
    changed: watch::Sender<()>,
}

/// An entry of the wait list. Dropping it removes the entry.
pub(crate) struct RegisterWaiter<'a> {
    waiters: &'a RegisterWaiters,
    scope: &'a str,
    key: &'a str,
    changed: watch::Receiver<()>,
}

impl RegisterWaiters {
    /// Adds a waiter, which sees every change from now on. `max_connections` is the master's connection limit.
    pub(crate) fn add<'a>(
        &'a self,
        scope: &'a str,
        key: &'a str,
        max_connections: usize,
    ) -> Result<RegisterWaiter<'a>, WaiterLimitError> {
        let total_limit = max_connections.div_ceil(SHARE_DIVISOR);
        let scope_limit = total_limit.div_ceil(SHARE_DIVISOR);

        let mut list = lock(&self.0);
        if list.count >= total_limit {
            return Err(WaiterLimitError::Total(total_limit));
        }
        if list.scopes.get(scope).is_some_and(|of_scope| of_scope.count >= scope_limit) {
            return Err(WaiterLimitError::Scope(scope_limit));
        }

        list.count += 1;
        let of_scope = list.scopes.entry(scope.to_owned()).or_default();
        of_scope.count += 1;
        let of_key = of_scope.keys.entry(key.to_owned()).or_default();
        of_key.count += 1;
        Ok(RegisterWaiter { waiters: self, scope, key, changed: of_key.changed.subscribe() })
    }

    /// Wakes the waiters of the changed registers. The new registry must already be published.
    pub(crate) fn wake(&self, changes: &[Change]) {
        for change in changes {
            if let Change::Register { scope, key } = change
                && let Some(of_key) =
                    lock(&self.0).scopes.get(scope).and_then(|of_scope| of_scope.keys.get(key))
            {
                of_key.changed.send_replace(());
            }
        }
    }
}

impl RegisterWaiter<'_> {
    /// Waits until the register is written or deleted.
    pub(crate) async fn changed(&mut self) {
        // This cannot fail: the sender lives as long as any waiter of its key.
        let _ = self.changed.changed().await;
    }
}

impl Drop for RegisterWaiter<'_> {
    fn drop(&mut self) {
        let mut list = lock(&self.waiters.0);
        list.count -= 1;

        let Some(of_scope) = list.scopes.get_mut(self.scope) else { return };
        of_scope.count -= 1;
        if of_scope.count == 0 {
            list.scopes.remove(self.scope);
        } else if let Some(of_key) = of_scope.keys.get_mut(self.key) {
            of_key.count -= 1;
            if of_key.count == 0 {
                of_scope.keys.remove(self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_wakes_only_the_waiters_of_its_register() {
        let waiters = RegisterWaiters::default();
        let all = [("a", "x"), ("a", "x"), ("a", "y"), ("b", "x")]
            .map(|(scope, key)| waiters.add(scope, key, 1_000).unwrap());
        drop(waiters.add("a", "x", 1_000));
        waiters.wake(&[Change::Register { scope: "a".into(), key: "x".into() }]);
        assert_eq!(all.map(|waiter| waiter.changed.has_changed().unwrap()), [true, true, false, false]);
    }

    #[test]
    fn waiters_are_limited_and_leave_nothing_behind() {
        let waiters = RegisterWaiters::default();
        let add = |scope, key| waiters.add(scope, key, 32);
        let (first, second) = (add("a", "x").unwrap(), add("a", "y").unwrap());
        assert_eq!(add("a", "z").err(), Some(WaiterLimitError::Scope(2)));
        let others = ["b", "b", "c", "c", "d", "d"].map(|scope| add(scope, "x").unwrap());
        assert_eq!(add("e", "x").err(), Some(WaiterLimitError::Total(8)));
        drop(first);
        assert_eq!(lock(&waiters.0).scopes["a"].keys.len(), 1);
        assert!(add("a", "z").is_ok());
        drop((second, others));
        let list = lock(&waiters.0);
        assert_eq!((list.count, list.scopes.len()), (0, 0));
    }
}
