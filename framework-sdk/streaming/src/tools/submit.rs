//! Job submission: converts between a validated job and the driver specification that the masters supervise, and runs
//! the pre-submit checks.

mod chain;
mod change;
mod conflict;
mod defaults;
mod files;
mod overlap;
mod python;
mod sizing;
mod storage;
mod update;

use std::path::Path;

use anyhow::Context;
use tepui_proto::final_exit;
use tepui_proto::stream_status::ONCE_CAUGHT_UP;
use tepui_proto::stream_stop;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{DriverSpec, Supervise, supervise};

pub use self::chain::{check_chain, list_outgrown_senders};
pub use self::change::{ensure_resumable, prepare_change};
pub use self::conflict::SubmitConflict;
pub use self::defaults::{SubmitterDefaults, apply_defaults, fetch_defaults, find_defaults, set_defaults};
pub use self::files::{FileNotice, attach_artifacts, attach_files, attach_uploads, list_uploaded_files};
pub(crate) use self::files::{find_previous, upload_program};
pub(crate) use self::python::list_changed_code;
pub use self::python::list_python_files;
use self::sizing::{DRIVER_CPUS, DRIVER_MEM_MIB};
pub use self::storage::{attach_savepoint, check_savepoint, check_storage, list_sharing_warnings};
pub use self::update::{PreviousSettings, list_identity_changes, prepare_update};
use crate::language::job::{Job, JobError, Problem};
use crate::runtime::driver::{EXIT_DATA, memory, scalars};
use crate::runtime::environment;
use crate::runtime::program::attach_program;
use crate::runtime::savepoint::Savepoint;
use crate::storage::conditions::Dismissal;
use crate::storage::register::{REGISTER_KEY, RegisterSummary};

const LEASE_MS: u64 = 10_000;
const BACKOFF_INITIAL_MS: u64 = 200;
const BACKOFF_MAX_MS: u64 = 10_000;
/// More restarts than this backoff allows within the masters' window, so transient failures are retried forever.
/// Permanent failures have their own exit code.
const MAX_RESTARTS: u32 = 100;

/// Returns the driver specification of `job` for `SUBMIT_DRIVER`. It is deterministic, so resubmitting a job is
/// idempotent.
///
/// # Errors
/// If a path is relative (see [`Job::with_base`]), or the job is too large or calls functions that this program lacks.
pub fn driver_spec(job: &Job) -> Result<DriverSpec, JobError> {
    if let Some(problem) = list_relative_paths(job).into_iter().next() {
        return Err(JobError { problems: vec![problem] });
    }
    job.validate_functions()?;

    let encoded = environment::encode(job);
    if encoded.len() > environment::MAX_JOB_BYTES {
        let message = format!(
            "the job has {} bytes in compressed form, and a cluster takes at most {}; move long lists of values to a \
             lookup table, or split the job",
            encoded.len(),
            environment::MAX_JOB_BYTES
        );
        return Err(JobError { problems: vec![Problem { key: String::new(), message }] });
    }

    let mut command = environment::command("stream-driver", [(environment::JOB, encoded)]);
    if job.find_executor_range().is_some() {
        environment::set(&mut command, environment::ELASTIC, "1".to_owned());
    }
    if job.source.until.is_some() {
        environment::set(&mut command, environment::PUBLISH_ONLY, ONCE_CAUGHT_UP.to_owned());
    }
    if let Some(schedule) = &job.schedule {
        environment::set(&mut command, environment::SCHEDULE_JOB, schedule.job.clone());
    }

    let mut spec = DriverSpec {
        name: Some(job.name.clone()),
        role: Some(job.role.clone()),
        command: Some(attach_program(job, command)),
        supervise: Some(Supervise {
            policy: Some(supervise::Policy::OnFailure as i32),
            max_restarts: Some(MAX_RESTARTS),
            backoff_initial_ms: Some(BACKOFF_INITIAL_MS),
            backoff_max_ms: Some(BACKOFF_MAX_MS),
            ..Supervise::default()
        }),
        lease_ms: Some(LEASE_MS),
        // Marks the exit code that a relaunch cannot fix.
        labels: vec![final_exit::label(&[EXIT_DATA])],
        ..DriverSpec::default()
    };
    sizing::set_defaults(&mut spec, job);
    Ok(spec)
}

