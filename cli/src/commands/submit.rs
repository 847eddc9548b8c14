//! `tepui submit`: a streaming job, or any command, as a supervised driver.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use tepui_proto::final_exit;
use tepui_proto::resources::Resources;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::response::SubmitDriver;
use tepui_sdk::tepui::operator::{DriverSpec, Supervise, supervise};
use tepui_streaming::Job;
use tepui_streaming::submit::{begin_as_before, begin_from, can_go_on, driver_spec, has_no_position};

use super::stream::savepoint;
use super::{drivers, run};
use crate::args::{ClientArgs, parse_duration};
use crate::output;

/// The demo submits while its cluster is still coming up.
const SUBMIT_PATIENCE: Duration = Duration::from_secs(30);

/// Flags of `tepui submit`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui submit job.toml
  tepui submit --check job.toml                    only say what is wrong with it, or what it guarantees
  tepui submit --replace job.toml                  another description for a driver that runs
  tepui submit --replace --savepoint old job.toml  the same, with a way back
  tepui submit copy.toml --from old                a new job that begins from a savepoint
  tepui submit --supervise -- /opt/bin/driver.sh --level 3    any program of the agents, launched again when it fails
  tepui submit --name nightly --max-restarts 3 --final-exit 2 -- /opt/bin/driver.sh --level 3")]
