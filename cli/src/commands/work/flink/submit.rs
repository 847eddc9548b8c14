//! `tepui flink submit`: builds a job's launch plan and submits its JobManager as a supervised driver.
//!
//! The plan is a JSON file that `LaunchPlanner.java` completes and every sandbox receives. Settings and SQL can contain
//! passwords, so they are in that file and not in a command line.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use tepui_sdk::tepui::operator::supervise::Policy;

use super::job::{JobRecord, RunState, SUBMISSION_LABEL};
use super::manage::MAX_TASK_MANAGERS;
use super::script::{self, Statement};
use super::settings::{parse_location, parse_setting};
use crate::commands::work::drivers;
use crate::jvm::{DriverArgs, Installation, Jdk, Submission};
use crate::output;

const PLAN_FILE: &str = "tepui-flink.json";
const START_SCRIPT: &str = "tepui-flink.sh";
/// Written by the planner next to the plan, if it turns on Flink's internal TLS.
const KEY_STORE: &str = "tepui-flink.p12";
const JOB_JAR: &str = "tepui-flink-job.jar";
const DEFAULT_LEASE: Duration = Duration::from_secs(30);
/// `Exit.FAILED` of the plugin.
const FAILED_EXIT_CODE: u8 = 65;

/// Flags of `tepui flink submit`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui flink submit --storage-dir /shared/flink orders.sql
  tepui flink submit --storage-dir /shared/flink --name orders --task-managers 4 job.jar -- --topic orders
  tepui flink submit --check orders.sql

A name that was stopped, killed or replaced, or that failed, resumes from its latest checkpoint or savepoint.")]
pub(super) struct SubmitArgs {
    /// The application: a .jar or a .sql file.
    job: PathBuf,
    /// Arguments of the jar's main method, after `--`.
    #[arg(last = true)]
    arguments: Vec<String>,
    /// Flink installation [default: FLINK_HOME, or the installed apache-flink package].
    #[arg(long, value_name = "DIR")]
    flink_home: Option<PathBuf>,
    /// Directory or URI that all agents share, for checkpoints, savepoints and recovery data [default:
    /// high-availability.storageDir or execution.checkpointing.dir of Flink's configuration].
    #[arg(long, value_parser = parse_location, value_name = "DIR")]
    storage_dir: Option<String>,
    /// Number of TaskManagers. A streaming job uses all their slots.
    #[arg(long, default_value_t = 2, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=MAX_TASK_MANAGERS))]
    task_managers: u32,
    /// Set a Flink option, overriding config.yaml. May be repeated.
    #[arg(short = 'D', long = "conf", value_parser = parse_setting, value_name = "KEY=VALUE")]
    settings: Vec<(String, String)>,
    /// Upload a jar, such as a connector, and add it to the class path of all processes. May be repeated.
    #[arg(long, value_name = "PATH")]
    jar: Vec<PathBuf>,
    /// Main class [default: from the jar's manifest].
    #[arg(long)]
    class: Option<String>,
    /// Start from this savepoint or retained checkpoint.
    #[arg(long, value_parser = parse_location, value_name = "PATH")]
    from_savepoint: Option<String>,
    /// Start without state, even if an earlier job of this name left a checkpoint or savepoint.
    #[arg(long, conflicts_with = "from_savepoint")]
    fresh: bool,
    /// Print the statements into which a .sql file is split, without submitting it. Does not run Flink's parser.
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    driver: DriverArgs,
}

/// Input of the planner.
#[derive(Serialize)]
struct PlanRequest<'a> {
    id: &'a str,
    name: &'a str,
    launcher: [&'a str; 4],
    conf_dir: Option<PathBuf>,
    settings: BTreeMap<String, String>,
    storage_dir: Option<&'a str>,
    task_managers: u32,
    savepoint: Option<&'a str>,
    fresh: bool,
    secure: bool,
    jar: Option<&'a str>,
    class: Option<&'a str>,
    arguments: &'a [String],
    statements: Option<Vec<Statement>>,
}

#[derive(Deserialize)]
struct LaunchPlan {
    jobmanager: ProcessPlan,
}

#[derive(Deserialize)]
struct ProcessPlan {
    command: Vec<String>,
    cpus: f64,
    mem_mib: u64,
}

pub(super) async fn run(args: SubmitArgs) -> anyhow::Result<ExitCode> {
    let statements = args.read_script()?;
    if args.check {
        let statements = statements.context("--check applies only to a .sql file")?;
        output::print(args.driver.client.output, &statements, || {
            statements.iter().map(Statement::render).collect()
        })?;
        return Ok(ExitCode::SUCCESS);
    }

    let jar = statements.is_none().then_some(JOB_JAR);
    let mut files = args.list_jars(jar)?;
    let installation = super::locate(args.flink_home.as_deref())?;
    let name = args.driver.driver_name(&args.job.file_stem().unwrap_or_default().to_string_lossy());
    let id = uuid::Uuid::new_v4().simple().to_string();
    let home = installation.home.to_str().context("the path of Flink's home is not UTF-8")?;
    let request = PlanRequest {
        id: &id,
        name: &name,
        launcher: ["/bin/sh", START_SCRIPT, &installation.version, home],
        conf_dir: find_conf_dir(&installation)?,
        settings: args.settings.iter().cloned().collect(),
        storage_dir: args.storage_dir.as_deref(),
        task_managers: args.task_managers,
        savepoint: args.from_savepoint.as_deref(),
        fresh: args.fresh,
        secure: args.driver.is_secure()?,
        jar,
        class: args.class.as_deref(),
        arguments: &args.arguments,
        statements,
    };

    let scratch = tempfile::tempdir().context("create a temporary directory")?;
    let process = write_plan(&installation, &request, &scratch.path().join(PLAN_FILE)).await?.jobmanager;
    std::fs::write(scratch.path().join(START_SCRIPT), include_str!("start.sh"))
        .context("write the start script")?;
    files.extend([PLAN_FILE, START_SCRIPT].map(|file| (scratch.path().join(file), file.to_owned())));
    let key_store = scratch.path().join(KEY_STORE);
    if key_store.exists() {
        files.push((key_store, KEY_STORE.to_owned()));
    }

    args.check_predecessor(&name).await?;
    let submission = Submission {
        default_name: name,
        argv: process.command,
        cpus: process.cpus,
        mem_mib: process.mem_mib,
        files,
        labels: vec![(SUBMISSION_LABEL.to_owned(), id)],
        default_lease: DEFAULT_LEASE,
        final_exits: vec![FAILED_EXIT_CODE],
        ..Submission::default()
    };

    let spec = args.driver.prepare(&installation, submission).await?;
    anyhow::ensure!(
        spec.supervise.is_none_or(|supervise| supervise.policy() != Policy::Always),
        "--policy always does not apply, because a submission runs its job only once"
    );
    args.driver.send(spec).await
}

