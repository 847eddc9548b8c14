//! From a checked job to what the masters supervise, and back.

use std::path::Path;

use anyhow::Context;
use tepui_proto::final_exit;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{DriverSpec, Supervise, supervise};

use crate::driver::{EXIT_DATA, scalars};
use crate::environment;
use crate::job::{Job, JobError, edit};
use crate::program::ship;
use crate::register::REGISTER_KEY;
use crate::savepoint::Savepoint;

/// What a driver takes: it computes little, and holds the open windows.
const DRIVER_CPUS: f64 = 0.5;
const DRIVER_MEM_MIB: u64 = 128;
const LEASE_MS: u64 = 10_000;
const BACKOFF_INITIAL_MS: u64 = 200;
const BACKOFF_MAX_MS: u64 = 10_000;
/// More than there can be within the masters' window, with these waits between them: what may pass is waited for, however long it
/// takes, and what does not pass has an exit code of its own.
const MAX_RESTARTS: u32 = 100;

/// Describes the driver of `job` for `SUBMIT_DRIVER`. The same job always gives the same specification, so that submitting it
/// again changes nothing.
///
/// # Errors
/// If a folder's path is relative: see [`Job::with_base`]; or if the job calls functions that this program does not have.
pub fn driver_spec(job: &Job) -> Result<DriverSpec, JobError> {
    if let Some((key, path)) = job.relative_path() {
        let path = path.display();
        let message = format!("has to be absolute, because driver and executors run elsewhere ({path})");
        return Err(JobError::one(key, message));
    }
    job.fits(&job.program)?;
    let command = environment::command("stream-driver", [(environment::JOB, environment::encode(job))]);
    Ok(DriverSpec {
        name: Some(job.name.clone()),
        role: Some(job.role.clone()),
        command: Some(ship(job, command)),
        resources: scalars(DRIVER_CPUS, DRIVER_MEM_MIB),
        supervise: Some(Supervise {
            policy: Some(supervise::Policy::OnFailure as i32),
            max_restarts: Some(MAX_RESTARTS),
            backoff_initial_ms: Some(BACKOFF_INITIAL_MS),
            backoff_max_ms: Some(BACKOFF_MAX_MS),
            ..Supervise::default()
        }),
        lease_ms: Some(LEASE_MS),
        // What somebody has to mend.
        labels: vec![final_exit::label(&[EXIT_DATA])],
        ..DriverSpec::default()
    })
}

/// Lets `job`, whose driver `spec` describes, begin from the savepoint in `folder`, which every agent has to see. Without effect once it has
/// begun.
///
/// # Errors
/// If there is no savepoint, or none for this job.
pub fn begin_from(spec: &mut DriverSpec, job: &Job, folder: &Path) -> anyhow::Result<()> {
    let folder = std::path::absolute(folder).context("find the savepoint")?;
    let savepoint = Savepoint::open(&folder).context("open the savepoint")?;
    savepoint.check(job).with_context(|| format!("{} cannot begin from {}", job.name, folder.display()))?;
    let command = spec.command.get_or_insert_default();
    environment::set(command, environment::SAVEPOINT, folder.display().to_string());
    Ok(())
}

/// Sees to it that a job can still begin from a savepoint. Its driver would refuse as well, but nobody reads its log at once.
///
/// # Errors
/// If it has a position, or no leading master answers.
pub async fn has_no_position(client: &Client, name: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        !has_position(client, name).await?,
        "{name} has a position already, and can only go on from there, as it does without --from; to begin from a savepoint, give the job \
         another `name`, and folders of its own"
    );
    Ok(())
}

/// Lets a job that has not begun yet begin where its last description said, and returns that savepoint. Otherwise one that is mended before it
/// could begin would read all its input from the start, and double what is behind the savepoint.
///
/// # Errors
/// If no leading master answers.
pub async fn begin_as_before(client: &Client, spec: &mut DriverSpec) -> anyhow::Result<Option<String>> {
    let name = spec.name().to_owned();
    let drivers = client.get_drivers(Some(&name)).await.context("look for the driver")?;
    let before = drivers.first().and_then(|driver| driver.spec.as_ref()?.command.as_ref());
    let Some(folder) = before.and_then(|command| environment::get(command, environment::SAVEPOINT)) else {
        return Ok(None);
    };
    if has_position(client, &name).await? {
        return Ok(None);
    }
    environment::set(spec.command.get_or_insert_default(), environment::SAVEPOINT, folder.to_owned());
    Ok(Some(folder.to_owned()))
}

