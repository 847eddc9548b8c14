//! Per-principal metrics: the calls received from each principal's frameworks, and the calls processed.
//!
//! Principals that no longer have a framework are pruned lazily, so memory is bounded by the number of frameworks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use sha2::{Digest, Sha256};
use tepui_proto::text::{escape_control, truncate};
use tepui_scheduler_core::Registry;
use tepui_std_ext::sync::lock;

use super::names::MAX_NAME_BYTES;

/// Minimum number of tracked principals at which pruning starts.
const MIN_PRUNE_THRESHOLD: usize = 64;

#[derive(Default)]
pub(crate) struct PrincipalStats(Mutex<Tracked>);

#[derive(Default)]
struct Tracked {
    counters: BTreeMap<String, PrincipalCounters>,
    /// The number of tracked principals that triggers the next pruning.
    prune_threshold: usize,
}

#[derive(Clone, Copy, Default)]
struct PrincipalCounters {
    received: u64,
    processed: u64,
}

impl PrincipalStats {
    pub(crate) fn count_received(&self, principal: &str, registry: &Registry) {
        let mut tracked = self.tracked();
        if let Some(counters) = tracked.counters.get_mut(principal) {
            counters.received += 1;
            return;
        }

        if tracked.counters.len() >= tracked.prune_threshold.max(MIN_PRUNE_THRESHOLD) {
            let active = active_principals(registry);
            tracked.counters.retain(|name, _| active.contains(name.as_str()));
            tracked.prune_threshold = tracked.counters.len() * 2;
        }
        tracked.counters.insert(principal.to_owned(), PrincipalCounters { received: 1, processed: 0 });
    }

    /// Counts a call that the core executed or rejected, as opposed to one that was rate-limited.
    pub(crate) fn count_processed(&self, principal: &str) {
        if let Some(counters) = self.tracked().counters.get_mut(principal) {
            counters.processed += 1;
        }
    }

    /// Drops all counters, when this master is not the leader.
    pub(super) fn clear(&self) {
        *self.tracked() = Tracked::default();
    }

    pub(super) fn metrics(&self, registry: &Registry) -> Vec<(String, f64)> {
        let tracked = self.tracked();
        let mut all = Vec::new();
        for principal in active_principals(registry) {
            let counters = tracked.counters.get(principal).copied().unwrap_or_default();
            let principal = to_metric_name(principal);
            all.push((format!("frameworks/{principal}/messages_received"), counters.received as f64));
            all.push((format!("frameworks/{principal}/messages_processed"), counters.processed as f64));
        }
        all
    }

    fn tracked(&self) -> MutexGuard<'_, Tracked> {
        lock(&self.0)
    }
}

/// Truncates and escapes a principal. If that changes it, a digest keeps it distinct from others.
fn to_metric_name(principal: &str) -> String {
    let name = escape_control(&truncate(principal, MAX_NAME_BYTES)).into_owned();
    if name == principal { name } else { format!("{name}~{}", hex::encode(&Sha256::digest(principal)[..8])) }
}

fn active_principals(registry: &Registry) -> BTreeSet<&str> {
    let infos = registry.frameworks.values().filter_map(|record| record.info.as_ref());
    infos.filter_map(|info| info.principal.as_deref()).filter(|name| !name.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tepui_proto::v1::FrameworkInfo;
    use tepui_scheduler_core::registry::FrameworkRecord;

    use super::*;

    fn registry(principal: &str) -> Registry {
        let info = FrameworkInfo { principal: Some(principal.to_owned()), ..Default::default() };
        let mut registry = Registry::default();
        let record = FrameworkRecord { info: Some(info), ..Default::default() };
        registry.frameworks.insert("f".into(), Arc::new(record));
        registry
    }

    #[test]
    fn principals_are_counted_as_long_as_they_have_frameworks() {
        let all = PrincipalStats::default();
        let registry = registry("foo");
        let zero = [("frameworks/foo/messages_received".to_owned(), 0.0)];
        assert_eq!(all.metrics(&registry)[..1], zero, "exported before the first call");
        all.count_received("foo", &registry);
        all.count_received("foo", &registry);
        all.count_processed("foo");
        let counters: Vec<f64> = all.metrics(&registry).into_iter().map(|(_, number)| number).collect();
        assert_eq!(counters, [2.0, 1.0]);
        assert!(all.metrics(&Registry::default()).is_empty());
        all.clear();
        assert_eq!(all.metrics(&registry)[..1], zero);
    }

    #[test]
    fn principals_without_frameworks_are_pruned() {
        let all = PrincipalStats::default();
        for number in 0..10_000 {
            let name = format!("p{number}");
            all.count_received(&name, &registry(&name));
        }
        assert!(all.tracked().counters.len() <= MIN_PRUNE_THRESHOLD + 1, "{}", all.tracked().counters.len());
    }
}
