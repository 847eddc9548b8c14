//! `tepui stream submit`: turns a stream file into a supervised driver. `tepui submit` and `tepui job run` use it too.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use tepui_proto::resources::Resources;
use tepui_proto::stream_status::{REGISTER_KEY, StreamStatus};
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::DriverSpec;
use tepui_streaming::Job;
use tepui_streaming::infer::{check_input, escape_controls};
use tepui_streaming::local::ensure_no_local_run;
use tepui_streaming::submit::{
    PreviousSettings, SubmitterDefaults, attach_files, attach_savepoint, attach_uploads, check_savepoint,
    check_storage, driver_spec, find_defaults, inherit_memory, inherit_savepoint, list_sharing_warnings,
    prepare_change, prepare_update,
};

use super::savepoint;
use crate::args::ClientArgs;
use crate::commands::work::submit::{SubmitFlags, send};
use crate::commands::work::workload_file::WorkloadFile;
use crate::files::{self, LocalFile};
use crate::fit;
use crate::output::print_status;

/// Flags of `tepui stream submit`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream submit job.toml
  tepui stream submit --check job.toml                    validate the file and a sample of its input
  tepui stream submit --replace job.toml                  update a running stream
  tepui stream submit --replace --savepoint old job.toml  update it, taking a savepoint first
  tepui stream submit copy.toml --from old                start a new stream from a savepoint
  tepui stream submit job.toml --file shops.csv           upload a lookup table that the agents lack")]
pub(super) struct StreamSubmitArgs {
    /// Stream file (TOML or JSON). Relative paths in it are resolved against the file's directory.
    job: PathBuf,
    #[command(flatten)]
    flags: SubmitFlags,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: &StreamSubmitArgs) -> anyhow::Result<ExitCode> {
    Box::pin(submit_file(&args.job, &args.flags, &args.client)).await
}

pub(crate) async fn submit_file(
    path: &Path,
    flags: &SubmitFlags,
    cluster: &ClientArgs,
) -> anyhow::Result<ExitCode> {
    let local_files = files::parse_all(&flags.file)?;
    let job = WorkloadFile::read(path)?.parse_stream()?;
    if flags.check {
        check(&job, flags, &local_files)?;
        return Ok(ExitCode::SUCCESS);
    }

    let spec = Box::pin(prepare(&job, flags, &local_files, cluster)).await?;
    let client = cluster.client()?;
    if let Some(dir) = &flags.savepoint {
        savepoint::take(&client, spec.name(), dir).await?;
    }

    let role = spec.role().to_owned();
    let code = send(&client, spec, flags.replace, cluster.output).await?;
    warn_if_executors_do_not_fit(&client, &job, &role).await;
    Ok(code)
}

/// `--check`, which contacts no cluster.
fn check(job: &Job, flags: &SubmitFlags, local_files: &[LocalFile]) -> anyhow::Result<()> {
    let local_run = ensure_no_local_run(job);
    let job = job.clone().with_identity(flags.user.as_deref(), &flags.secrets.secret)?;
    driver_spec(&job)?;
    if let Some(dir) = &flags.from {
        check_savepoint(&job, dir)?;
    }

    print_status(&check_input(&job)?.to_string());
    for warning in list_sharing_warnings(&job, local_files) {
        print_status(&format!("warning: {warning}"));
    }
    if let Err(error) = local_run {
        print_status(&format!("warning: {error}"));
    }
    print_status(&format!("{} is a valid job, {}", job.name, job.guarantee()));
    Ok(())
}

/// Checks a stream against its stored state, uploads its files and returns its driver. A running stream is unaffected.
pub(crate) async fn prepare(
    job: &Job,
    flags: &SubmitFlags,
    local_files: &[LocalFile],
    cluster: &ClientArgs,
) -> anyhow::Result<DriverSpec> {
    ensure_no_local_run(job)?;
    let job = job.clone().with_identity(flags.user.as_deref(), &flags.secrets.secret)?;
    let mut spec = driver_spec(&job)?;

    let client = cluster.client()?;
    if let Some(dir) = &flags.from
        && let Some(warning) = Box::pin(attach_savepoint(&client, &mut spec, &job, dir)).await?
    {
        print_status(&format!("warning: {warning}"));
    }
    warn_of_open_receiver(&job, cluster.config()?.is_tls());

    let defaults = find_defaults(&client).await?;
    Box::pin(complete(&client, &mut spec, defaults, flags, Some(local_files))).await?;
    Ok(spec)
}

/// The part of a submission that concerns the cluster. `local_files` is `None` on a master, which acts for another
/// host and must not open or resolve a path.
pub(crate) async fn complete(
    client: &Client,
    spec: &mut DriverSpec,
    defaults: SubmitterDefaults,
    flags: &SubmitFlags,
    local_files: Option<&[LocalFile]>,
) -> anyhow::Result<()> {
    let settings = if flags.reset_settings { PreviousSettings::Reset } else { PreviousSettings::Keep };
    for warning in Box::pin(prepare_update(client, spec, defaults, settings)).await? {
        print_status(&format!("warning: {}", escape_controls(&warning)));
    }
    flags.apply(spec)?;

    for note in Box::pin(prepare_change(client, spec)).await? {
        print_status(&format!("note: {}", escape_controls(&note)));
    }

    let messages = match local_files {
        Some(files) => Box::pin(attach_files(client, spec, files, !flags.clear_files)).await?,
        None => Box::pin(attach_uploads(client, spec, !flags.clear_files)).await?,
    };
    for message in messages {
        print_status(&message);
    }

    inherit_memory(client, spec).await?;

    for warning in Box::pin(check_storage(client, spec)).await? {
        print_status(&format!("warning: {warning}"));
    }
    warn_if_finished(client, spec.name()).await?;

    if flags.from.is_none()
        && let Some(dir) = inherit_savepoint(client, spec).await?
    {
        print_status(&format!("{} has no position yet and still starts from savepoint {dir}", spec.name()));
    }
    Ok(())
}

pub(crate) fn warn_of_likely_mistakes(job: &Job) {
    for warning in job.expression_warnings().into_iter().chain(job.sink.warnings()) {
        print_status(&format!("warning: {warning}"));
    }
}

pub(crate) fn warn_of_open_receiver(job: &Job, is_cluster_secure: bool) {
    if let Some(receiver) = job.source.receiver()
        && let Some(warning) = receiver.access_warning()
        && is_cluster_secure
    {
        print_status(&format!("warning: {warning}"));
    }
}

async fn warn_if_finished(client: &Client, name: &str) -> anyhow::Result<()> {
    let register = client.state_get(name, REGISTER_KEY).await.context("look up the job's position")?;
    if serde_json::from_slice::<StreamStatus>(register.value()).is_ok_and(|status| status.finished) {
        print_status(&format!(
            "warning: {name} has finished and reads no more input; to run it again, give it another `name` and its \
             own directories"
        ));
    }
    Ok(())
}

pub(crate) async fn warn_if_executors_do_not_fit(client: &Client, job: &Job, role: &str) {
    if let Ok(executor) =
        Resources::parse(&format!("cpus:{};mem:{}", job.executors.cpus, job.executors.mem_mib))
    {
        fit::warn_if_unplaceable(client, "an executor", &executor, role, &[]).await;
    }
}