/// Sees to it that the job which `spec` describes can go on from its position, if it has one. Its driver would refuse as well, but only
/// after it has taken the place of one that works.
///
/// # Errors
/// If its state would mean something else, or no leading master answers.
pub async fn can_go_on(client: &Client, spec: &DriverSpec) -> anyhow::Result<()> {
    let Some(job) = job_of(spec)? else { return Ok(()) };
    let name = &job.name;
    let position = client.state_get(name, REGISTER_KEY).await.context("look for the job's position")?;
    let register: serde_json::Value = serde_json::from_slice(position.value()).unwrap_or_default();
    let Some(hash) = register["topology_hash"].as_str().filter(|hash| !job.continues(hash)) else {
        return Ok(());
    };
    let drivers = client.get_drivers(Some(name)).await.context("look for the driver")?;
    let before = drivers.first().and_then(|driver| job_of(driver.spec.as_ref()?).ok()?);
    let keys = before
        .filter(|before| before.continues(hash))
        .map(|before| format!(" in `{}`", before.differences(&job).join("`, `")));
    anyhow::bail!(
        "{name} is left as it is: its state comes from a description that differs{}; to begin afresh, give the job another `name`, and folders of its own",
        keys.unwrap_or_default()
    )
}

async fn has_position(client: &Client, name: &str) -> anyhow::Result<bool> {
    let position = client.state_get(name, REGISTER_KEY).await.context("look for the job's position")?;
    Ok(position.version() > 0)
}

/// Makes `spec` that of a driver which brings the committed output to its target, runs no batch, and has finished then.
pub fn rest(spec: &mut DriverSpec) {
    environment::set(spec.command.get_or_insert_default(), environment::RESTS, "true".to_owned());
    // Whatever was wanted of the job: this one is not launched again once it has done its work.
    spec.supervise.get_or_insert_default().policy = Some(supervise::Policy::OnFailure as i32);
}

/// Makes `spec` that of a driver which keeps so many executors, and changes nothing else. Returns how many there were before.
///
/// # Errors
/// If it runs no streaming job, or only publishes what is left of one, or the job cannot have this number.
pub fn scale(spec: &mut DriverSpec, executors: u32) -> anyhow::Result<u32> {
    let job = job_of(spec)?.context("it runs no streaming job")?;
    let command = spec.command.get_or_insert_default();
    anyhow::ensure!(environment::get(command, environment::RESTS).is_none(), "the job is being stopped");
    let text = edit(job.as_toml(), &[("executors.count", toml::Value::Integer(executors.into()))])?;
    // The functions that it calls are not needed to check that.
    environment::set(command, environment::JOB, environment::encode(&Job::from_toml_str(&text)?));
    Ok(job.executors.count)
}

/// Returns the job that such a driver runs; `None` if it is another program.
///
/// # Errors
/// If this version does not understand the job.
pub fn job_of(spec: &DriverSpec) -> anyhow::Result<Option<Job>> {
    let text = spec.command.as_ref().and_then(|command| environment::get(command, environment::JOB));
    text.map(environment::decode).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::Input;

    #[test]
    fn only_absolute_paths_are_submitted() {
        let text = "name = 'a'\n[source]\nkind = 'files'\npath = 'in'\ncolumns = [{ name = 'x' }]\n\
                    [sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = 'state'\n";
        let job = Job::from_toml_str(text).unwrap();
        assert!(driver_spec(&job).unwrap_err().to_string().starts_with("source.path: "));
        let job = job.with_base(Path::new("/base")).unwrap();
        assert!(matches!(&job.source.input, Input::Files(folder) if folder.path == Path::new("/base/in")));
        assert_eq!(job.sink.path, Path::new("/out"));
        let spec = driver_spec(&job).unwrap();
        assert_eq!((spec.name.as_deref(), spec.resources.len()), (Some("a"), 2));
        assert_eq!(driver_spec(&job).unwrap(), spec);
        assert_eq!(job_of(&spec).unwrap().unwrap().as_toml(), job.as_toml());
        assert!(job_of(&DriverSpec::default()).unwrap().is_none());
    }

    #[test]
    fn another_number_of_executors_changes_nothing_else() {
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
        rest(&mut spec);
        assert!(scale(&mut spec, 3).unwrap_err().to_string().contains("being stopped"));
        assert!(scale(&mut DriverSpec::default(), 3).is_err());
    }

    #[test]
    fn a_driver_that_rests_is_launched_again_only_if_it_fails() {
        let always = Supervise { policy: Some(supervise::Policy::Always as i32), ..Supervise::default() };
        let mut spec = DriverSpec { supervise: Some(always), ..DriverSpec::default() };
        rest(&mut spec);
        assert_eq!(spec.supervise.unwrap().policy(), supervise::Policy::OnFailure);
        assert_eq!(environment::get(&spec.command.unwrap(), environment::RESTS), Some("true"));
    }

    #[test]
    fn trouble_that_may_pass_never_uses_up_the_restarts() {
        let text = "name = 'a'\n[source]\nkind = 'generator'\n[sink]\nkind = 'files'\npath = '/out'\n\
                    [checkpoint]\npath = '/state'\n";
        let supervise = driver_spec(&Job::from_toml_str(text).unwrap()).unwrap().supervise.unwrap();
        // As while a folder is away: each run ends at once.
        let (mut passed_ms, mut wait_ms) = (0, supervise.backoff_initial_ms());
        for _ in 0..supervise.max_restarts() {
            passed_ms += wait_ms;
            wait_ms = (2 * wait_ms).min(supervise.backoff_max_ms());
        }
        let window_ms = 60_000;
        assert!(passed_ms > 2 * window_ms, "{passed_ms}");
    }
}
