//! Task groups under the real default executor, `tepui executor`: agent crashes, kill grace periods, failing health
//! checks, and hosts without CA certificates.

use std::fs;
use std::future::ready;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use tepui_scheduler_testing::{launch_group, resources};
use tepui_sdk::scheduler::Event;
use tepui_sdk::v1;
use tepui_sdk::v1::TaskState::{TaskFailed, TaskFinished, TaskKilled, TaskRunning, TaskStarting};
use tepui_tests::harness::{self, TestCluster, TestFramework, eventually, task, wait_for_text};

use crate::TEPUI;

/// Longer than any test.
const HOUR: Duration = Duration::from_secs(3_600);

/// One agent, and a framework whose tasks are controlled through files.
struct Pods {
    framework: TestFramework,
    test: TestCluster,
}

impl Pods {
    async fn start() -> anyhow::Result<Self> {
        Self::start_with(&[]).await
    }

    async fn start_with(environment: &[(String, String)]) -> anyhow::Result<Self> {
        let mut options = harness::options(TEPUI, 1, 1);
        options.agent_args.push("--executor-reregistration-timeout=15secs".to_owned());
        let mut test = harness::prepare(options)?;
        test.cluster.agent_environment(0).extend_from_slice(environment);
        test.cluster.start_master(0)?;
        test.cluster.start_agent(0)?;
        test.wait_for_agents(1).await?;
        Ok(Self { framework: TestFramework::subscribe(test.cluster.masters(), "pods").await?, test })
    }

    fn file(&self, id: &str, kind: &str) -> PathBuf {
        self.test.cluster.dir().join(format!("{id}.{kind}"))
    }

    /// Returns a task that runs until its exit code is written to a file. With a grace period, it records SIGTERM and
    /// keeps running.
    fn member(&self, id: &str, grace: Option<Duration>) -> v1::TaskInfo {
        let [sigterm_file, pid, code] =
            ["asked", "pid", "code"].map(|kind| self.file(id, kind).display().to_string());
        let trap = grace.map(|_| format!("trap 'echo >> {sigterm_file}' TERM;")).unwrap_or_default();
        let line = format!(
            "{trap} echo {id}; echo $$ >> {pid}; until [ -s {code} ]; do sleep 0.05; done; read code < {code}; exit $code"
        );
        let kill_policy = grace.map(|grace| v1::KillPolicy {
            grace_period: Some(v1::DurationInfo { nanoseconds: i64::try_from(grace.as_nanos()).ok() }),
        });
        v1::TaskInfo { kill_policy, ..task(id, &line) }
    }

    /// Launches each group under its own executor, and waits until all tasks are running.
    async fn launch(&mut self, groups: &[&[v1::TaskInfo]]) -> anyhow::Result<()> {
        let offer = self.framework.offer().await?;
        let operations = groups.iter().enumerate().map(|(number, tasks)| {
            let executor = v1::ExecutorInfo {
                r#type: Some(v1::executor_info::Type::Default as i32),
                executor_id: Some(v1::ExecutorId { value: Some(format!("pod{number}")) }),
                framework_id: Some(self.framework.id.clone()),
                resources: resources("cpus:0.1;mem:128;disk:16"),
                ..Default::default()
            };
            let assign = |task| v1::TaskInfo {
                agent_id: offer.agent_id.clone(),
                executor: Some(executor.clone()),
                ..task
            };
            launch_group(tasks.iter().cloned().map(assign).collect())
        });
        self.framework.handle.accept(offer.id.iter().cloned().collect(), operations.collect(), None).await?;
        for task in groups.concat() {
            self.framework.wait_state(task.name(), TaskRunning).await?;
            wait_for_text(&self.file(task.name(), "pid"), "\n").await?;
        }
        Ok(())
    }

    /// Returns whether a task's process exists. Fails if the task was started more than once.
    fn is_running(&self, id: &str) -> anyhow::Result<bool> {
        let pid: u32 = fs::read_to_string(self.file(id, "pid"))?.trim().parse()?;
        Ok(Path::new(&format!("/proc/{pid}")).exists())
    }

    async fn exit_with(&self, id: &str, code: u8) -> anyhow::Result<()> {
        fs::write(self.file(id, "code"), format!("{code}\n"))?;
        eventually("the process to exit", || ready(self.is_running(id).is_ok_and(|runs| !runs).then_some(())))
            .await
    }

    async fn kill(&self, id: &str, grace_ms: Option<u64>) -> anyhow::Result<()> {
        Ok(self.framework.handle.kill(v1::TaskId { value: Some(id.to_owned()) }, None, grace_ms).await?)
    }

