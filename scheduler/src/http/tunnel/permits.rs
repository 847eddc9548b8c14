//! Limits on the requests in the tunnel, which keep one team from using up the room of the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tepui_std_ext::sync::lock;

const MAX_REQUESTS: usize = 2048;
const MAX_REQUESTS_PER_ACCOUNT: usize = 256;

/// What a request counts against.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Account {
    Principal(String),
    Anonymous,
    /// The streams of leader changes, which need no credentials and do not end.
    LeaderWatch,
}

/// The number of open requests of each account that has any.
#[derive(Clone, Default)]
pub(super) struct Permits(Arc<Mutex<BTreeMap<Account, usize>>>);

pub(super) struct Permit {
    permits: Permits,
    account: Account,
}

impl Permits {
    pub(super) fn try_acquire(&self, account: Account) -> Option<Permit> {
        let mut open = lock(&self.0);
        let own = open.get(&account).copied().unwrap_or(0);
        if own >= MAX_REQUESTS_PER_ACCOUNT || open.values().sum::<usize>() >= MAX_REQUESTS {
            return None;
        }

        open.insert(account.clone(), own + 1);
        Some(Permit { permits: self.clone(), account })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut open = lock(&self.permits.0);
        match open.get_mut(&self.account) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = open.remove(&self.account),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_account_and_their_sum_are_bounded() {
        let permits = Permits::default();
        let take_all = |team: usize| -> Vec<Permit> {
            std::iter::from_fn(|| permits.try_acquire(Account::Principal(team.to_string()))).collect()
        };

        let held: Vec<_> = (0..MAX_REQUESTS / MAX_REQUESTS_PER_ACCOUNT).map(take_all).collect();
        assert!(held.iter().all(|own| own.len() == MAX_REQUESTS_PER_ACCOUNT));
        assert!(permits.try_acquire(Account::Anonymous).is_none());

        drop(held);
        assert!(lock(&permits.0).is_empty());
    }
}
