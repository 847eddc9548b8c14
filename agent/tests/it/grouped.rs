//! Tests of task group tasks with an image or their own limits, which the agent launches for their executor, including
//! agent restarts and executor death. The test acts as the executor, whose process is idle. The tests need root and
//! print a skip message without it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tepui_agent::{Config, GroupTask};
use tepui_proto::v1;
use tokio::sync::mpsc;
use v1::TaskState as State;
use v1::task_status::Reason;
use v1::volume::source::{self, sandbox_path};
use v1::volume::{Mode, Source};

use crate::executor;
use crate::isolation::{has, place_of, sized};
use crate::master::{Master, PATIENCE, shell};
use crate::nested::call;
use crate::rig::{Rig, lines, wait_for};
use crate::views::{is_root, of_image, programs, save_image, volume};

/// An executor that runs as `nobody`, and the agent that launched it.
struct Pod {
    master: Master,
    rig: Rig,
    images: tempfile::TempDir,
    container: String,
    sandbox: PathBuf,
}

/// A running task of the task group.
struct Member {
    kills: mpsc::Sender<Option<Duration>>,
    heard: mpsc::Receiver<v1::TaskStatus>,
}

impl Pod {
    async fn start() -> Self {
        // This task's volumes tell the agent which host paths are allowed.
        let container = Some(of_image("tool:1", programs()));
        Box::pin(Self::start_for(v1::TaskInfo {
            container,
            ..executor::task("first", "pod", "exec sleep 1000")
        }))
        .await
    }

    async fn start_for(first: v1::TaskInfo) -> Self {
        let images = tempfile::tempdir().unwrap();
        save_image(&images.path().join("tool:1.tar"));
        let master = Master::start().await;
        let folder = images.path().to_owned();
        let rig =
            Box::pin(Rig::start_with(vec![master.address.clone()], |config| configure(config, &folder)))
                .await;
        master.registration(1).await;
        master.run(first, 1).await;
        rig.all_started().await;
        let sandbox = fs::canonicalize(rig.sandbox("pod")).unwrap();
        let container = sandbox.file_name().unwrap().to_str().unwrap().to_owned();
        Self { master, rig, images, container, sandbox }
    }

    /// Restarts the agent with the same work directory and address.
    async fn start_agent(&mut self) {
        let port = self.rig.address.rsplit(':').next().unwrap().parse().unwrap();
        let folder = self.images.path().to_owned();
        self.rig
            .start_agent(|config| {
                config.port = port;
                configure(config, &folder);
            })
            .await;
    }

    fn id(&self, task: &str) -> v1::ContainerId {
        let outer = v1::ContainerId { value: Some(self.container.clone()), parent: None };
        v1::ContainerId { value: Some(format!("of-{task}")), parent: Some(Box::new(outer)) }
    }

    /// Returns the runtime directory of a task's container.
    fn records(&self, task: &str) -> PathBuf {
        let own = self.rig.work_dir().join("meta/containers").join(&self.container);
        own.join("nested").join(format!("of-{task}"))
    }

    fn run(&self, task: &str, line: &str, container: v1::ContainerInfo) -> Member {
        self.run_checked(task, line, container, "test -e ready", 1_000_000)
    }

    fn run_checked(
        &self,
        task: &str,
        line: &str,
        container: v1::ContainerInfo,
        check: &str,
        failures_max: u32,
    ) -> Member {
        let mut info = v1::TaskInfo { container: Some(container), ..shell(task, line) };
        info.health_check = Some(v1::HealthCheck {
            command: Some(v1::CommandInfo { value: Some(check.to_owned()), ..Default::default() }),
            delay_seconds: Some(0.0),
            interval_seconds: Some(0.05),
            consecutive_failures: Some(failures_max),
            ..Default::default()
        });
        self.run_task(info)
    }