/// Returns a problem for each relative path of `job`.
pub fn list_relative_paths(job: &Job) -> Vec<Problem> {
    let reject = |(key, path): (String, &Path)| {
        let path = path.display();
        let message =
            format!("must be absolute, because the driver and executors run on other hosts ({path})");
        Problem { key, message }
    };
    job.paths().filter(|(_, path)| path.is_relative()).map(reject).collect()
}

/// Configures `spec`, the driver of `job`, to start from the savepoint in `dir`, which every agent must be able to
/// read. Has no effect once the job has started.
///
/// # Errors
/// If `dir` holds no savepoint, or one that is incompatible with the job.
pub fn begin_from(spec: &mut DriverSpec, job: &Job, dir: &Path) -> anyhow::Result<()> {
    let dir = std::path::absolute(dir).context("resolve the savepoint path")?;
    let savepoint = Savepoint::open(&dir).context("open the savepoint")?;
    savepoint.check(job).with_context(|| format!("{} cannot start from {}", job.name, dir.display()))?;
    let command = spec.command.get_or_insert_default();
    environment::set(command, environment::SAVEPOINT, dir.display().to_string());
    Ok(())
}

/// Checks that a job has not started, so that it can start from a savepoint. Its driver checks this too, but reports it
/// only in its log.
///
/// # Errors
/// If the job has a position, or no leading master responds.
pub async fn ensure_not_started(client: &Client, name: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        !has_position(client, name).await?,
        "{name} has a position already and can only resume from it; omit --from to resume. Unless its source \
         is `http` or `tcp`, a job with another `name` and its own directories can start from the savepoint"
    );
    Ok(())
}

/// Carries over the savepoint of the previous submission to a job that has not started yet, and returns it. Otherwise a
/// job that is fixed before it starts would read its input from the beginning and duplicate the output up to the
/// savepoint.
///
/// # Errors
/// If no leading master responds.
pub async fn inherit_savepoint(client: &Client, spec: &mut DriverSpec) -> anyhow::Result<Option<String>> {
    let name = spec.name().to_owned();
    let drivers = client.get_drivers(Some(&name)).await.context("look up the driver")?;
    let before = drivers.first().and_then(|driver| driver.spec.as_ref()?.command.as_ref());
    if let Some(request) = before.and_then(|command| environment::get(command, environment::REALIGNMENT)) {
        inherit_realignment(client, spec, request).await?;
    }
    if let Some(request) = before.and_then(|command| environment::get(command, environment::WATERMARK_RESET))
    {
        super::watermark::inherit_reset(client, spec, request).await?;
    }

    // It applies only once, but an unchanged job would differ without it.
    if let Some(request) = before.and_then(|command| environment::get(command, environment::DISMISSAL)) {
        environment::set(spec.command.get_or_insert_default(), environment::DISMISSAL, request.to_owned());
    }

    let Some(dir) = before.and_then(|command| environment::get(command, environment::SAVEPOINT)) else {
        return Ok(None);
    };
    if has_position(client, &name).await? {
        return Ok(None);
    }

    environment::set(spec.command.get_or_insert_default(), environment::SAVEPOINT, dir.to_owned());
    for variable in [environment::SAVEPOINT_UPLOAD, environment::REPEATED_OUTPUT] {
        if let Some(value) = before.and_then(|command| environment::get(command, variable)) {
            environment::set(spec.command.get_or_insert_default(), variable, value.to_owned());
        }
    }
    Ok(Some(dir.to_owned()))
}

/// Lowers the default resources of `spec` to those of release 0.1.0 if the job was submitted with them, so that
/// submitting it again stays idempotent. Call it before [`inherit_memory`], unless the user has chosen the resources.
///
/// # Errors
/// If no leading master responds.
pub async fn inherit_default_resources(client: &Client, spec: &mut DriverSpec) -> anyhow::Result<()> {
    let mut drivers = client.get_drivers(Some(spec.name())).await.context("look up the driver")?;
    let previous = drivers.pop().and_then(|driver| driver.spec);
    if previous.is_some_and(|previous| {
        memory::initial_mem_mib(&previous) == DRIVER_MEM_MIB && !is_elastic(&previous)
    }) {
        sizing::make_fixed(spec);
        spec.resources = scalars(DRIVER_CPUS, DRIVER_MEM_MIB);
    }
    Ok(())
}