impl SubmitArgs {
    /// Returns the statements of a SQL job, or nothing for a jar.
    fn read_script(&self) -> anyhow::Result<Option<Vec<Statement>>> {
        let extension = self.job.extension().unwrap_or_default();
        let file = self.job.display();
        if extension.eq_ignore_ascii_case("jar") {
            return Ok(None);
        }

        anyhow::ensure!(extension.eq_ignore_ascii_case("sql"), "{file} is neither a .jar nor a .sql file");
        anyhow::ensure!(
            self.class.is_none() && self.arguments.is_empty(),
            "a SQL job takes neither --class nor arguments"
        );
        script::read(&self.job).map(Some).with_context(|| format!("read {file}"))
    }

    /// Returns the jars with their names in the sandbox. Checks them, because the JVM silently skips a corrupt one.
    fn list_jars(&self, job_jar: Option<&str>) -> anyhow::Result<Vec<(PathBuf, String)>> {
        let extra = self.jar.iter().map(|path| {
            (path.clone(), format!("jars/{}.jar", path.file_stem().unwrap_or_default().to_string_lossy()))
        });
        let jars: Vec<_> = extra.chain(job_jar.map(|name| (self.job.clone(), name.to_owned()))).collect();

        for (path, _) in &jars {
            let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
            zip::ZipArchive::new(std::io::BufReader::new(file))
                .with_context(|| format!("{} is not a jar", path.display()))?;
        }
        Ok(jars)
    }

    /// Reports what becomes of an earlier job of this name. The new JobManager chooses the checkpoint, after the old
    /// one is fenced.
    async fn check_predecessor(&self, name: &str) -> anyhow::Result<()> {
        let client = self.driver.client.client()?;
        let known = client.get_drivers(Some(name)).await.context("look up the driver")?;
        anyhow::ensure!(
            self.driver.replace || known.iter().all(drivers::is_terminal),
            "driver {name} is already active; add --replace, or use another --name"
        );

        if known.is_empty() || self.fresh || self.from_savepoint.is_some() {
            return Ok(());
        }
        let Some(record) = JobRecord::read(&client, name).await? else { return Ok(()) };
        if record.state == RunState::Finished {
            output::print_status(&format!("{name} has finished before, and runs again from the beginning"));
        } else if let Some(checkpoint) = record.find_checkpoint(&client, name).await? {
            anyhow::ensure!(
                !record.stop.is_some_and(|stop| stop.drain),
                "{name} was stopped with --drain, which closes its windows early; add --fresh, or resume it anyway \
                 with --from-savepoint {checkpoint}"
            );
            output::print_status(&format!("{name} resumes from its latest state, now {checkpoint}"));
        }
        Ok(())
    }
}

/// Returns the directory of `config.yaml`. The `apache-flink-libraries` package has none.
fn find_conf_dir(installation: &Installation) -> anyhow::Result<Option<PathBuf>> {
    let explicit = std::env::var_os("FLINK_CONF_DIR").filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let dir = explicit.clone().unwrap_or_else(|| installation.home.join("conf"));
    if dir.join("config.yaml").exists() {
        return Ok(Some(dir));
    }

    anyhow::ensure!(
        explicit.is_none() && !dir.join("flink-conf.yaml").exists(),
        "{} has no config.yaml, the only configuration file that Flink 2 reads",
        dir.display()
    );
    Ok(None)
}

async fn write_plan(
    installation: &Installation,
    request: &PlanRequest<'_>,
    file: &Path,
) -> anyhow::Result<LaunchPlan> {
    std::fs::write(file, serde_json::to_vec(request)?).context("write the launch plan")?;

    let plugin = installation.build_plugin().await?;
    let class_path = std::env::join_paths(installation.jars.iter().chain([&plugin]))?;
    let output = tokio::process::Command::new(Jdk::find(super::FLINK.java_release).await?.tool("java"))
        .args(["-XX:TieredStopAtLevel=1", "-cp"])
        .arg(class_path)
        .arg("tepui.flink.LaunchPlanner")
        .arg(file)
        .kill_on_drop(true)
        .output()
        .await
        .context("run java")?;

    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    anyhow::ensure!(
        output.status.code() != Some(FAILED_EXIT_CODE.into()),
        "invalid settings: {}",
        stdout.trim()
    );
    anyhow::ensure!(output.status.success(), "failed to load Flink ({}): {stdout}{stderr}", output.status);
    serde_json::from_slice(&std::fs::read(file)?).context("read the launch plan")
}
