//! Tests of host failures: full disks, reboots, and hung or orphaned processes. The agent keeps running and reports
//! accurate task states.

use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};
use tempfile::TempDir;
use tepui_agent::GroupTask;
use tepui_proto::v1;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use v1::TaskState as State;

use crate::master::{Master, PATIENCE, shell};
use crate::rig::{Rig, lines, supervise_after, wait_for};

/// A tmpfs of a few megabytes; unmounted on drop.
struct SmallDisk(TempDir);

impl SmallDisk {
    fn new(megabytes: u32) -> Option<Self> {
        let folder = tempfile::tempdir().unwrap();
        let size = format!("size={megabytes}m");
        let mounted =
            mount(Some("tmpfs"), folder.path(), Some("tmpfs"), MsFlags::empty(), Some(size.as_str()));
        if !Uid::effective().is_root() || mounted.is_err() {
            eprintln!("skipped: mounting a small tmpfs needs root and permission to mount");
            return None;
        }
        Some(Self(folder))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _gone = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

#[tokio::test]
async fn a_task_that_fills_the_disk_keeps_its_exit_status_and_the_agent_frees_space() {
    let Some(disk) = SmallDisk::new(16) else { return };
    let master = Master::start().await;
    let change = |config: &mut tepui_agent::Config| config.timers.gc_interval = Duration::from_millis(50);
    let mut rig = Rig::start_below(disk.0.path(), vec![master.address.clone()], change).await;
    master.registration(1).await;
    master.run(shell("fill", "until [ -e go ]; do sleep 0.02; done; cat /dev/zero > zeros; exit 5"), 1).await;
    master.update("fill", State::TaskRunning).await;
    master.hold_acknowledgements();
    fs::write(rig.sandbox("fill").join("go"), "").unwrap();
    let ended = master.update("fill", State::TaskFailed).await;
    assert!(ended.message().contains("status 5"), "{}", ended.message());
    let zeros = fs::canonicalize(rig.sandbox("fill")).unwrap().join("zeros");
    assert!(fs::write(disk.0.path().join("more"), [0; 1 << 20]).is_err(), "the disk is full");

    // The agent also restarts on the full disk.
    rig.stop_agent().await;
    rig.start_agent(change).await;
    master.registration(2).await;
    master.resume_acknowledgements();
    wait_for("free disk space", || (!zeros.exists()).then_some(())).await;
    master.run(shell("next", "echo room > file"), 2).await;
    master.update("next", State::TaskFinished).await;
}

#[tokio::test]
async fn an_agent_starts_despite_torn_records_after_a_power_loss() {
    let master = Master::start().await;
    let mut rig = Rig::start(&master).await;
    master.registration(1).await;
    master.run(shell("t", "echo up; sleep 1000"), 1).await;
    lines(&rig.sandbox("t").join("stdout")).await;
    rig.stop_agent().await;
    let container = rig.exit_record().unwrap();
    wait_for("all processes to exit", || {
        for pid in rig.processes() {
            let _gone = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        rig.processes().is_empty().then_some(())
    })
    .await;
    for record in ["started", "exit"] {
        fs::write(container.with_file_name(record), "").unwrap();
    }
    fs::write(rig.work_dir().join("meta/boot_id"), "of another day\n").unwrap();
    rig.start_agent(|_| {}).await;
    let ended = master.update("t", State::TaskFailed).await;
    assert!(ended.message().contains("the host was restarted"), "{}", ended.message());
}

#[tokio::test]
async fn a_hung_launch_times_out_and_never_runs_later() {
    let hold = tempfile::NamedTempFile::new().unwrap();
    let master = Master::start().await;
    // The second task must start within this timeout, even on a busy host.
    let timeout = PATIENCE / 4;
    let rig = Rig::start_with(vec![master.address.clone()], |config| {
        config.timers.launch_timeout = timeout;
        supervise_after(config, &format!("while [ -e {} ]; do sleep 0.05; done", hold.path().display()));
    })
    .await;
    master.registration(1).await;
    master.run(shell("late", "touch ran"), 1).await;
    let failed = master.update("late", State::TaskFailed).await;
    assert_eq!(failed.reason(), v1::task_status::Reason::ContainerLaunchFailed);
    assert!(failed.message().contains(&format!("not started within {timeout:?}")), "{failed:?}");

    drop(hold);
    master.run(shell("next", "touch ran"), 2).await;
    master.update("next", State::TaskFinished).await;
    wait_for("all processes to exit", || rig.processes().is_empty().then_some(())).await;
    assert_eq!(["late", "next"].map(|id| rig.sandbox(id).join("ran").exists()), [false, true]);
}

/// Returns an agent with a task `old` that waits for the file `go`, and the PID of the stopped zygote that forked its
/// shim.
async fn with_stopped_nursery(master: &Master) -> (Rig, i32) {
    let patient = |config: &mut tepui_agent::Config| config.timers.launch_timeout = PATIENCE / 2;
    let rig = Rig::start_with(vec![master.address.clone()], patient).await;
    master.registration(1).await;
    master.run(shell("old", "echo >> ran; while [ ! -e go ]; do sleep 0.02; done; exit 5"), 1).await;
    master.update("old", State::TaskRunning).await;
    let nursery = rig.nursery().unwrap();
    kill(Pid::from_raw(nursery), Signal::SIGSTOP).unwrap();
    let stat = || fs::read_to_string(format!("/proc/{nursery}/stat"));
    wait_for("the zygote to stop", || stat().map_or(true, |stat| stat.contains(") T ")).then_some(())).await;
    (rig, nursery)
}

#[tokio::test]
async fn an_exit_is_reported_although_the_zygote_hangs() {
    let master = Master::start().await;
    let (rig, _) = with_stopped_nursery(&master).await;
    fs::write(rig.sandbox("old").join("go"), "").unwrap();
    let ended = master.update("old", State::TaskFailed).await;
    assert!(ended.message().contains("status 5"), "{ended:?}");
}

#[tokio::test]
async fn a_task_starts_once_although_the_zygote_hangs() {
    let master = Master::start().await;
    let (rig, stopped) = with_stopped_nursery(&master).await;
    master.run(shell("new", "echo >> ran"), 2).await;
    master.update("new", State::TaskFinished).await;
    wait_for("the zygote to exit", || kill(Pid::from_raw(stopped), None).err()).await;
    fs::write(rig.sandbox("old").join("go"), "").unwrap();
    let ended = master.update("old", State::TaskFailed).await;
    assert!(ended.message().contains("status 5"), "{ended:?}");
    for task in ["old", "new"] {
        assert_eq!(lines(&rig.sandbox(task).join("ran")).await, "\n", "{task}");
    }
}

#[tokio::test]
async fn a_request_that_never_ends_does_not_keep_the_port_of_a_stopped_agent() {
    let master = Master::start().await;
    let mut rig = Rig::start_with(vec![master.address.clone()], |config| {
        config.timers.drain_timeout = Duration::from_millis(100);
        config.timers.body_timeout = 10 * PATIENCE;
    })
    .await;
    master.registration(1).await;
    let mut slow = tokio::net::TcpStream::connect(&rig.address).await.unwrap();
    let head = "POST /api/v1 HTTP/1.1\r\nhost: agent\r\ncontent-type: application/json\r\n\
                content-length: 9\r\nexpect: 100-continue\r\n\r\n";
    slow.write_all(head.as_bytes()).await.unwrap();
    let mut answer = [0; 12];
    tokio::time::timeout(PATIENCE, slow.read_exact(&mut answer)).await.unwrap().unwrap();
    assert_eq!(&answer, b"HTTP/1.1 100", "it waits for the body");
    rig.stop_agent().await;
    wait_for("a free port", || std::net::TcpListener::bind(&rig.address).ok()).await;
}

/// Returns whether a process with this argument is running.
pub(crate) fn runs(argument: &str) -> bool {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let commands = processes.filter_map(|entry| fs::read(entry.path().join("cmdline")).ok());
    commands.into_iter().any(|line| line.split(|byte| *byte == 0).any(|word| word == argument.as_bytes()))
}

#[tokio::test]
async fn background_processes_of_a_check_are_killed_with_it() {
    let master = Master::start().await;
    let _rig = Rig::start(&master).await;
    master.registration(1).await;
    let own = format!("98765.{}", std::process::id());
    let line = format!("sleep {own} > /dev/null & true");
    let mut task = shell("t", "sleep 1000");
    task.health_check = Some(v1::HealthCheck {
        command: Some(v1::CommandInfo { value: Some(line), ..Default::default() }),
        delay_seconds: Some(0.0),
        interval_seconds: Some(1000.0),
        ..Default::default()
    });
    master.run(task, 1).await;
    let healthy = async { while master.update_of("t").await.healthy != Some(true) {} };
    tokio::time::timeout(PATIENCE, healthy).await.expect("a check that succeeds");
    assert!(!runs(&own));
}

#[tokio::test]
async fn a_task_that_stops_its_shim_can_still_be_killed() {
    let master = Master::start().await;
    let rig = Rig::start(&master).await;
    master.registration(1).await;
    // Wait until the shim has reported the start.
    let line = "while [ ! -e go ]; do sleep 0.05; done; kill -STOP $PPID && echo alone; sleep 1000";
    let mut task = shell("t", line);
    if Uid::effective().is_root() {
        // Other users may not signal the shim.
        task.command.as_mut().unwrap().user = Some("root".to_owned());
    }
    master.run(task, 1).await;
    master.update("t", State::TaskRunning).await;
    fs::write(rig.sandbox("t").join("go"), "").unwrap();
    lines(&rig.sandbox("t").join("stdout")).await;
    master.kill("t", 0).await;
    master.update("t", State::TaskKilled).await;
    wait_for("all processes to exit", || rig.processes().is_empty().then_some(())).await;
}

#[tokio::test]
async fn a_task_of_a_group_writes_to_its_persistent_volume() {
    let folder = tempfile::tempdir().unwrap();
    let inside = |name: &str| folder.path().join(name);
    fs::create_dir(inside("data")).unwrap();
    let volume = v1::Volume { container_path: Some("data".to_owned()), ..Default::default() };
    let persistence = v1::resource::disk_info::Persistence { id: Some("id".to_owned()), principal: None };
    let disk =
        v1::resource::DiskInfo { persistence: Some(persistence), volume: Some(volume), ..Default::default() };
    let resource =
        v1::Resource { name: Some("disk".to_owned()), disk: Some(disk.into()), ..Default::default() };
    let task = GroupTask {
        agent: String::new(),
        container_id: v1::ContainerId::default(),
        info: v1::TaskInfo { resources: vec![resource], ..shell("t", "echo kept > data/file") },
        parent_sandbox: folder.path().to_owned(),
        sandbox: inside("tasks/t"),
        records: inside("records"),
        supervisor_command: vec![env!("CARGO_BIN_EXE_tepui-agent-test").into(), "supervise".into()],
        grace: Duration::from_secs(1),
    };
    let (updates, mut heard) = mpsc::channel::<v1::TaskStatus>(16);
    let (_kills, killed) = mpsc::channel(1);
    let hear = async {
        while let Some(status) = heard.recv().await {
            if status.state() == State::TaskFinished {
                return;
            }
        }
        panic!("it did not finish");
    };
    tokio::join!(task.run(killed, updates), hear);
    assert_eq!(fs::read_to_string(Path::new(&inside("data/file"))).unwrap(), "kept\n");
}