pub struct SubmitArgs {
    /// Description of a streaming job. Relative paths in it start at its own folder.
    #[arg(required_unless_present = "command", conflicts_with_all = ["command", "name"])]
    job: Option<PathBuf>,
    /// Check the job, say what it guarantees, and submit nothing.
    #[arg(long, requires = "job")]
    check: bool,
    /// If a driver of this name has not ended, end its run and go on with this description.
    #[arg(long)]
    replace: bool,
    /// Before that, make a savepoint of the job in this folder.
    #[arg(long, requires = "replace", value_name = "FOLDER")]
    savepoint: Option<PathBuf>,
    /// Let the job begin from a savepoint; every agent has to see this folder. Only for a job that has no position yet.
    #[arg(long, requires = "job", conflicts_with = "replace", value_name = "FOLDER")]
    from: Option<PathBuf>,
    /// Name of the driver [that of its program].
    #[arg(long, requires = "command")]
    name: Option<String>,
    /// Role whose resources the driver takes.
    #[arg(long, requires = "command")]
    role: Option<String>,
    /// Resources of the driver.
    #[arg(long, value_name = "RESOURCES")]
    resources: Option<String>,
    /// Variable for the driver; may be repeated.
    #[arg(long, short, value_name = "NAME=VALUE", requires = "command")]
    env: Vec<String>,
    /// Launch it again when it fails: this is what happens anyway if nothing else is said.
    #[arg(long, conflicts_with = "policy")]
    supervise: bool,
    /// Exit code that another launch does not mend: two runs in a row that end with it are the last ones. May be repeated.
    #[arg(long, value_name = "CODE", requires = "command", value_parser = clap::value_parser!(u8).range(1..))]
    final_exit: Vec<u8>,
    /// When to launch the driver again.
    #[arg(long, value_enum)]
    policy: Option<Policy>,
    /// Restarts allowed within the window.
    #[arg(long, value_name = "N")]
    max_restarts: Option<u32>,
    /// The window.
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    within: Option<Duration>,
    /// First wait before a restart; it doubles.
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    backoff: Option<Duration>,
    /// Longest such wait.
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    backoff_max: Option<Duration>,
    /// The driver has to renew its lease within this time, or it is replaced [a command: 0secs, it does not have to].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    lease: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
    /// Any command instead of a job, after `--`.
    #[arg(last = true)]
    command: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Policy {
    /// Whenever it ends.
    Always,
    /// When it ends with an exit code other than 0, or is lost.
    OnFailure,
    /// Never.
    Never,
}

/// What any command gets that says nothing else.
const RESOURCES: &str = "cpus:0.1;mem:64";

/// Submits a driver.
///
/// # Errors
/// When the description is wrong, or no leading master answers, or another driver has the name.
pub async fn run(args: SubmitArgs) -> anyhow::Result<ExitCode> {
    let mut spec = match &args.job {
        Some(path) => {
            let job = read_job(path)?;
            let mut spec = driver_spec(&job)?;
            if let Some(folder) = &args.from {
                // With --check no cluster is asked.
                if !args.check {
                    has_no_position(&args.client.client()?, &job.name).await?;
                }
                begin_from(&mut spec, &job, folder)?;
            }
            if args.check {
                output::note(&format!("{} is a good job, {}", job.name, job.guarantee()));
                return Ok(ExitCode::SUCCESS);
            }
            spec
        }
        None => command_spec(&args)?,
    };
    args.adjust(&mut spec)?;
    let client = args.client.client()?;
    can_go_on(&client, &spec).await?;
    if args.job.is_some()
        && args.from.is_none()
        && let Some(folder) = begin_as_before(&client, &mut spec).await?
    {
        output::note(&format!("{} has not begun yet, and still begins from {folder}", spec.name()));
    }
    if let Some(folder) = &args.savepoint {
        savepoint::take(&client, spec.name(), folder).await?;
    }
    if args.replace && lives(&client, spec.name()).await? {
        let name = spec.name().to_owned();
        client.update_driver(spec, None).await.context("update the driver")?;
        output::note(&format!("driver {name} goes on with the new description"));
        return Ok(ExitCode::SUCCESS);
    }
    let answer = client.submit_driver(spec).await.context("submit the driver")?;
    output::print(args.client.output, &answer, || {
        let verb = if answer.created() { "submitted" } else { "had been submitted before" };
        format!("driver {} {verb}\n", answer.name())
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn lives(client: &Client, name: &str) -> anyhow::Result<bool> {
    let known = client.get_drivers(Some(name)).await.context("look for the driver")?;
    Ok(known.first().is_some_and(|driver| !drivers::has_ended(driver)))
}

/// Submits a checked job, whose paths must be absolute, to the masters at `host:port`.
///
/// # Errors
/// When no leading master answers, or another driver has the name.
pub async fn submit_job(masters: &[String], job: &Job) -> anyhow::Result<SubmitDriver> {
    let client = Client::new(masters.to_vec())?.patience(SUBMIT_PATIENCE);
    client.submit_driver(driver_spec(job)?).await.context("submit the driver")
}

pub(crate) fn read_job(path: &Path) -> anyhow::Result<Job> {
    let shown = path.display();
    let text = std::fs::read_to_string(path).with_context(|| format!("read {shown}"))?;
    let job = Job::from_toml_str(&text).with_context(|| format!("{shown} is not a job"))?;
    let path = std::path::absolute(path).with_context(|| format!("find the folder of {shown}"))?;
    let folder = path.parent().unwrap_or(&path);
    job.with_base(folder).with_context(|| format!("{shown} is not a job"))
}

fn command_spec(args: &SubmitArgs) -> anyhow::Result<DriverSpec> {
    Ok(DriverSpec {
        name: args.name.clone().or_else(|| Some(run::base_name(args.command.first()?).to_owned())),
        role: args.role.clone(),
        command: Some(run::command(&args.command, &args.env)?),
        resources: Resources::parse(RESOURCES).context("read the default resources")?.to_proto(),
        // Few programs renew one, and the others would be taken for hanging.
        lease_ms: Some(0),
        ..DriverSpec::default()
    })
}

impl SubmitArgs {
    /// Puts the flags over what the description says.
    fn adjust(&self, spec: &mut DriverSpec) -> anyhow::Result<()> {
        let milliseconds = |duration: Option<Duration>| {
            duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
        };
        if let Some(resources) = &self.resources {
            spec.resources = Resources::parse(resources).context("read --resources")?.to_proto();
        }
        spec.lease_ms = milliseconds(self.lease).or(spec.lease_ms);
        if !self.final_exit.is_empty() {
            spec.labels.push(final_exit::label(&self.final_exit));
        }
        let policy = self.policy.or(self.supervise.then_some(Policy::OnFailure)).map(|policy| match policy {
            Policy::Always => supervise::Policy::Always as i32,
            Policy::OnFailure => supervise::Policy::OnFailure as i32,
            Policy::Never => supervise::Policy::Never as i32,
        });
        let said = spec.supervise.take().unwrap_or_default();
        spec.supervise = Some(Supervise {
            policy: policy.or(said.policy),
            max_restarts: self.max_restarts.or(said.max_restarts),
            within_ms: milliseconds(self.within).or(said.within_ms),
            backoff_initial_ms: milliseconds(self.backoff).or(said.backoff_initial_ms),
            backoff_max_ms: milliseconds(self.backoff_max).or(said.backoff_max_ms),
            healthy_after_ms: said.healthy_after_ms,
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
        args.adjust(&mut spec).unwrap();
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
        assert!(crate::settings::parse(success).is_err(), "it is no failure");
    }
}
