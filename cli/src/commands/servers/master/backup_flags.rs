//! Flags of `tepui master` for scheduled backups, and their target in S3.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use tepui_scheduler::{BackupContent, BackupDirectory, BackupSchedule, BackupTarget};
use tepui_streaming::backup_bucket::BackupBucket;

use crate::args::parse_duration;

const DEFAULT_INTERVAL: Duration = Duration::from_hours(1);
const DEFAULT_KEEP: u16 = 24;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Scheduled backups")]
pub(crate) struct BackupScheduleArgs {
    /// Directory or s3://bucket/prefix to which the leader writes backups. Give every master the same.
    #[arg(long, value_name = "PATH")]
    backup_path: Option<String>,
    /// Time between backups, at least 1secs [default: 1hrs].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    backup_interval: Option<Duration>,
    /// Number of this cluster's backups to keep [default: 24].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    backup_keep: Option<u16>,
    /// URL of the S3 server [default: AWS_ENDPOINT_URL, or Amazon S3].
    #[arg(long, value_name = "URL")]
    backup_endpoint: Option<String>,
    /// Region of the bucket [default: AWS_REGION, or us-east-1].
    #[arg(long, value_name = "REGION")]
    backup_region: Option<String>,
    /// S3 credentials in the format of ~/.aws/credentials [default: the AWS variables, or the host's role].
    #[arg(long, value_name = "FILE")]
    backup_credentials_file: Option<String>,
    /// PEM file with the CA of the S3 server [default: AWS_CA_BUNDLE, or the host's CAs].
    #[arg(long, value_name = "FILE")]
    backup_ca_file: Option<String>,
}

impl BackupScheduleArgs {
    pub(crate) fn build_schedule(&self) -> anyhow::Result<Option<BackupSchedule>> {
        let settings = [
            ("endpoint", &self.backup_endpoint),
            ("region", &self.backup_region),
            ("credentials_file", &self.backup_credentials_file),
            ("ca_file", &self.backup_ca_file),
        ];
        let settings: toml::Table = settings
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_owned(), value.clone()?.into())))
            .collect();

        let Some(path) = &self.backup_path else {
            let is_unset =
                settings.is_empty() && self.backup_interval.is_none() && self.backup_keep.is_none();
            ensure!(is_unset, "the other --backup flags need --backup-path");
            return Ok(None);
        };

        let interval = self.backup_interval.unwrap_or(DEFAULT_INTERVAL);
        ensure!(interval >= Duration::from_secs(1), "--backup-interval must be at least 1secs");
        let keep = self.backup_keep.unwrap_or(DEFAULT_KEEP).into();
        Ok(Some(BackupSchedule { target: open_target(path, settings)?, interval, keep }))
    }
}

fn open_target(path: &str, settings: toml::Table) -> anyhow::Result<Arc<dyn BackupTarget>> {
    let Some(prefix) = path.strip_prefix("s3://") else {
        ensure!(!path.contains("://"), "--backup-path must be a directory or s3://bucket/prefix");
        ensure!(settings.is_empty(), "the --backup flags for S3 need a --backup-path that starts with s3://");
        return Ok(Arc::new(BackupDirectory(std::path::absolute(path).context("resolve --backup-path")?)));
    };

    let bucket = BackupBucket::new(prefix, settings).map_err(|error| {
        let problems = error
            .problems
            .iter()
            .map(|problem| format!("--backup-{}: {}", problem.key.replace('_', "-"), problem.message));
        anyhow!(problems.collect::<Vec<_>>().join("; "))
    })?;
    Ok(Arc::new(BucketTarget { uri: path.to_owned(), bucket }))
}

#[derive(Debug)]
struct BucketTarget {
    uri: String,
    bucket: BackupBucket,
}

impl BackupTarget for BucketTarget {
    fn location(&self) -> String {
        self.uri.clone()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.bucket.list()
    }

    fn write(&self, name: &str, content: BackupContent) -> io::Result<()> {
        self.bucket.write(name, content)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Read>> {
        self.bucket.open(name)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.bucket.remove(name)
    }
}
