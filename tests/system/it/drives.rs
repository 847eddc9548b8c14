//! Tests on hosts with real file systems. The first two show that each fault has the effect that others rely on.

use std::fs;

use tepui_testkit::hosts::{FileSystem, Host};
use tepui_testkit::{Prerequisite, require};
use tepui_tests::hosts::{run_in_site, select_executable, wait_for};

use crate::TEPUI;

const WRITE: &str = "dd if=/dev/zero of=/var/lib/probe bs=64k count=1 conv=fsync status=none";

fn on_each_file_system(scenario: impl AsyncFn(Host) -> anyhow::Result<()> + Sync) -> anyhow::Result<()> {
    if !require(Prerequisite::Drives) {
        return Ok(());
    }

    [FileSystem::Ext4, FileSystem::Xfs].into_iter().try_for_each(|file_system| {
        run_in_site(&select_executable(TEPUI), async |site| {
            scenario(Host::boot_with(&site, 1, Some(file_system))?).await
        })
    })
}

#[test]
fn a_drive_loses_unsynced_writes_and_can_be_missing_corrupt_or_outdated() -> anyhow::Result<()> {
    on_each_file_system(async |mut host| {
        host.run("cd /var/lib; echo b > file; sync file .; echo unsynced >> file")?;
        host.power_off()?;
        host.power_on()?;
        assert_eq!(host.run("cat /var/lib/file")?, "b\n");

        let snapshot = host.drive()?.snapshot()?;
        host.drive()?.flip_bit("file", 0)?;
        host.power_off()?;
        assert_eq!(fs::read_to_string(host.path("/var/lib/file"))?, "c\n");

        host.drive()?.detach()?;
        host.power_on()?;
        assert_eq!(host.run("ls /var/lib")?, "");

        host.power_off()?;
        host.drive()?.restore(&snapshot)?;
        host.power_on()?;
        assert_eq!(host.run("cat /var/lib/file")?, "b\n");

        host.power_off()?;
        host.wipe()?;
        host.power_on()?;
        host.run("test ! -e /var/lib/file").map(drop)
    })
}

#[test]
fn a_drive_fills_up_hangs_and_fails() -> anyhow::Result<()> {
    on_each_file_system(async |mut host| {
        host.drive()?.fill()?;
        assert!(host.run(WRITE).unwrap_err().to_string().contains("No space left"));
        host.drive()?.free_space()?;
        host.run(WRITE)?;

        host.drive()?.hang()?;
        let writer = host.run(&format!("{WRITE} >/dev/null 2>&1 & printf $!"))?;
        wait_for("a blocked write", async || host.run(&format!("grep 'State:.D' /proc/{writer}/status")))
            .await?;
        host.power_off()?;
        host.power_on()?;

        host.drive()?.fail()?;
        assert!(host.run(WRITE).unwrap_err().to_string().contains("Input/output error"));
        host.power_off()?;
        host.power_on()?;
        host.run(WRITE).map(drop)
    })
}

#[test]
fn an_agent_boots_on_a_full_disk_and_reports_it() -> anyhow::Result<()> {
    on_each_file_system(async |mut host| {
        let flags = "--ip 127.0.0.1 --masters 127.0.0.1:5050 --resources 'cpus:1;mem:512;disk:512'";
        host.start("master", "tepui master --work-dir master --ip 127.0.0.1 --node-id 1 --bootstrap")?;
        host.start("agent", &format!("tepui agent --work-dir /var/lib/agent {flags}"))?;
        wait_for("a task", async || host.run("tepui run -- true")).await?;

        host.power_off()?;
        host.drive()?.fill()?;
        host.power_on()?;

        let read_status = async || match host.check_services() {
            Ok(()) => host.run("tepui status | grep 'has a full disk'").map(|_line| Ok(())),
            Err(exit) => Ok(Err(exit)),
        };
        wait_for("the problem", read_status).await??;

        host.drive()?.free_space()?;
        wait_for("a task", async || host.run("tepui run -- true")).await.map(drop)
    })
}