    /// Waits for a task's terminal state, which must be its only one and have a message that contains `text`.
    async fn expect_terminal(
        &mut self,
        id: &str,
        state: v1::TaskState,
        text: &str,
    ) -> anyhow::Result<v1::TaskStatus> {
        let status = self.framework.wait_state(id, state).await?;
        assert!(status.message().contains(text), "{status:?}");
        let own = self.framework.updates().filter(|update| update.task_id == status.task_id);
        let mut states: Vec<_> = own.map(v1::TaskStatus::state).collect();
        states.dedup();
        assert_eq!(states, [TaskStarting, TaskRunning, state], "{id}");
        assert!(!self.is_running(id)?, "{id}");
        Ok(status)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_survive_an_agent_restart_and_report_tasks_that_exited_meanwhile() -> anyhow::Result<()> {
    let mut pods = Pods::start().await?;
    let [lasting, failing] =
        [["stays", "finishes"], ["fails", "follows"]].map(|ids| ids.map(|id| pods.member(id, None)));
    pods.launch(&[&lasting, &failing]).await?;
    pods.test.cluster.kill_agent(0);
    pods.exit_with("finishes", 0).await?;
    pods.exit_with("fails", 7).await?;
    pods.test.cluster.start_agent(0)?;
    pods.expect_terminal("fails", TaskFailed, "status 7").await?;
    pods.expect_terminal("follows", TaskKilled, "SIGTERM").await?;
    pods.expect_terminal("finishes", TaskFinished, "status 0").await?;
    assert!(pods.is_running("stays")?);
    pods.kill("stays", None).await?;
    pods.expect_terminal("stays", TaskKilled, "SIGTERM").await?;
    let containers = pods.test.cluster.agent_dir(0).join("meta/containers");
    let is_empty = || fs::read_dir(&containers).is_ok_and(|all| all.count() == 0);
    eventually("both executors to exit", || ready(is_empty().then_some(()))).await?;

    // A restarted agent forgets tasks whose terminal update was acknowledged, so it cannot find a group's task by ID.
    let (masters, agent) = (pods.test.cluster.masters(), pods.test.cluster.agents().remove(0));
    let by_id =
        format!("http://{agent}/tepui/v1/sandbox?framework_id={}&task_id=fails", pods.framework.id.value());
    let http = reqwest::Client::builder().no_proxy().build()?;
    pods.test.cluster.kill_agent(0);
    pods.test.cluster.start_agent(0)?;
    let is_forgotten = || async { (http.get(&by_id).send().await.ok()?.status() == 404).then_some(()) };
    eventually("the agent to forget the task", is_forgotten).await?;
    let logged = async || crate::drivers::run_tepui(&masters, &["logs", "fails"]).await.ok();
    assert_eq!(eventually("the task's log", logged).await?, "fails\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_task_of_a_killed_group_has_its_own_grace_period() -> anyhow::Result<()> {
    let mut pods = Pods::start().await?;
    // Longer than the grace period of a task without a kill policy.
    let grace = Duration::from_millis(3_500);
    let graces = [("deaf", grace), ("tidy", HOUR), ("slow", HOUR)];
    pods.launch(&[&graces.map(|(id, grace)| pods.member(id, Some(grace)))]).await?;
    let killed_at = Instant::now();
    pods.kill("deaf", None).await?;
    pods.expect_terminal("deaf", TaskKilled, "SIGKILL").await?;
    assert!(killed_at.elapsed() >= grace);

    for id in ["tidy", "slow"] {
        wait_for_text(&pods.file(id, "asked"), "\n").await?;
    }
    pods.exit_with("tidy", 0).await?;
    pods.expect_terminal("tidy", TaskKilled, "status 0").await?;
    assert!(pods.is_running("slow")?);
    pods.kill("slow", Some(0)).await?;
    pods.expect_terminal("slow", TaskKilled, "SIGKILL").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unhealthy_task_is_killed_with_its_group() -> anyhow::Result<()> {
    let mut pods = Pods::start().await?;
    let unhealthy_file = pods.file("ill", "ill");
    let health_check = Some(v1::HealthCheck {
        r#type: Some(v1::health_check::Type::Command as i32),
        command: task("", &format!("test ! -e {}", unhealthy_file.display())).command,
        delay_seconds: Some(0.0),
        interval_seconds: Some(0.1),
        timeout_seconds: Some(HOUR.as_secs_f64()),
        grace_period_seconds: Some(0.0),
        consecutive_failures: Some(2),
        ..Default::default()
    });
    let group = [v1::TaskInfo { health_check, ..pods.member("ill", None) }, pods.member("well", None)];
    pods.launch(&[&group]).await?;
    while !pods.framework.updates().any(|status| status.healthy == Some(true)) {
        pods.framework
            .wait("a healthy status", |event| matches!(event, Event::Update(_)).then_some(()))
            .await?;
    }
    fs::write(&unhealthy_file, "")?;
    assert_eq!(pods.expect_terminal("ill", TaskKilled, "health check failed").await?.healthy, Some(false));
    assert_eq!(pods.expect_terminal("well", TaskKilled, "SIGTERM").await?.healthy, None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_executor_fetcher_and_command_line_need_no_certificates() -> anyhow::Result<()> {
    let none = ["SSL_CERT_FILE", "SSL_CERT_DIR"].map(|name| (name.to_owned(), "/dev/null".to_owned()));
    let mut pods = Pods::start_with(&none).await?;
    let master = pods.test.cluster.masters().remove(0);
    let mut member = pods.member("bare", None);
    let uri = v1::command_info::Uri { value: Some(format!("http://{master}/version")), ..Default::default() };
    member.command.get_or_insert_default().uris.push(uri);
    pods.launch(&[&[member]]).await?;
    let mut exec = tokio::process::Command::new(TEPUI);
    exec.args(["exec", "bare", "--", "test", "-s", "tasks/bare/version"]).stdin(Stdio::null());
    let output = exec.envs(none).env("TEPUI_MASTERS", master).output().await?;
    assert!(output.status.success(), "{output:?}");
    Ok(())
}
