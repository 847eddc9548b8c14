//! `tepui submit`: submits a streaming job, or any command, as a supervised driver.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use tepui_proto::final_exit;
use tepui_proto::resources::Resources;
use tepui_proto::stream_status::{REGISTER_KEY, StreamStatus};
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::{Client, OperatorError};
use tepui_sdk::tepui::operator::response::SubmitDriver;
use tepui_sdk::tepui::operator::{DriverSpec, Supervise, supervise};
use tepui_streaming::Job;
use tepui_streaming::infer::check_input;
use tepui_streaming::job::{Input, read_job_text};
use tepui_streaming::local::ensure_no_local_run;
use tepui_streaming::submit::{
    apply_defaults, attach_files, attach_savepoint, check_savepoint, check_storage, driver_spec,
    ensure_resumable, inherit_default_resources, inherit_memory, inherit_savepoint, list_sharing_warnings,
};

use super::stream::savepoint;
use super::{drivers, run};
use crate::args::{ClientArgs, parse_duration};
use crate::commands::access::secret::SecretFlags;
use crate::{files, fit, output};

/// The demo submits while its cluster is still coming up.
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Flags of `tepui submit`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui submit job.toml
  tepui submit --check job.toml                    validate the job and a sample of its input
  tepui submit --replace job.toml                  update a running job
  tepui submit --replace --savepoint old job.toml  update it, taking a savepoint first
  tepui submit copy.toml --from old                start a new job from a savepoint
  tepui submit job.toml --file shops.csv           upload a lookup table that the agents lack
  tepui submit --file driver.sh -- ./driver.sh     upload a program and supervise it
  tepui submit --supervise -- /opt/bin/driver.sh --level 3    supervise a program installed on the agents
  tepui submit --name nightly --max-restarts 3 --final-exit 2 -- /opt/bin/driver.sh --level 3")]
