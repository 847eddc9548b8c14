//! Per-role counts of active decline filters, maintained incrementally so that metrics need not scan all filters.

use std::sync::Arc;

use imbl::OrdMap;

/// Number of active decline filters by role; roles without any are absent. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct FilterCounts(OrdMap<Arc<str>, u64>);

impl FilterCounts {
    /// Records that the number of filters of one framework on one agent in `role` changed from `before` to `after`.
    pub(crate) fn update(&mut self, role: &Arc<str>, before: usize, after: usize) {
        if before == after {
            return;
        }

        let current = self.0.get(role).copied().unwrap_or_default();
        let count = current.saturating_add(after as u64).saturating_sub(before as u64);
        if count == 0 {
            self.0.remove(role);
        } else {
            self.0.insert(role.clone(), count);
        }
    }

    pub(crate) fn by_role(&self) -> OrdMap<Arc<str>, u64> {
        self.0.clone()
    }
}
