//! Policy that keeps the unused part of each persistent volume free on the file system. It does no I/O.
//!
//! When that space and a margin are no longer free, it gives up first the files of terminated tasks, then a task
//! that exceeds its share, and last one that keeps writing within its share. A task that stays within its volumes and
//! its share is never killed for their sake.
//!
//! The shortage may have another cause: volumes that are larger than the disk, or a program of the host. No task can
//! repair that, so it is only reported until the disk is nearly full.

/// The margin is this or 5% of the disk, whichever is less. It absorbs what is written between two polls.
const MAX_MARGIN_BYTES: u64 = 256 << 20;
/// Anything smaller is not worth a kill.
pub(crate) const MIN_RECLAIM_BYTES: u64 = 8 << 20;

/// The file system that sandboxes and volumes share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskSpace {
    pub(crate) total_bytes: u64,
    pub(crate) free_bytes: u64,
    /// By how much all volumes may still grow.
    pub(crate) promised_bytes: u64,
}

impl DiskSpace {
    /// Returns how much must be freed.
    pub(crate) fn deficit_bytes(self) -> u64 {
        self.promised_bytes.saturating_add(self.margin_bytes()).saturating_sub(self.free_bytes)
    }

    fn is_nearly_full(self) -> bool {
        self.free_bytes < 2 * self.margin_bytes()
    }

    fn margin_bytes(self) -> u64 {
        MAX_MARGIN_BYTES.min(self.total_bytes / 20)
    }
}

/// The disk usage of a running container.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskWriter {
    /// What it has outside of volumes, and what its volumes hold beyond their sizes.
    pub(crate) used_bytes: u64,
    /// By how much that exceeds what it was allocated.
    pub(crate) excess_bytes: u64,
    /// Whether `used_bytes` has grown since the previous measurement.
    pub(crate) is_growing: bool,
    /// By how much its own volumes may still grow, if it has any.
    pub(crate) promised_bytes: Option<u64>,
}

impl DiskWriter {
    /// Returns whether it may be killed even if it writes nothing.
    fn is_hoarding(&self) -> bool {
        self.excess_bytes > 0 && self.promised_bytes.is_none()
    }
}

/// What to do about the space. Numbers are indexes of the arguments of [`choose_remedy`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SpaceRemedy {
    None,
    ClearSandboxes(Vec<usize>),
    Kill(usize),
}

/// Chooses the next step. `terminated` has the sizes of the sandboxes of terminated containers.
pub(crate) fn choose_remedy(space: DiskSpace, terminated: &[u64], writers: &[DiskWriter]) -> SpaceRemedy {
    let deficit_bytes = space.deficit_bytes();
    if deficit_bytes == 0 {
        return SpaceRemedy::None;
    }

    let suspects: Vec<_> =
        writers.iter().enumerate().filter(|(_, writer)| is_suspect(space, writer)).collect();
    let killable = suspects.iter().filter(|(_, writer)| writer.is_growing || writer.is_hoarding());
    let sizes = terminated.iter().copied().chain(killable.map(|(_, writer)| writer.used_bytes));
    let is_caused_by_tasks = sizes.fold(0, u64::saturating_add) >= deficit_bytes;
    if !is_caused_by_tasks && !space.is_nearly_full() {
        return SpaceRemedy::None;
    }

    if !terminated.is_empty() {
        return SpaceRemedy::ClearSandboxes(select_largest(terminated, deficit_bytes));
    }

    // A task that writes nothing is not killed for the excess of a larger one that has to be spared.
    let largest_excess = suspects.iter().map(|(_, writer)| writer.excess_bytes).max().unwrap_or(0);
    let may_kill = |writer: &DiskWriter| {
        let is_to_blame = writer.excess_bytes == largest_excess || space.is_nearly_full();
        writer.is_growing || (writer.is_hoarding() && is_caused_by_tasks && is_to_blame)
    };

    let victim = suspects.iter().filter(|(_, writer)| may_kill(writer)).max_by_key(|(_, writer)| {
        (writer.excess_bytes > 0, writer.is_growing, writer.excess_bytes, writer.used_bytes)
    });
    victim.map_or(SpaceRemedy::None, |(index, _)| SpaceRemedy::Kill(*index))
}

/// The owner of a volume counts only if it exceeds its share at the cost of another's volume.
fn is_suspect(space: DiskSpace, writer: &DiskWriter) -> bool {
    match writer.promised_bytes {
        None => writer.used_bytes >= MIN_RECLAIM_BYTES,
        Some(own_bytes) => writer.excess_bytes >= MIN_RECLAIM_BYTES && space.promised_bytes > own_bytes,
    }
}

