//! Saves the status and the recent logs of a cluster that continues with the next cell.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

use super::workloads::Workloads;

pub(super) fn save(workloads: &Workloads, summary: &str, dir: &Path) -> anyhow::Result<()> {
    let cluster = workloads.cluster();
    fs::create_dir_all(dir)?;
    fs::write(dir.join("status.txt"), format!("{summary}\n\n{}", cluster.describe()))?;

    save_tails(&workloads.log_dir, "*.log", &dir.join("servers.log"))?;
    for host in &cluster.hosts {
        let target = dir.join(format!("{}-tasks.log", host.name()));
        save_tails(&host.path("/var/lib/tepui/agent"), "stderr", &target)?;
    }
    Ok(())
}

/// Saves as much as can be read, which on a failed drive is nothing.
fn save_tails(dir: &Path, pattern: &str, target: &Path) -> anyhow::Result<()> {
    let mut find = Command::new("find");
    find.arg(dir).args(["-name", pattern, "-mmin", "-15", "-exec", "tail", "-v", "-n", "1000", "{}", "+"]);
    find.stdout(File::create(target)?).stderr(Stdio::null()).status()?;
    Ok(())
}