pub struct SubmitArgs {
    /// Job file (TOML) of a streaming job. Relative paths in it are resolved against the file's directory.
    #[arg(required_unless_present = "command", conflicts_with_all = ["command", "name"])]
    job: Option<PathBuf>,
    /// Validate the job against a sample of its input files and print its delivery guarantee, without submitting it.
    #[arg(long, requires = "job")]
    check: bool,
    /// If a driver with this name is active, restart it with the new job or command.
    #[arg(long)]
    replace: bool,
    /// Take a savepoint of the existing job in this directory before replacing it. Requires --replace.
    #[arg(long, requires = "replace", value_name = "DIR")]
    savepoint: Option<PathBuf>,
    /// Upload the savepoint in this directory and start the job from it. The job must be new, or be moving its
    /// checkpoint after `tepui stream stop --savepoint`.
    #[arg(long, requires = "job", conflicts_with = "replace", value_name = "DIR")]
    from: Option<PathBuf>,
    /// Driver name, for a command [default: the program's name].
    #[arg(long, requires = "command")]
    name: Option<String>,
    /// Role whose resources the driver uses, for a command [default: *, or a submitter's first role].
    #[arg(long, requires = "command")]
    role: Option<String>,
    /// Maximum number of registers of a command's driver, up to 32768 [default: 64].
    #[arg(long, requires = "command", value_name = "N")]
    max_registers: Option<u32>,
    /// Never evict the registers of a command's driver after it has ended.
    #[arg(long, requires = "command")]
    retain_registers: bool,
    /// User to run the driver and a job's executors as, on agents that run as root [default: the job's `user`, a
    /// submitter's first Unix user, or the agent's user].
    #[arg(long)]
    user: Option<String>,
    #[command(flatten)]
    secrets: SecretFlags,
    /// Resources of the driver, with mem and disk in MiB or with a unit [default: cpus:0.5;mem:128 for a job (mem:384
    /// with keyed state), cpus:0.1;mem:64 for a command].
    #[arg(long, value_name = "RESOURCES")]
    resources: Option<String>,
    /// Set an environment variable for the command. May be repeated.
    #[arg(long, short, value_name = "NAME=VALUE", requires = "command")]
    env: Vec<String>,
    /// Upload a file into the working directory of the driver, and of a job's executors. A path in the job that names
    /// it reads that copy, and later submissions of the job keep it. May be repeated.
    #[arg(long, value_name = "PATH[#NAME]")]
    file: Vec<String>,
    /// Drop the files that earlier submissions of the job uploaded.
    #[arg(long, conflicts_with = "command")]
    clear_files: bool,
    /// Restart the driver when it fails. The same as --policy on-failure, which is the default.
    #[arg(long, conflicts_with = "policy")]
    supervise: bool,
    /// Non-retryable exit code of the command. The driver fails after two consecutive exits with such a code. May be
    /// repeated.
    #[arg(long, value_name = "CODE", requires = "command", value_parser = clap::value_parser!(u8).range(1..))]
    final_exit: Vec<u8>,
    /// When to restart the driver [default: on-failure].
    #[arg(long, value_enum)]
    policy: Option<Policy>,
    /// Maximum number of restarts per --within window, after which the driver fails [default: 100 for a job, 10 for a
    /// command].
    #[arg(long, value_name = "N")]
    max_restarts: Option<u32>,
    /// Length of the sliding window for --max-restarts [default: 1mins].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    within: Option<Duration>,
    /// Initial delay before a restart. It doubles with each restart [default: 200ms for a job, 1secs for a command].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    backoff: Option<Duration>,
    /// Maximum delay before a restart [default: 10secs for a job, 1mins for a command].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    backoff_max: Option<Duration>,
    /// Replace the driver if it does not renew its lease within this time; 0secs disables the lease [default: 10secs
    /// for a job, 0secs for a command].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    lease: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
    /// Command to supervise instead of a job, after `--`. A single argument is run by a shell.
    #[arg(last = true)]
    command: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Policy {
    /// Restart whenever it exits.
    Always,
    /// Restart when it exits with a non-zero code or is lost.
    OnFailure,
    /// Never restart.
    Never,
}

impl Policy {
    pub(crate) fn to_proto(self) -> i32 {
        match self {
            Policy::Always => supervise::Policy::Always as i32,
            Policy::OnFailure => supervise::Policy::OnFailure as i32,
            Policy::Never => supervise::Policy::Never as i32,
        }
    }
}

/// Default resources of a supervised command.
const DEFAULT_RESOURCES: &str = "cpus:0.1;mem:64";

/// Submits a driver.
///
/// # Errors
/// Fails if the job is invalid, no leading master responds, or a different driver has the same name.
pub async fn run(args: SubmitArgs) -> anyhow::Result<ExitCode> {
    let local_files = files::parse_all(&args.file)?;
    let mut executor = None;
    let mut spec = match &args.job {
        Some(path) => {
            let job = read_job(path)?;
            let local_run = ensure_no_local_run(&job);
            let job = job.with_identity(args.user.as_deref(), &args.secrets.secret)?;
            let mut spec = driver_spec(&job)?;
            if let Some(dir) = &args.from {
                // `--check` contacts no cluster.
                if args.check {
                    check_savepoint(&job, dir)?;
                } else if let Some(warning) =
                    Box::pin(attach_savepoint(&args.client.client()?, &mut spec, &job, dir)).await?
                {
                    output::print_status(&format!("warning: {warning}"));
                }
            }
            if args.check {
                output::print_status(&check_input(&job)?.to_string());
                for warning in list_sharing_warnings(&job, &local_files) {
                    output::print_status(&format!("warning: {warning}"));
                }
                if let Err(error) = local_run {
                    output::print_status(&format!("warning: {error}"));
                }
                output::print_status(&format!("{} is a valid job, {}", job.name, job.guarantee()));
                return Ok(ExitCode::SUCCESS);
            }
            local_run?;
            if let Input::Received(receiver) = &job.source.input
                && let Some(warning) = receiver.access_warning()
                && args.client.config()?.is_tls()
            {
                output::print_status(&format!("warning: {warning}"));
            }
            executor =
                Resources::parse(&format!("cpus:{};mem:{}", job.executors.cpus, job.executors.mem_mib)).ok();
            spec
        }
        None => command_spec(&args)?,
    };
    args.apply(&mut spec)?;
    let client = args.client.client()?;
    apply_defaults(&client, &mut spec).await?;
    ensure_resumable(&client, &spec).await?;
    if args.job.is_some() {
        for message in Box::pin(attach_files(&client, &mut spec, &local_files, !args.clear_files)).await? {
            output::print_status(&message);
        }
        if args.resources.is_none() {
            inherit_default_resources(&client, &mut spec).await?;
        }
        inherit_memory(&client, &mut spec).await?;
        for warning in Box::pin(check_storage(&client, &spec)).await? {
            output::print_status(&format!("warning: {warning}"));
        }
        let register =
            client.state_get(spec.name(), REGISTER_KEY).await.context("look up the job's position")?;
        if serde_json::from_slice::<StreamStatus>(register.value()).is_ok_and(|status| status.finished) {
            output::print_status(&format!(
                "warning: {} has finished and reads no more input; to run it again, give it another `name` and its \
                 own directories",
                spec.name()
            ));
        }
    } else {
        spec.command.get_or_insert_default().uris = files::upload(&client, &local_files).await?;
    }
    if args.job.is_some()
        && args.from.is_none()
        && let Some(dir) = inherit_savepoint(&client, &mut spec).await?
    {
        output::print_status(&format!(
            "{} has no position yet and still starts from savepoint {dir}",
            spec.name()
        ));
    }
    if let Some(dir) = &args.savepoint {
        savepoint::take(&client, spec.name(), dir).await?;
    }
    let role = spec.role.clone();
    let code = send(&client, spec, args.replace, args.client.output).await?;
    if let Some(executor) = executor {
        fit::warn_if_unplaceable(&client, "an executor", &executor, role.as_deref().unwrap_or("*"), &[])
            .await;
    }
    Ok(code)
}

/// Submits a driver or, with `replace`, updates an active one of the same name, and prints the result.
pub(crate) async fn send(
    client: &Client,
    spec: DriverSpec,
    replace: bool,
    format: output::Format,
) -> anyhow::Result<ExitCode> {
    let (resources, role) = (Resources::from_proto(&spec.resources)?, spec.role.clone());
    let check_fit =
        || fit::warn_if_unplaceable(client, "the driver", &resources, role.as_deref().unwrap_or("*"), &[]);
    if replace && is_active(client, spec.name()).await? {
        let name = spec.name().to_owned();
        client.update_driver(spec, None).await.context("update the driver")?;
        let result = serde_json::json!({"name": name, "created": false});
        output::confirm(format, &result, &format!("driver {name} is restarting with the new specification"))?;
        check_fit().await;
        return Ok(ExitCode::SUCCESS);
    }
    let response = match client.submit_driver(spec).await {
        Err(error @ OperatorError::Call(CallError::Refused { status: 409, .. }))
            if error.to_string().contains("another spec") =>
        {
            anyhow::bail!("submit the driver: {error}; add --replace, or use another name")
        }
        response => response.context("submit the driver")?,
    };
    output::print(format, &response, || {
        let verb = if response.created() { "submitted" } else { "was already submitted" };
        format!("driver {} {verb}\n", response.name())
    })?;
    check_fit().await;
    Ok(ExitCode::SUCCESS)
}

async fn is_active(client: &Client, name: &str) -> anyhow::Result<bool> {
    let known = client.get_drivers(Some(name)).await.context("look up the driver")?;
    Ok(known.first().is_some_and(|driver| !drivers::is_terminal(driver)))
}

/// Submits a validated job, whose paths must be absolute, to the masters at `host:port`.
///
/// # Errors
/// Fails if no leading master responds or a different driver has the same name.
pub async fn submit_job(masters: &[String], job: &Job) -> anyhow::Result<SubmitDriver> {
    let client = Client::new(masters.to_vec())?.retry_timeout(SUBMIT_TIMEOUT);
    client.submit_driver(driver_spec(job)?).await.context("submit the driver")
}

/// Reads and validates a job file, and prints its warnings.
pub(crate) fn read_job(path: &Path) -> anyhow::Result<Job> {
    let file_name = path.display();
    let text = read_job_text(path).with_context(|| format!("read {file_name}"))?;
    let job = Job::from_toml_str(&text).with_context(|| format!("invalid job file {file_name}"))?;
    for warning in job.expression_warnings().into_iter().chain(job.sink.warnings()) {
        output::print_status(&format!("warning: {warning}"));
    }
    let path = std::path::absolute(path).with_context(|| format!("resolve the directory of {file_name}"))?;
    let dir = path.parent().unwrap_or(&path);
    job.with_base(dir).with_context(|| format!("invalid job file {file_name}"))
}

fn command_spec(args: &SubmitArgs) -> anyhow::Result<DriverSpec> {
    let mut command = run::command(&args.command, &args.env)?;
    command.user.clone_from(&args.user);
    args.secrets.apply(&mut command);
    Ok(DriverSpec {
        name: args.name.clone().or_else(|| Some(run::base_name(args.command.first()?).to_owned())),
        role: args.role.clone(),
        command: Some(command),
        resources: Resources::parse(DEFAULT_RESOURCES).context("parse the default resources")?.to_proto(),
        // No lease by default: most programs do not renew one and would be treated as hung.
        lease_ms: Some(0),
        max_registers: args.max_registers,
        retain_registers: args.retain_registers.then_some(true),
        ..DriverSpec::default()
    })
}

impl SubmitArgs {
    /// Overrides the driver specification with the flags.
    fn apply(&self, spec: &mut DriverSpec) -> anyhow::Result<()> {
        let milliseconds = |duration: Option<Duration>| {
            duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
        };
        if let Some(resources) = &self.resources {
            spec.resources = fit::parse_request(resources).context("parse --resources")?.to_proto();
        }
        spec.lease_ms = milliseconds(self.lease).or(spec.lease_ms);
        if !self.final_exit.is_empty() {
            spec.labels.push(final_exit::label(&self.final_exit));
        }
        let policy = self.policy.or(self.supervise.then_some(Policy::OnFailure)).map(Policy::to_proto);
        let defaults = spec.supervise.take().unwrap_or_default();
        spec.supervise = Some(Supervise {
            policy: policy.or(defaults.policy),
            max_restarts: self.max_restarts.or(defaults.max_restarts),
            within_ms: milliseconds(self.within).or(defaults.within_ms),
            backoff_initial_ms: milliseconds(self.backoff).or(defaults.backoff_initial_ms),
            backoff_max_ms: milliseconds(self.backoff_max).or(defaults.backoff_max_ms),
            healthy_after_ms: defaults.healthy_after_ms,
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Command;

    fn spec(line: &[&str]) -> DriverSpec {
        let line = ["tepui", "submit"].iter().chain(line).map(Into::into);
        let Command::Submit(args) = crate::settings::parse(line).unwrap().command else {
            panic!("not a submission")
        };
        let mut spec = command_spec(&args).unwrap();
        args.apply(&mut spec).unwrap();
        spec
    }

    #[test]
    fn any_command_can_be_supervised() {
        let plain = spec(&["--supervise", "--", "/opt/bin/driver.sh", "--level", "3"]);
        assert_eq!((plain.name(), plain.labels.len(), plain.lease_ms), ("driver.sh", 0, Some(0)));
        assert_eq!(plain.supervise.unwrap().policy(), supervise::Policy::OnFailure);
        assert_eq!(plain.command.unwrap().arguments, ["/opt/bin/driver.sh", "--level", "3"]);
        let more = spec(&[
            "--name",
            "n",
            "--lease",
            "5secs",
            "--final-exit",
            "2",
            "--final-exit",
            "65",
            "--",
            "sleep 1",
        ]);
        assert_eq!((more.name(), more.lease_ms, more.supervise.unwrap().policy), ("n", Some(5_000), None));
        assert_eq!(more.labels, [final_exit::label(&[2, 65])]);
        let success = ["tepui", "submit", "--final-exit", "0", "--", "true"].map(Into::into);
        assert!(crate::settings::parse(success).is_err(), "exit code 0 is not a failure");
    }
}