/// Carries over the memory that the job's driver has grown to, unless `spec` asks for another amount than the previous
/// submission did. Submitting an unchanged job thus stays idempotent.
///
/// # Errors
/// If no leading master responds.
pub async fn inherit_memory(client: &Client, spec: &mut DriverSpec) -> anyhow::Result<()> {
    let Some(job) = job_of(spec)? else { return Ok(()) };
    let mut drivers = client.get_drivers(Some(&job.name)).await.context("look up the driver")?;
    if let Some(previous) = drivers.pop().and_then(|driver| driver.spec) {
        memory::inherit(spec, &previous, job.driver_max_mem_mib);
    }
    Ok(())
}

/// Keeps a request that a driver has accepted. It has no further effect, but an unchanged job would differ without it.
async fn inherit_realignment(client: &Client, spec: &mut DriverSpec, request: &str) -> anyhow::Result<()> {
    let stored = client.state_get(spec.name(), REGISTER_KEY).await.context("look up the job's position")?;
    let accepted = RegisterSummary::parse(stored.value()).and_then(|register| register.realignment);
    if let Some(generation) = accepted.filter(|generation| generation.to_string() == request) {
        request_realignment(spec, generation);
    }
    Ok(())
}

async fn has_position(client: &Client, name: &str) -> anyhow::Result<bool> {
    let position = client.state_get(name, REGISTER_KEY).await.context("look up the job's position")?;
    Ok(position.version() > 0)
}

/// Makes the next driver remove the job's problem of this `kind`, once. `generation` is that of the current driver.
pub fn request_dismissal(spec: &mut DriverSpec, kind: &str, generation: u64) {
    let request = serde_json::json!(Dismissal { kind: kind.to_owned(), generation });
    environment::set(spec.command.get_or_insert_default(), environment::DISMISSAL, request.to_string());
}

/// Switches `spec` to publish-only mode: the driver publishes committed output, runs no batch, and finishes.
pub fn publish_only(spec: &mut DriverSpec) {
    stream_stop::stop(spec);
}

/// Makes the next driver realign the job's sink with its position, once. `generation` is that of the failed driver.
pub fn request_realignment(spec: &mut DriverSpec, generation: u64) {
    environment::set(spec.command.get_or_insert_default(), environment::REALIGNMENT, generation.to_string());
}

/// Returns whether [`publish_only`] was applied to `spec`.
pub fn is_publish_only(spec: &DriverSpec) -> bool {
    stream_stop::is_stopped(spec)
}

/// Returns whether the driver finishes once its job has caught up, and has not been stopped.
pub fn runs_until_caught_up(spec: &DriverSpec) -> bool {
    find_variable(spec, environment::PUBLISH_ONLY) == Some(ONCE_CAUGHT_UP)
}

/// Returns the name of the batch job that starts the runs of a stream with a `schedule`.
pub fn find_schedule_job(spec: &DriverSpec) -> Option<&str> {
    find_variable(spec, environment::SCHEDULE_JOB)
}

fn find_variable<'a>(spec: &'a DriverSpec, name: &str) -> Option<&'a str> {
    environment::get(spec.command.as_ref()?, name)
}

/// Sets the executor count in `spec`, changing nothing else, and returns the previous count. That is
/// [`Executors::count`](crate::job::Executors::count) if the executors have followed the load.
///
/// # Errors
/// If the driver runs no streaming job or is in publish-only mode, or the count is invalid for the job.
pub fn scale(spec: &mut DriverSpec, executors: u32) -> anyhow::Result<u32> {
    let job = job_of(spec)?.context("the driver does not run a streaming job")?;
    anyhow::ensure!(!is_publish_only(spec), "the job is being stopped");

    let command = spec.command.get_or_insert_default();
    environment::set(command, environment::JOB, environment::encode(&job.with_executor_count(executors)?));
    Ok(job.executors.count)
}

/// Returns whether the number of a stream's executors follows its load.
pub fn is_elastic(spec: &DriverSpec) -> bool {
    let has_range = || job_of(spec).ok().flatten().is_some_and(|job| job.find_executor_range().is_some());
    environment::has_elastic_mark(spec) && has_range()
}

/// Returns whether a driver runs a streaming job, without parsing that.
pub fn is_stream(spec: &DriverSpec) -> bool {
    spec.command.as_ref().is_some_and(|command| environment::get(command, environment::JOB).is_some())
}

/// Returns the job that a driver runs, or `None` if it is not a streaming driver.
///
/// # Errors
/// If this version cannot parse the job.
pub fn job_of(spec: &DriverSpec) -> anyhow::Result<Option<Job>> {
    let text = spec.command.as_ref().and_then(|command| environment::get(command, environment::JOB));
    text.map(environment::decode).transpose()
}

