//! Flags of `tepui master` that limit the store of uploaded files.

use std::time::Duration;

use tepui_scheduler::Config;

use crate::args::{parse_bytes, parse_duration};

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Uploaded files")]
pub(crate) struct ArtifactArgs {
    /// Maximum size of one uploaded file [default: 1GB].
    #[arg(long, value_parser = parse_bytes, value_name = "SIZE")]
    artifact_max_size: Option<u64>,
    /// Maximum total size of the uploaded files on this master [default: 10GB].
    #[arg(long, value_parser = parse_bytes, value_name = "SIZE")]
    artifact_store_size: Option<u64>,
    /// Maximum number of uploaded files on this master; 0 rejects all uploads [default: 10000].
    #[arg(long, value_name = "N")]
    artifact_max_count: Option<usize>,
    /// Delete an uploaded file that has been unused for this long, or for 15 minutes while space is short [default:
    /// 1days].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    artifact_grace: Option<Duration>,
}

impl ArtifactArgs {
    pub(crate) fn apply(&self, config: &mut Config) {
        let limits = &mut config.artifacts;
        limits.file_bytes = self.artifact_max_size.unwrap_or(limits.file_bytes);
        limits.total_bytes = self.artifact_store_size.unwrap_or(limits.total_bytes);
        limits.count = self.artifact_max_count.unwrap_or(limits.count);
        limits.grace = self.artifact_grace.unwrap_or(limits.grace);
    }
}
