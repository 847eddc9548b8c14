//! Prometheus metrics of the checkpoint store.

use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::CheckpointStore;

#[derive(Default)]
pub(crate) struct CheckpointMetrics {
    files: Gauge,
    bytes: Gauge,
    missing_files: Gauge,
    full_writes: Counter,
    throttled_writes: Counter,
}

impl CheckpointMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        let mut gauge = |name, help, gauge: &Gauge| registry.register(name, help, gauge.clone());
        gauge("checkpoint_files", "checkpoint files of streams on this master", &self.files);
        gauge("checkpoint_bytes", "total size of the checkpoint files", &self.bytes);
        gauge(
            "checkpoint_missing_files",
            "live checkpoint files that this master lacks",
            &self.missing_files,
        );

        let mut counter = |name, help, counter: &Counter| registry.register(name, help, counter.clone());
        counter("checkpoint_full_writes", "checkpoint writes refused at a bound on size", &self.full_writes);
        counter(
            "checkpoint_throttled_writes",
            "checkpoint writes delayed by the rate bound",
            &self.throttled_writes,
        );
    }

    pub(crate) fn update(&self, store: &CheckpointStore) {
        let (files, bytes) = store.local.measure();
        self.files.set(files as i64);
        self.bytes.set(bytes as i64);
        self.missing_files.set(store.count_missing() as i64);

        self.full_writes.inc_by(store.full_writes.swap(0, Ordering::Relaxed));
        self.throttled_writes.inc_by(store.throttled_writes.swap(0, Ordering::Relaxed));
    }
}