/// Returns the job file of a streaming driver, without parsing it.
pub fn job_text_of(spec: &DriverSpec) -> Option<String> {
    let encoded = environment::get(spec.command.as_ref()?, environment::JOB)?;
    environment::decode_text(encoded).ok()
}

// Names from release 0.1.0.
#[deprecated(note = "renamed to `ensure_not_started`")]
pub use ensure_not_started as has_no_position;
#[deprecated(note = "renamed to `ensure_resumable`")]
pub use ensure_resumable as can_go_on;
#[deprecated(note = "renamed to `inherit_savepoint`")]
pub use inherit_savepoint as begin_as_before;
#[deprecated(note = "renamed to `publish_only`")]
pub use publish_only as rest;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_paths_are_submitted() {
        let text = "name = 'a'\n[source]\nkind = 'files'\npath = 'in'\ncolumns = [{ name = 'x' }]\n\
                    [sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = 'state'\n";
        let job = Job::from_toml_str(text).unwrap();
        assert!(driver_spec(&job).unwrap_err().to_string().starts_with("source.path: "));
        let job = job.with_base(Path::new("/base")).unwrap();
        assert!(job.source.directory().is_some_and(|dir| dir.path == Path::new("/base/in")));
        assert_eq!(job.sink.path, Path::new("/out"));
        let spec = driver_spec(&job).unwrap();
        assert_eq!((spec.name.as_deref(), spec.resources.len()), (Some("a"), 2));
        assert_eq!(driver_spec(&job).unwrap(), spec);
        assert_eq!(job_of(&spec).unwrap().unwrap().as_toml(), job.as_toml());
        assert!(job_of(&DriverSpec::default()).unwrap().is_none());
    }

    #[test]
    fn scaling_changes_only_the_executor_count() {
        let text = "name = 'a'\nbinary = 'http://h/words'\n[[operators]]\ncall = 'words'\ncolumns = { word = 'text' }\n\
                    [source]\nkind = 'generator'\n[sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = '/state'\n";
        let job = Job::from_toml_str(text).unwrap();
        let command = environment::command("stream-driver", [(environment::JOB, environment::encode(&job))]);
        let mut spec = DriverSpec { command: Some(command), lease_ms: Some(7), ..DriverSpec::default() };
        for (wanted, before) in [(5, 2), (5, 5), (1, 5)] {
            assert_eq!(scale(&mut spec, wanted).unwrap(), before);
            let scaled = job_of(&spec).unwrap().unwrap();
            assert_eq!((scaled.executors.count, scaled.work_hash()), (wanted, job.work_hash()));
            assert_eq!((scaled.topology_hash(), spec.lease_ms), (job.topology_hash(), Some(7)));
        }
        let before = spec.clone();
        assert!(scale(&mut spec, 0).unwrap_err().to_string().starts_with("executors.count: "));
        assert_eq!(spec, before);
        publish_only(&mut spec);
        assert!(scale(&mut spec, 3).unwrap_err().to_string().contains("being stopped"));
        assert!(scale(&mut DriverSpec::default(), 3).is_err());
    }

    #[test]
    fn a_publish_only_driver_is_relaunched_only_on_failure() {
        let always = Supervise { policy: Some(supervise::Policy::Always as i32), ..Supervise::default() };
        let mut spec = DriverSpec { supervise: Some(always), ..DriverSpec::default() };
        publish_only(&mut spec);
        assert_eq!(spec.supervise.unwrap().policy(), supervise::Policy::OnFailure);
        assert_eq!(environment::get(&spec.command.unwrap(), environment::PUBLISH_ONLY), Some("stopped"));
    }

    #[test]
    fn transient_failures_never_exhaust_the_restarts() {
        let text = "name = 'a'\n[source]\nkind = 'generator'\n[sink]\nkind = 'files'\npath = '/out'\n\
                    [checkpoint]\npath = '/state'\n";
        let supervise = driver_spec(&Job::from_toml_str(text).unwrap()).unwrap().supervise.unwrap();
        // As while a directory is unavailable: every run exits immediately.
        let (mut elapsed_ms, mut wait_ms) = (0, supervise.backoff_initial_ms());
        for _ in 0..supervise.max_restarts() {
            elapsed_ms += wait_ms;
            wait_ms = (2 * wait_ms).min(supervise.backoff_max_ms());
        }
        let window_ms = 60_000;
        assert!(elapsed_ms > 2 * window_ms, "{elapsed_ms}");
    }
}
