//! A service for the safety oracle. Each instance fills a new volume with random bytes, and keeps reporting their hash.

use std::fs;
use std::path::PathBuf;

use anyhow::Context;
use tepui_testkit::hosts::Site;

use super::runner::wait_for_command;
use super::{HostCluster, wait_for};

const JOB: &str = "
    name = 'vault'
    kind = 'service'
    role = 'vault'
    count = 3
    max_per_agent = 1
    resources = { cpus = 0.1, mem = '32MiB' }
    persistent_volumes = [{ path = 'data', size = '16MiB' }]
    init = ['test -e data/content || { head -c 65536 /dev/urandom > data/content && sync data/content data; }']
    command = '''
        while sleep 0.5; do
            report=/run/shared/vault/$TEPUI_TASK_INDEX
            [ -e $report ] || echo $(uname -n) $(sha256sum < data/content) > $report
        done'''";
const INSTANCES: usize = 3;

pub(super) struct Vault {
    report_dir: PathBuf,
    volumes: Vec<VolumeReport>,
}

#[derive(Debug)]
struct VolumeReport {
    host: String,
    hash: String,
}

impl Vault {
    pub(super) async fn start(site: &Site, cluster: &HostCluster) -> anyhow::Result<Self> {
        cluster.shell("mkdir -m 777 /run/shared/vault")?;
        cluster.run_job(JOB)?;

        let mut vault = Self { report_dir: site.dir().join("shared/vault"), volumes: Vec::new() };
        vault.volumes = vault.request_reports().await?;
        Ok(vault)
    }

    /// Gives up the volumes of a host whose disk was wiped.
    pub(super) async fn abandon(&self, cluster: &HostCluster, host: &str) -> anyhow::Result<()> {
        for (index, volume) in self.volumes.iter().enumerate() {
            if volume.host != host {
                continue;
            }

            // The job's driver learns of the removal only after `tepui agents gone` has returned.
            let command = format!("job abandon-volumes vault {index}");
            let is_advised = async || {
                let status = cluster.cli("job status vault --output json")?;
                anyhow::ensure!(status.contains(&command), "{status}");
                Ok(())
            };
            wait_for_command("the advice to abandon the volumes", is_advised).await?;
            cluster.cli(&command)?;
        }
        Ok(())
    }

    /// Checks that every instance runs on the content that it had, except those of a host that was given up.
    pub(super) async fn verify(&mut self, given_up: Option<&str>) -> anyhow::Result<()> {
        let volumes = self.request_reports().await?;
        for (before, after) in self.volumes.iter().zip(&volumes) {
            let is_safe = before.hash == after.hash || given_up == Some(&before.host);
            anyhow::ensure!(is_safe, "the safety oracle failed: {before:?} has become {after:?}");
        }

        self.volumes = volumes;
        Ok(())
    }

    async fn request_reports(&self) -> anyhow::Result<Vec<VolumeReport>> {
        for entry in fs::read_dir(&self.report_dir)? {
            fs::remove_file(entry?.path())?;
        }

        let read = |index: usize| -> anyhow::Result<VolumeReport> {
            let line = fs::read_to_string(self.report_dir.join(index.to_string()))?;
            let (host, hash) = line.split_once(' ').with_context(|| format!("no hash in {line:?}"))?;
            Ok(VolumeReport { host: host.to_owned(), hash: hash.to_owned() })
        };
        wait_for("the hashes of the volumes", async || (0..INSTANCES).map(read).collect()).await
    }
}
