//! An agent on a disk that is full or read-only.

use std::fs;

use anyhow::Result;
use tepui_testkit::{Prerequisite, require, reserve_port};

use super::{AGENT, Site};

#[tokio::test]
async fn an_agent_with_a_bad_disk_keeps_its_tasks_and_gets_new_ones_only_after_recovery() -> Result<()> {
    let (peer, api) = (reserve_port(), reserve_port());
    let site = Site::new(format!("127.0.0.1:{api}"))?;
    if !require(Prerequisite::Containers(&[])) {
        return Ok(());
    }
    site.write(
        "mount",
        "mkdir disk && mount -t tmpfs -o size=16m,nr_inodes=400 tmpfs disk && echo up; exec sleep inf",
    )?;
    let namespace = site.start("unshare -m sh mount")?;
    namespace.wait_for("up\n").await?;
    let (pid, disk) = (namespace.id(), site.path("disk").display().to_string());
    let (enter, ballast) = (format!("nsenter -m -t {pid}"), format!("/proc/{pid}/root{disk}/ballast"));
    let start_master =
        || site.start_master(1, &format!("--node-id 1 --bootstrap --port {api} --peer-port {peer}"));
    let start_agent =
        || site.start(&format!("{enter} {AGENT} --work-dir {disk}/a --masters {}", site.masters));
    let (master, agent) = (start_master()?, start_agent()?);
    master.wait_for("agent registered").await?;
    let held = site.start_task().await?;

    fs::create_dir(&ballast)?;
    assert!(fs::write(format!("{ballast}/bytes"), vec![0; 16 << 20]).is_err());
    assert!((0..400).any(|number| fs::write(format!("{ballast}/{number}"), "").is_err()));
    assert!(master.wait_for("the disk is full: 0 of 16 MiB").await?.contains(&format!("{disk}/a")));
    site.run_until("tepui submit --name queued -- true", "").await?;
    let waiting = site.start("tepui run -- echo recovered")?;
    drop(master);
    let master = start_master()?;
    master.wait_for("the disk is full").await?;
    drop(agent);
    let agent = start_agent()?;
    agent.wait_for("the disk is full").await?;
    fs::remove_file(format!("{ballast}/bytes"))?;
    agent.wait_for("the disk is out of inodes").await?;
    site.run(&format!("{enter} mount --bind -o ro {disk}/a {disk}/a")).await?;
    agent.wait_for("the disk is read-only").await?;
    fs::remove_dir_all(&ballast)?;
    let drivers = site.run("tepui drivers").await?;
    assert!(drivers.contains("QUEUED"), "{drivers}");

    site.run(&format!("{enter} umount -l {disk}/a")).await?;
    waiting.wait_for("recovered\n").await?;
    site.run_until("tepui drivers", "FINISHED").await?;
    fs::remove_file(site.path("hold"))?;
    held.wait_for("task ended").await.map(drop)
}