    fn run_task(&self, mut info: v1::TaskInfo) -> Member {
        // The test runs as root, unlike a real executor of this framework.
        info.command.as_mut().unwrap().user = Some("nobody".to_owned());
        let id = info.task_id.as_ref().unwrap().value().to_owned();
        let task = GroupTask {
            info,
            agent: self.rig.address.clone(),
            container_id: self.id(&id),
            parent_sandbox: self.sandbox.clone(),
            sandbox: self.sandbox.join(GroupTask::SANDBOXES).join(&id),
            records: self.sandbox.join(GroupTask::RECORDS).join(&id),
            supervisor_command: vec![env!("CARGO_BIN_EXE_tepui-agent-test").into(), "supervise".into()],
            grace: Duration::from_secs(60),
        };
        let (updates, heard) = mpsc::channel(64);
        let (kills, killed) = mpsc::channel(1);
        tokio::runtime::Handle::current().spawn(task.run(killed, updates));
        Member { kills, heard }
    }

    fn said(&self, task: &str) -> PathBuf {
        self.sandbox.join(GroupTask::SANDBOXES).join(task).join("stdout")
    }
}

fn configure(config: &mut Config, images: &Path) {
    config.image_dir = Some(images.to_owned());
    // The executor never resubscribes.
    config.timers.executor_reregistration_timeout = Duration::from_secs(60);
}

impl Member {
    /// Waits for a matching update. Fails on a terminal update that does not match.
    async fn hear(&mut self, fits: impl Fn(&v1::TaskStatus) -> bool) -> v1::TaskStatus {
        let hear = async {
            loop {
                let status = self.heard.recv().await.expect("the task should send more updates");
                if fits(&status) {
                    return status;
                }
                assert!(!status.state().is_terminal(), "{status:?}");
            }
        };
        tokio::time::timeout(PATIENCE, hear).await.expect("an update")
    }

    async fn reaches(&mut self, state: State) -> v1::TaskStatus {
        self.hear(|status| status.state() == state).await
    }
}

