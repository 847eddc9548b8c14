//! Leader-local metrics that cannot be derived from the registry: allocation runs, active decline filters and operation
//! results.
//!
//! They start at zero with each leadership and affect no decision.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use tepui_proto::v1::offer::operation::Type;

use super::core::Master;

/// Metrics of the current leadership. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Numbers {
    pub allocation: AllocationNumbers,
    /// Number of active decline filters, by role.
    pub filters: OrdMap<Arc<str>, u64>,
    /// Operation counters, keyed by the wire value of the operation type.
    pub operations: OrdMap<i32, OperationNumbers>,
    /// Resource names that are excluded from fair shares.
    pub excluded_from_shares: Arc<BTreeSet<String>>,
}

/// Allocation metrics. A run covers all agents that are waiting when it starts, one slice per turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AllocationNumbers {
    /// Number of slices planned.
    pub slices: u64,
    /// Number of completed runs.
    pub runs: u64,
    /// Time that the last run waited for its first slice, in milliseconds of cluster time.
    pub latency_ms: u64,
    /// Number of agents waiting for allocation.
    pub waiting: usize,
}

/// Counters for the operations of one type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationNumbers {
    /// All operations received.
    pub total: u64,
    /// Operations proposed that have no outcome yet.
    pub pending: u64,
    pub finished: u64,
    /// Operations that were invalid or needed resources that the offers lacked.
    pub error: u64,
    /// Operations that were not committed, or were rejected when applied because the state had changed.
    pub dropped: u64,
}

/// The pending or current allocation run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Run {
    /// Cluster time at which the run became necessary.
    wanted_ms: Option<u64>,
    began: bool,
}

impl Master {
    /// Records that an allocation run is needed.
    pub(super) fn allocation_wanted(&mut self) {
        self.run.wanted_ms.get_or_insert(self.now.cluster_ms);
    }

    /// Records a planned slice. `more` is true if the run continues.
    pub(super) fn allocation_went_on(&mut self, more: bool) {
        let now_ms = self.now.cluster_ms;
        let numbers = &mut self.view.numbers.allocation;
        numbers.slices += 1;
        if !self.run.began {
            self.run.began = true;
            numbers.latency_ms = now_ms.saturating_sub(self.run.wanted_ms.unwrap_or(now_ms));
        }
        if !more {
            numbers.runs += 1;
            self.run = Run::default();
        }
    }

    /// Copies the allocator's gauges into the local view.
    pub(super) fn show_allocator(&mut self) {
        self.view.numbers.filters = self.allocator.active_filters();
        self.view.numbers.allocation.waiting = self.allocator.waiting();
    }

    pub(super) fn operation_proposed(&mut self, kind: Type) {
        let numbers = self.operations_of(kind);
        numbers.total += 1;
        numbers.pending += 1;
    }

    pub(super) fn operation_settled(&mut self, kind: Type, finished: bool) {
        let numbers = self.operations_of(kind);
        numbers.pending = numbers.pending.saturating_sub(1);
        if finished {
            numbers.finished += 1;
        } else {
            numbers.dropped += 1;
        }
    }

    pub(super) fn operation_refused(&mut self, kind: Type) {
        let numbers = self.operations_of(kind);
        numbers.total += 1;
        numbers.error += 1;
    }

    fn operations_of(&mut self, kind: Type) -> &mut OperationNumbers {
        self.view.numbers.operations.entry(kind as i32).or_default()
    }

    /// Returns the allocation metrics. Takes constant time, so the runtime may call it after each input.
    pub fn allocation(&self) -> AllocationNumbers {
        self.view.numbers.allocation
    }
}
