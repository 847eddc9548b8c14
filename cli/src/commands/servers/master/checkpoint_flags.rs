//! Flags of `tepui master` that limit the store of streams' checkpoints.

use tepui_scheduler::Config;

use crate::args::parse_bytes;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Checkpoints of streams")]
pub(crate) struct CheckpointArgs {
    /// Maximum size of one job's checkpoint, including its staged output and dead letters [default: 4GiB].
    #[arg(long, value_parser = parse_bytes, value_name = "SIZE")]
    checkpoint_job_size: Option<u64>,
    /// Maximum size of the checkpoints of all jobs of one role [default: 16GiB].
    #[arg(long, value_parser = parse_bytes, value_name = "SIZE")]
    checkpoint_role_size: Option<u64>,
    /// Maximum number of files in one job's checkpoint [default: 100000].
    #[arg(long, value_name = "N")]
    checkpoint_max_files: Option<u64>,
    /// Delay a job that writes more than this to its checkpoint per second [default: 128MiB].
    #[arg(long, value_parser = parse_bytes, value_name = "SIZE")]
    checkpoint_write_rate: Option<u64>,
}

impl CheckpointArgs {
    pub(crate) fn apply(&self, config: &mut Config) {
        let limits = &mut config.checkpoints;
        limits.job_bytes = self.checkpoint_job_size.unwrap_or(limits.job_bytes);
        limits.role_bytes = self.checkpoint_role_size.unwrap_or(limits.role_bytes);
        limits.job_files = self.checkpoint_max_files.unwrap_or(limits.job_files);
        limits.job_bytes_per_second = self.checkpoint_write_rate.unwrap_or(limits.job_bytes_per_second);
    }
}