/// Returns a volume that mounts `shared` from the executor's sandbox into the task's sandbox or image.
fn shared(at: &str, mode: Mode) -> v1::Volume {
    let kind = Some(sandbox_path::Type::Parent.into());
    let path = source::SandboxPath { r#type: kind, path: Some("shared".to_owned()) };
    let r#type = Some(source::Type::SandboxPath.into());
    let source = Some(Source { r#type, sandbox_path: Some(path), ..Default::default() });
    v1::Volume { container_path: Some(at.to_owned()), mode: Some(mode.into()), source, ..Default::default() }
}

fn shown(id: &v1::ContainerId) -> Value {
    serde_json::to_value(id).unwrap()
}

#[tokio::test]
async fn a_group_task_with_an_image_and_shared_volumes_survives_an_agent_restart() {
    if !is_root() {
        return;
    }
    let mut pod = Pod::start().await;
    let folder = pod.sandbox.join("shared");
    fs::create_dir(&folder).unwrap();
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o777)).unwrap();
    fs::write(folder.join("word"), "shared\n").unwrap();
    let line = "cat /etc/first /etc/second; echo; cat in/word /fixed/word; echo $OF_IMAGE $MESOS_SANDBOX $MESOS_TASK_ID; pwd; \
                id -u; ls /etc/passwd 2> /dev/null; echo back > in/new; (echo no > /fixed/no) 2> /dev/null || echo refused; \
                ls /proc | grep -c '^[0-9]'; touch ready; until [ -e go ]; do sleep 0.02; done; exit 3";
    let volumes = [programs(), vec![shared("in", Mode::Rw), shared("/fixed", Mode::Ro)]].concat();
    let mut task = pod.run("t", line, of_image("tool:1", volumes));
    task.reaches(State::TaskRunning).await;
    task.hear(|status| status.healthy == Some(true)).await;
    let said = fs::read_to_string(pod.said("t")).unwrap();
    let said: Vec<&str> = said.lines().collect();
    let own = "/mnt/mesos/sandbox";
    let variables = format!("yes {own} t");
    assert_eq!(said[..7], ["firstsecond", "shared", "shared", variables.as_str(), own, "65534", "refused"]);
    assert!(said[7].parse::<u32>().unwrap() < 10, "it sees foreign processes: {said:?}");
    assert_eq!(fs::read_to_string(folder.join("new")).unwrap(), "back\n");

    // A container nested in the task shares its file system, unless it has its own image.
    let inner = json!({"value": "inner", "parent": shown(&pod.id("t"))});
    let line = "cat /etc/first; echo; test -e ../../ready && echo beside";
    let launch = json!({"container_id": inner, "command": {"value": line}});
    assert_eq!(call(&pod.rig, "launch_container", launch).await.0, 200);
    let (_, ended) = call(&pod.rig, "wait_container", json!({"container_id": inner})).await;
    assert_eq!(ended["wait_container"]["exit_status"], 0, "{ended}");
    let inside = pod.sandbox.join("tasks/t/containers/inner/stdout");
    assert_eq!(fs::read_to_string(inside).unwrap(), "first\nbeside\n");

    pod.rig.stop_agent().await;
    pod.start_agent().await;
    fs::write(pod.sandbox.join("tasks/t/go"), "").unwrap();
    let failed = task.reaches(State::TaskFailed).await;
    assert!(failed.message().contains("status 3"), "{failed:?}");
    assert!(!pod.records("t").exists(), "the agent has forgotten it");
    assert!(pod.said("t").exists(), "its files stay in the executor's sandbox");
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    assert!(!mounts.contains(&pod.rig.work_dir().display().to_string()), "{mounts}");
}

#[tokio::test]
async fn a_group_task_with_an_image_is_killed_or_rejected_like_any_other() {
    if !is_root() {
        return;
    }
    let pod = Pod::start().await;
    let mut polite = pod.run("polite", "touch ready; exec sleep 1000", of_image("tool:1", programs()));
    polite.reaches(State::TaskRunning).await;
    polite.hear(|status| status.healthy == Some(true)).await;
    polite.kills.send(None).await.unwrap();
    // A second kill with an earlier deadline does not cancel the pending SIGTERM.
    let _ended = polite.kills.send(Some(Duration::from_secs(50))).await;
    let killed = polite.reaches(State::TaskKilled).await;
    assert!(killed.message().contains("SIGTERM"), "{killed:?}");

    let line = "trap '' TERM; touch ready; while :; do sleep 0.02; done";
    let mut deaf = pod.run("deaf", line, of_image("tool:1", programs()));
    deaf.hear(|status| status.healthy == Some(true)).await;
    deaf.kills.send(None).await.unwrap();
    deaf.kills.send(Some(Duration::ZERO)).await.unwrap();
    deaf.reaches(State::TaskKilled).await;

    let elsewhere = tempfile::tempdir().unwrap();
    let hidden = volume(elsewhere.path(), "/hidden", Mode::Ro);
    let cases = [
        ("missing", of_image("tool:2", programs()), "tool:2.tar"),
        ("hidden", of_image("tool:1", vec![hidden]), "/hidden"),
    ];
    for (name, container, word) in cases {
        let failed = pod.run(name, "true", container).reaches(State::TaskFailed).await;
        assert!(failed.message().contains(word), "{failed:?}");
        assert_eq!(failed.reason(), Reason::ContainerLaunchFailed);
    }
    let left = fs::read_dir(pod.records("none").parent().unwrap()).unwrap().count();
    assert_eq!(left, 0, "the agent keeps none of them");
}

#[tokio::test]
async fn a_check_that_dies_with_its_task_is_not_a_failure() {
    if !is_root() {
        return;
    }
    let pod = Pod::start().await;
    let line = "until [ -e looked ]; do sleep 0.02; done";
    let container = of_image("tool:1", programs());
    let mut task = pod.run_checked("t", line, container, "touch looked; exec sleep 1000", 1);
    task.reaches(State::TaskFinished).await;
}

#[tokio::test]
async fn a_group_task_cannot_write_to_a_read_only_volume() {
    if !is_root() {
        return;
    }
    let pod = Pod::start_for(executor::task("first", "pod", "exec sleep 1000")).await;
    let kept = pod.rig.work_dir().join("kept");
    for folder in [&kept, &pod.sandbox.join("shared")] {
        fs::create_dir(folder).unwrap();
        fs::set_permissions(folder, fs::Permissions::from_mode(0o777)).unwrap();
    }
    // Link the volume as the agent would for a subscribed executor.
    std::os::unix::fs::symlink(&kept, pod.sandbox.join("data")).unwrap();
    let writes = "echo word > in/file && echo word > data/file";
    let reads =
        "grep word in/file && grep word data/file && ! touch in/file && ! touch data/file && touch own";
    for (name, mode, line) in
        [("writes", Mode::Rw, writes), ("reads", Mode::Ro, reads), ("again", Mode::Rw, writes)]
    {
        let mut resource = crate::shown::volume("v", "data");
        resource.disk.as_mut().unwrap().volume.as_mut().unwrap().set_mode(mode);
        let container = Some(crate::views::container(vec![shared("in", mode)]));
        let info = v1::TaskInfo { resources: vec![resource], container, ..shell(name, line) };
        pod.run_task(info).reaches(State::TaskFinished).await;
    }
    let mut below = shared("out", Mode::Rw);
    below.source.as_mut().unwrap().sandbox_path.as_mut().unwrap().path = Some("shared/out".to_owned());
    let container = Some(crate::views::container(vec![shared("in", Mode::Ro), below]));
    pod.run_task(v1::TaskInfo { container, ..shell("both", "touch out/file") })
        .reaches(State::TaskFinished)
        .await;
    // Other executors do not create the symlinks themselves.
    let container = crate::views::container(vec![shared("deep/in", Mode::Ro)]);
    let command = json!({"value": "grep word deep/in/file && ! touch deep/in/file"});
    std::os::unix::fs::chown(pod.sandbox.join("containers"), Some(65534), Some(65534)).unwrap();
    let launch = json!({"container_id": pod.id("t"), "command": command, "container": container});
    let (status, answer) = call(&pod.rig, "launch_container", launch).await;
    assert_eq!(status, 200, "{answer}");
    let (_, ended) = call(&pod.rig, "wait_container", json!({"container_id": pod.id("t")})).await;
    assert_eq!(ended["wait_container"]["exit_status"], 0, "{ended}");
}

/// The task that creates the symlink sees the image's root, but the shim that would follow it sees the host.
#[tokio::test]
async fn a_symlink_cannot_redirect_output_out_of_an_image() {
    if !is_root() {
        return;
    }
    let pod = Pod::start().await;
    let outside = tempfile::tempdir().unwrap();
    fs::set_permissions(outside.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let said = outside.path().join("said");
    let link = format!("ln -s {} containers/inner/stdout", said.display());
    let line = format!("mkdir -p containers/inner; {link}; touch ready; exec sleep 1000");
    let mut task = pod.run("t", &line, of_image("tool:1", programs()));
    task.hear(|status| status.healthy == Some(true)).await;
    let inner = json!({"value": "inner", "parent": shown(&pod.id("t"))});
    let launch = json!({"container_id": inner, "command": {"value": "echo out"}});
    assert_eq!(call(&pod.rig, "launch_container", launch).await.0, 400);
    assert!(!said.exists());
}

#[tokio::test]
async fn nested_containers_are_removed_if_their_executor_died_while_the_agent_was_down() {
    if !is_root() {
        return;
    }
    let mut pod = Pod::start().await;
    let line = "trap '' TERM; setsid sleep 1000 & echo up; while :; do sleep 0.02; done";
    let mut task = pod.run("t", line, of_image("tool:1", programs()));
    task.reaches(State::TaskRunning).await;
    lines(&pod.said("t")).await;
    assert!(pod.records("t").join("root/changes").exists());
    pod.rig.stop_agent().await;
    let started = pod.rig.work_dir().join("meta/containers").join(&pod.container).join("started");
    let started: Value = serde_json::from_slice(&fs::read(started).unwrap()).unwrap();
    let supervisor = i32::try_from(started["body"]["pid"].as_i64().unwrap()).unwrap();
    kill(Pid::from_raw(supervisor), Signal::SIGKILL).unwrap();
    pod.start_agent().await;
    pod.master.registration(2).await;
    wait_for("nothing to be left", || {
        (pod.rig.processes().is_empty() && pod.rig.containers() == 0).then_some(())
    })
    .await;
    task.reaches(State::TaskFailed).await;
}

/// Executors outlive agent upgrades. One of an older version forwards its task's `share_cgroups`, but not its
/// resources.
#[tokio::test]
async fn an_executor_of_an_older_version_can_launch_tasks_with_images() {
    if !is_root() {
        return;
    }
    let pod = Pod::start().await;
    let linux_info = Some(v1::LinuxInfo { share_cgroups: Some(false), ..Default::default() });
    let container = v1::ContainerInfo { linux_info, ..of_image("tool:1", programs()) };
    let launch = json!({"container_id": pod.id("t"), "command": {"value": "exit 5"}, "container": container});
    let (status, answer) = call(&pod.rig, "launch_container", launch).await;
    assert_eq!(status, 200, "{answer}");
    let (_, ended) = call(&pod.rig, "wait_container", json!({"container_id": pod.id("t")})).await;
    assert_eq!(ended["wait_container"]["exit_status"], 5 << 8, "{ended}");
}

/// Returns a task that does not share its executor's limits.
fn apart(task: v1::TaskInfo, mem: f64) -> v1::TaskInfo {
    let linux_info = Some(v1::LinuxInfo { share_cgroups: Some(false), ..Default::default() });
    let kind = Some(v1::container_info::Type::Mesos.into());
    let container = Some(v1::ContainerInfo { r#type: kind, linux_info, ..Default::default() });
    v1::TaskInfo { container, ..sized(task, "mem", mem) }
}

#[tokio::test]
async fn only_the_group_task_that_exceeds_its_memory_limit_is_killed() {
    if !has("memory limits") {
        return;
    }
    let pod = Pod::start_for(apart(executor::task("first", "pod", "exec sleep 1000"), 256.0)).await;
    let mut calm = pod.run_task(apart(shell("calm", "echo $MESOS_SANDBOX; pwd; exec sleep 1000"), 64.0));
    calm.reaches(State::TaskRunning).await;
    let line = "setsid sleep 1000 & head -c 200000000 /dev/zero | tail; sleep 1000";
    let failed = pod.run_task(apart(shell("greedy", line), 16.0)).reaches(State::TaskFailed).await;
    assert_eq!(failed.reason(), Reason::ContainerLimitationMemory, "{failed:?}");
    assert_eq!(failed.limitation.as_ref().unwrap().resources[0].name(), "mem");
    // A task's cgroup is inside the executor's and exists only while the task runs.
    let agents = fs::read_dir(place_of("memory limits").unwrap()).unwrap();
    let mut around = agents.map(|agent| agent.unwrap().path().join(&pod.container));
    let around = around.find(|group| group.exists()).unwrap();
    assert!(around.join("in-of-calm").exists() && !around.join("in-of-greedy").exists());
    assert_eq!(fs::read_to_string(pod.said("calm")).unwrap().lines().count(), 2);
    // Its usage counts towards the executor's: two programs, each with a shim.
    let (_, found) = call(&pod.rig, "get_containers", json!({})).await;
    let used = &found["get_containers"]["containers"][0]["resource_statistics"];
    assert_eq!(used["processes"], 4, "{found}");
    calm.kills.send(None).await.unwrap();
    calm.reaches(State::TaskKilled).await;

    // The test created this directory as root.
    std::os::unix::fs::chown(pod.sandbox.join("containers"), Some(65534), Some(65534)).unwrap();
    let inner = json!({"value": "inner", "parent": {"value": pod.container}});
    let launch = |more: Value| {
        let mut launch = json!({"container_id": inner, "command": {"value": "true"}});
        launch.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        launch
    };
    let own = json!({"type": "MESOS", "linux_info": {"share_cgroups": false}});
    let mem = json!([{"name": "mem", "type": "SCALAR", "scalar": {"value": 64}}]);
    let less = json!({"mem": {"value": 32}});
    for wrong in [
        json!({"limits": less}),
        json!({"container": own}),
        json!({"container": own, "resources": mem, "limits": less}),
    ] {
        assert_eq!(call(&pod.rig, "launch_container", launch(wrong.clone())).await.0, 400, "{wrong}");
    }
    let good = json!({"container": own, "resources": mem, "limits": {"mem": {"value": "Infinity"}}});
    assert_eq!(call(&pod.rig, "launch_container", launch(good)).await.0, 200);
}