/// Returns the indexes of the fewest sizes that add up to `wanted_bytes`, or else of all.
fn select_largest(sizes: &[u64], mut wanted_bytes: u64) -> Vec<usize> {
    let mut indexes: Vec<usize> = (0..sizes.len()).collect();
    indexes.sort_by_key(|index| std::cmp::Reverse(sizes[*index]));

    let mut selected = Vec::new();
    for index in indexes {
        if wanted_bytes > 0 {
            selected.push(index);
        }
        wanted_bytes = wanted_bytes.saturating_sub(sizes[index]);
    }
    selected
}

#[cfg(test)]
mod tests {
    use super::SpaceRemedy::{ClearSandboxes, Kill, None};
    use super::*;

    /// A disk of 1,000 MiB, whose margin is 50 MiB.
    fn disk(free_mib: u64, promised_mib: u64) -> DiskSpace {
        DiskSpace { total_bytes: 1000 << 20, free_bytes: free_mib << 20, promised_bytes: promised_mib << 20 }
    }

    fn idle(used_mib: u64, excess_mib: u64) -> DiskWriter {
        DiskWriter { used_bytes: used_mib << 20, excess_bytes: excess_mib << 20, ..DiskWriter::default() }
    }

    fn growing(used_mib: u64, excess_mib: u64) -> DiskWriter {
        DiskWriter { is_growing: true, ..idle(used_mib, excess_mib) }
    }

    fn owner(writer: DiskWriter, promised_mib: u64) -> DiskWriter {
        DiskWriter { promised_bytes: Some(promised_mib << 20), ..writer }
    }

    #[test]
    fn a_task_may_exceed_its_share_until_the_margin_is_reached() {
        assert_eq!(choose_remedy(disk(350, 300), &[], &[growing(600, 600)]), None);
        assert_eq!(choose_remedy(disk(349, 300), &[], &[growing(600, 600)]), Kill(0));
    }

    #[test]
    fn the_largest_sandboxes_of_terminated_tasks_go_before_any_task() {
        let terminated = [10 << 20, 40 << 20, 30 << 20];
        assert_eq!(
            choose_remedy(disk(300, 300), &terminated, &[growing(500, 500)]),
            ClearSandboxes(vec![1, 2])
        );
    }

    #[test]
    fn a_task_over_its_share_goes_before_a_larger_one_within_it() {
        for (writers, expected) in [
            (&[growing(500, 0), idle(60, 50), idle(70, 20)][..], Kill(1)),
            (&[idle(500, 500), growing(60, 50)], Kill(1)),
            (&[growing(60, 0), growing(100, 0), idle(500, 0)], Kill(1)),
            (&[idle(500, 0), growing(7, 7)], None),
        ] {
            assert_eq!(choose_remedy(disk(340, 300), &[], writers), expected, "{writers:?}");
        }
    }

    #[test]
    fn an_owner_is_killed_only_while_it_grows_beyond_its_share_into_another_volume() {
        for (writer, expected) in [
            (owner(growing(500, 0), 100), None),
            (owner(growing(500, 500), 300), None),
            (owner(idle(500, 500), 0), None),
            (owner(growing(500, 500), 0), Kill(0)),
        ] {
            assert_eq!(choose_remedy(disk(340, 300), &[], &[writer]), expected, "{writer:?}");
        }

        let writers = [owner(idle(500, 500), 0), idle(20, 20)];
        assert_eq!(choose_remedy(disk(340, 300), &[], &writers), None);
    }

    #[test]
    fn nothing_is_given_up_for_an_excess_that_must_be_spared() {
        let writers = [owner(idle(500, 500), 0), growing(20, 0)];
        assert_eq!(choose_remedy(disk(200, 300), &[10 << 20], &writers), None);
    }

    #[test]
    fn volumes_that_are_larger_than_the_disk_cost_no_task_until_it_is_nearly_full() {
        let writers = [idle(300, 300), growing(100, 100)];
        assert_eq!(choose_remedy(disk(100, 5000), &[50 << 20], &writers), None);
        assert_eq!(choose_remedy(disk(99, 5000), &[], &writers), Kill(1));
        assert_eq!(choose_remedy(disk(99, 5000), &[], &writers[..1]), None);
    }
}
