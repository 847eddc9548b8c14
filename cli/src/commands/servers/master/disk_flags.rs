//! Flags of `tepui master` that set free-space and latency thresholds for the disk of the Raft log.

use std::path::PathBuf;
use std::time::Duration;

use tepui_scheduler::Config;

use crate::args::parse_duration;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Raft log disk")]
pub(crate) struct DiskArgs {
    /// Free space in bytes below which this master transfers leadership and stops seeking it; 0 disables all free-space
    /// checks [default: 1073741824].
    #[arg(long, value_name = "SIZE", value_parser = crate::args::parse_bytes)]
    disk_low: Option<u64>,
    /// Free space in bytes below which the leader rejects writes. A quarter of this amount is held in reserve [default:
    /// 268435456].
    #[arg(long, value_name = "SIZE", value_parser = crate::args::parse_bytes)]
    disk_full: Option<u64>,
    /// Treat the disk as slow when p99 fsync latency over one second exceeds this; 0secs disables the check [default:
    /// 100ms].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    slow_sync: Option<Duration>,
    /// Transfer leadership, at most once a minute, after the disk has been slow for this long. Whole seconds, at most
    /// 59 [default: 10secs].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    slow_sync_for: Option<Duration>,
    /// File of disk faults to inject in tests, with lines `delay MILLISECONDS`, `fail` or `free BYTES`.
    #[arg(long, hide = true, value_name = "FILE")]
    disk_faults: Option<PathBuf>,
}

impl DiskArgs {
    pub(crate) fn apply(&self, config: &mut Config) {
        let disk = &mut config.disk;
        disk.low_bytes = self.disk_low.unwrap_or(disk.low_bytes);
        disk.full_bytes = self.disk_full.unwrap_or(disk.full_bytes);
        disk.slow_sync = self.slow_sync.unwrap_or(disk.slow_sync);
        disk.slow_for = self.slow_sync_for.unwrap_or(disk.slow_for);
        config.disk_faults.clone_from(&self.disk_faults);
    }
}
