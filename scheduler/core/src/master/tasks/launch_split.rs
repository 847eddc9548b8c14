//! Size limits for launches in the Raft log: trims large tasks and splits the tasks of one ACCEPT into several
//! proposals.
//!
//! A log entry is limited to 16 MiB. An oversized task is logged without its `TaskInfo`, which stays in the leader's
//! memory. Tasks that are too large together are proposed in consecutive entries. This module deals only with sizes and
//! does not interpret tasks.

use prost::Message;
use tepui_proto::resources::Resources;

use crate::digest::sha256;
use crate::master::proposals::PendingTask;
use crate::registry::LaunchItem;

/// Maximum size of a proposal that launches or reports more than one task.
pub(crate) const MAX_PART_BYTES: usize = 4 << 20;

/// Tasks that are proposed together.
#[derive(Debug, Default)]
pub(crate) struct LaunchPart {
    pub(crate) items: Vec<LaunchItem>,
    pub(crate) tasks: Vec<PendingTask>,
    /// Resources of the tasks, without allocation info.
    pub(crate) amounts: Resources,
    bytes: usize,
}

/// Splits the tasks of one ACCEPT into parts, keeping their order. A task group is never split.
pub(crate) fn split(
    items: Vec<LaunchItem>,
    tasks: Vec<PendingTask>,
    amounts: Vec<Resources>,
) -> Vec<LaunchPart> {
    let bytes = items.iter().map(Message::encoded_len).sum();
    if !items.is_empty() && bytes <= MAX_PART_BYTES {
        return vec![LaunchPart { items, tasks, amounts: amounts.iter().sum(), bytes }];
    }

    let mut parts: Vec<LaunchPart> = Vec::new();
    for ((item, task), amount) in items.into_iter().zip(tasks).zip(amounts) {
        let bytes = item.encoded_len();
        let fits = |part: &LaunchPart| {
            let group = part.items.last().map_or(0, |before| before.group);
            (item.group != 0 && item.group == group) || part.bytes + bytes <= MAX_PART_BYTES
        };
        if !parts.last().is_some_and(fits) {
            parts.push(LaunchPart::default());
        }

        let Some(part) = parts.last_mut() else { continue };
        part.bytes += bytes;
        part.items.push(item);
        part.tasks.push(task);
        part.amounts += &amount;
    }
    parts
}

/// Replaces a `TaskInfo` larger than `limit` with its size and hash in the log item. Returns whether it did.
pub(crate) fn omit_large_info(item: &mut LaunchItem, limit: usize) -> bool {
    let Some(info) = item.info.take_if(|info| info.encoded_len() > limit) else { return false };
    let bytes = info.encode_to_vec();
    item.info_bytes = bytes.len() as u64;
    item.info_sha256 = sha256(&bytes);

    if let Some(task) = &mut item.task
        && task.encoded_len() > limit
    {
        // No decision depends on these fields, and a new leader could not launch the task anyway.
        task.labels = None;
        task.discovery = None;
        task.container = None;
        task.health_check = None;
    }
    true
}
