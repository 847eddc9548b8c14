//! Files of commands: `run --file`, `submit --file`, task groups, and the agent's fetcher.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;

use anyhow::Context;
use tepui_scheduler_testing::{launch_group, resources};
use tepui_sdk::artifacts::{ArtifactId, LocalFile};
use tepui_sdk::v1;
use tepui_sdk::v1::TaskState::{TaskFailed, TaskFinished};
use tepui_tests::harness::{TestFramework, WAIT_TIMEOUT, task, wait_for_text};

use super::{Fixture, assert_fails};

fn read_peak_memory_mb(pid: i32) -> anyhow::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    Ok(peak.context("no VmHWM")?.trim().parse::<u64>()? / 1000)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_driver_with_a_200_mb_file_outlives_its_submitter_its_agent_and_the_leader() -> anyhow::Result<()> {
    let _core = crate::load::reserve_core().await?;
    let mut fixture = Fixture::start(3, 2, "--agent-failover-grace 10secs").await?;
    let (jar, out) = (fixture.home.path().join("app.jar"), fixture.test.cluster.dir().to_owned());
    let mut file = File::create(&jar)?;
    (0..200).try_for_each(|byte| file.write_all(&vec![byte; 1_000_000]))?;
    let (id, _) = LocalFile::new(jar)?.hash().await?;
    fixture
        .write("driver.sh", "(pwd; sha256sum app.jar) > \"$1/$TEPUI_DRIVER_GENERATION\"; exec sleep 1000")?;
    let pids: Vec<_> = (0..3).filter_map(|master| fixture.test.cluster.master_pid(master)).collect();
    let read_peaks = || pids.iter().copied().map(read_peak_memory_mb).sum::<anyhow::Result<u64>>();
    let before_mb = read_peaks()?;

    fixture
        .tepui(&format!("submit --file app.jar --file driver.sh -- sh driver.sh {}", out.display()))
        .await?;
    assert!((0..3).filter(|master| fixture.locate(*master, id).exists()).count() >= 2);
    fs::remove_dir_all(&fixture.home)?;
    let checksum = format!("{id}  app.jar");
    let first = wait_for_text(&out.join("1"), &checksum).await?;
    assert!(read_peaks()? < before_mb + 150, "a master held the file in memory");

    let cluster = &mut fixture.test.cluster;
    let dirs = [0, 1].map(|agent| cluster.agent_dir(agent).display().to_string());
    let agent = dirs.iter().position(|dir| first.starts_with(dir)).context(first)?;
    let leader = cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    cluster.kill_master(leader);
    cluster.kill_agent_host(agent);
    let second = wait_for_text(&out.join("2"), &checksum).await.with_context(|| cluster.log_tails())?;
    assert!(second.starts_with(&dirs[1 - agent]), "{second}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn run_delivers_files_unchanged_and_explains_what_it_cannot_upload() -> anyhow::Result<()> {
    let fixture = Fixture::start(1, 1, "--artifact-max-size 1MB --artifact-max-count 3").await?;
    fixture.write("job", "#!/bin/sh\ncat in/é.tgz empty#1; test ! -x in/é.tgz")?;
    fs::set_permissions(fixture.home.path().join("job"), Permissions::from_mode(0o700))?;
    fixture.write("data", "hello\n")?;
    fixture.write("empty#1", "")?;
    // The second time, the store is full but has the content.
    for _ in 0..2 {
        let line = "run -q --file job --file data#in/é.tgz --file empty#1 -- ./job now";
        assert_eq!(fixture.tepui(line).await?, "hello\n");
    }
    fixture.write("large", vec![0; 20 << 20])?;
    fixture.write("fourth", "4")?;
    for (flag, expected) in [
        (".#../x", "relative path"),
        ("absent", "cannot read absent"),
        ("/dev/null", "not a regular file"),
        ("data --file job#data", "the same name"),
        ("data#../x", "relative path"),
        ("large", "has 20971520 bytes, and the master's --artifact-max-size is 1048576"),
        ("fourth", "--artifact-max-count"),
    ] {
        assert_fails(fixture.tepui(&format!("submit --file {flag} -- true")).await, expected);
    }

    // This sparse file is too large to be hashed before the commands time out.
    fs::File::create(fixture.home.path().join("huge"))?.set_len(1 << 40)?;
    fixture.write("plain", "name = 'a'\nkind = 'batch'\ncommand = 'true'")?;
    fixture.write("a.toml", "name = 'a'\nkind = 'batch'\ncommand = 'true'\nfetch = ['./huge']")?;
    for line in ["run --file huge -- true", "job run plain --file huge#x", "job run a.toml", "job plan ."] {
        assert_fails(fixture.tepui(line).await, "--artifact-max-size is 1048576");
    }
    assert_eq!(fixture.test.operator()?.get_drivers(None).await?, []);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_fetch_for_task_groups_and_verify_their_cache() -> anyhow::Result<()> {
    let fixture = Fixture::start(1, 1, "").await?;
    let id = fixture.write("data", "hello")?;
    fixture.upload("data").await?;
    let reader = |name: &str, id: ArtifactId| {
        let mut task = task(name, &format!("grep -x hello {name}"));
        task.command.get_or_insert_default().uris.push(id.to_uri(name, false));
        task
    };
    let mut framework = TestFramework::subscribe(fixture.test.cluster.masters(), "files").await?;
    let offer = framework.offer().await?;
    let executor = v1::ExecutorInfo {
        r#type: Some(v1::executor_info::Type::Default as i32),
        executor_id: Some(v1::ExecutorId { value: Some("pod".to_owned()) }),
        framework_id: Some(framework.id.clone()),
        resources: resources("cpus:0.1;mem:128;disk:16"),
        ..Default::default()
    };
    let member = v1::TaskInfo { agent_id: offer.agent_id, executor: Some(executor), ..reader("member", id) };
    framework.handle.accept(offer.id.into_iter().collect(), vec![launch_group(vec![member])], None).await?;
    framework.wait_state("member", TaskFinished).await?;

    let mut run = async |name: &str, state| {
        framework.launch(vec![reader(name, id)]).await?;
        framework.wait_state(name, state).await
    };
    run("downloaded", TaskFinished).await?;
    fs::remove_file(fixture.locate(0, id))?;
    run("cached", TaskFinished).await?;
    for user in fs::read_dir(fixture.test.cluster.agent_dir(0).join("cache"))? {
        fs::read_dir(user?.path())?.try_for_each(|entry| fs::write(entry?.path(), "jello"))?;
    }
    let status = run("lost", TaskFailed).await?;
    assert!(status.message().contains("no master has this file"), "{status:?}");
    fixture.upload("data").await?;
    run("restored", TaskFinished).await?;
    Ok(())
}
