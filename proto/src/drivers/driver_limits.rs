//! Burstable drivers, which may use more than the resources that they reserve.
//!
//! A label of the driver's spec holds its memory limit. The leader turns it into the `limits` of the driver's task,
//! so the log needs no new field. A leader before 0.5.0 ignores it, and the reservation is then the limit.

use std::collections::BTreeMap;

use crate::v1::{Label, value::Scalar};

/// Label key. The value is in MiB.
pub const KEY: &str = "tepui.mem-limit";

/// Returns the label that lets a driver use idle CPUs, and `mem_mib` of memory if it has reserved less.
#[must_use]
pub fn label(mem_mib: u64) -> Label {
    Label { key: Some(KEY.to_owned()), value: Some(mem_mib.to_string()) }
}

/// Returns the memory limit that these labels declare.
#[must_use]
pub fn find_mem_mib(labels: &[Label]) -> Option<u64> {
    labels.iter().find(|label| label.key() == KEY)?.value().parse::<u32>().ok().map(u64::from)
}

/// Returns the `limits` of a task that may use idle CPUs, and `mem_mib` of memory.
#[must_use]
pub fn to_task_limits(mem_mib: f64) -> BTreeMap<String, Scalar> {
    let limits = [("cpus", f64::INFINITY), ("mem", mem_mib)];
    limits.into_iter().map(|(name, limit)| (name.to_owned(), Scalar { value: Some(limit) })).collect()
}
