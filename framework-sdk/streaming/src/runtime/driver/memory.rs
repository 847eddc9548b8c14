//! Driver memory growth: a driver asks the masters to relaunch it with more memory, up to `driver.max_mem` and to what
//! an agent can offer.
//!
//! It asks ahead of its limit (`growth.rs`), once an offer has shown room (`room.rs`). If its state was faster than
//! that, its successor asks for twice as much.
//!
//! The driver decides this, not the masters, so that their supervisor and its stored state stay generic.

mod growth;
mod room;

use std::time::Duration;

use tepui_proto::outcome::{Cause, TaskOutcome};
use tepui_proto::resources::Resources;
use tepui_proto::{MediaType, driver_limits, wire};
use tepui_sdk::environment::DriverEnvironment;
use tepui_sdk::leader_call::Repeat;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{Call, Driver, DriverSpec, Response, call};
use tepui_sdk::transport::{DRIVER_TOKEN, Request};
use tepui_sdk::v1;
use tokio::time::Instant;
use tracing::info;

pub(super) use self::growth::{clear_problems, follow_usage};
pub(super) use self::room::RoomSearch;
use super::EXIT_DATA;
use crate::language::job::Job;
use crate::runtime::environment;

/// Label of a driver whose memory has been raised. Its value is the submitted memory in MiB.
const SUBMITTED_MEM_LABEL: &str = "tepui.submitted_mem";
/// Shorter than the lease, which is not yet being renewed.
const MASTERS_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of earlier generations whose crash keeps slots out of the driver. Growth after a crash takes two.
const SUSPECT_GENERATIONS: usize = 4;

/// What a starting driver does about its memory.
pub(super) enum MemoryDecision {
    /// Run, and show this note in the job's status.
    Run(Option<String>),
    /// Exit: the masters launch the next generation with more memory.
    Relaunch,
    /// Stop the job with this error.
    Fail(String),
}

/// Raises the memory of this driver's job if the previous generation ran out of it.
pub(super) async fn adjust(
    job: &Job,
    masters: &Masters<'_>,
    driver: &Driver,
) -> anyhow::Result<MemoryDecision> {
    let spec = driver.spec.clone().unwrap_or_default();
    let mem = mem_mib(&spec.resources);

    let has_run_out = driver.generation() == masters.environment.generation
        && exceeded_limit_mib(driver).is_some_and(|limit| limit >= mem);
    if !has_run_out {
        let note =
            |submitted| format!("the driver has outgrown its first {submitted} MiB and now has {mem} MiB");
        return Ok(MemoryDecision::Run(submitted_mem_mib(&spec).map(note)));
    }

    // A host that runs short kills a burstable driver for exceeding its reservation, which may be far below its limit.
    let used = exceeded_limit_mib(driver).unwrap_or(mem).min(limit_mib(&spec));
    let ceiling = Ceiling::find(job, &masters.read_agents_mib().await?);
    match ceiling.double(used) {
        Ok(raised) => masters.resize(&spec, raised).await?,
        // The job may fit without the slot that the previous generation ran.
        Err(_) if job.count_standing_executors() == 0 && count_recent_crashes(driver) == 1 => {
            return Ok(MemoryDecision::Run(None));
        }
        Err(exhausted) => return Ok(MemoryDecision::Fail(exhausted.to_string())),
    }
    Ok(MemoryDecision::Relaunch)
}

/// Returns how many recent generations have run out of memory or crashed, as a slot could make it.
pub(super) fn count_recent_crashes(driver: &Driver) -> usize {
    use nix::sys::signal::Signal::{SIGABRT, SIGSEGV};

    let is_crash = |outcome: &TaskOutcome| {
        outcome.cause() == Cause::MemoryLimit
            || [SIGABRT, SIGSEGV].iter().any(|signal| outcome.signal == Some(*signal as u32))
    };
    driver
        .attempts
        .iter()
        .rev()
        .skip(1)
        .take(SUSPECT_GENERATIONS)
        .map(TaskOutcome::of_attempt)
        .filter(is_crash)
        .count()
}

/// Operator calls that are authenticated by the driver's token.
pub(super) struct Masters<'a> {
    client: Client,
    environment: &'a DriverEnvironment,
}

impl<'a> Masters<'a> {
    pub(super) fn new(environment: &'a DriverEnvironment) -> anyhow::Result<Self> {
        Ok(Self { client: Client::new(environment.masters.clone())?, environment })
    }

    async fn call(&self, kind: call::Type, call: Call) -> anyhow::Result<Response> {
        let call = Call { r#type: Some(kind.into()), ..call };
        let token = &self.environment.token;
        Ok(self.client.tepui_with(&call, Some(token), Instant::now() + MASTERS_TIMEOUT).await?)
    }

    pub(super) async fn read_driver(&self) -> anyhow::Result<Driver> {
        let get_drivers = Some(call::GetDrivers { name: Some(self.environment.name.clone()) });
        let response = self.call(call::Type::GetDrivers, Call { get_drivers, ..Call::default() }).await?;
        Ok(response.get_drivers.unwrap_or_default().drivers.pop().unwrap_or_default())
    }

    /// Relaunches the driver, whose specification was `spec`, with `to_mib` of memory.
    async fn resize(&self, spec: &DriverSpec, to_mib: u64) -> anyhow::Result<()> {
        // Updates are unconditional, so check once more that no operator has changed the job.
        if self.read_driver().await?.spec.as_ref() != Some(spec) {
            return Ok(());
        }

        info!(from_mib = mem_mib(&spec.resources), to_mib, "relaunching the driver with more memory");
        let mut spec = spec.clone();
        raise(&mut spec, to_mib);
        let update_driver = Some(call::UpdateDriver { spec: Some(spec), grace_ms: None });
        self.call(call::Type::UpdateDriver, Call { update_driver, ..Call::default() }).await.map(drop)
    }

    async fn read_agents_mib(&self) -> anyhow::Result<Vec<u64>> {
        let request = Request::post("/api/v1", MediaType::Json, r#"{"type":"GET_AGENTS"}"#.into())
            .header(DRIVER_TOKEN, &self.environment.token);
        let response =
            self.client.caller().call(&request, Repeat::Idempotent, Instant::now() + MASTERS_TIMEOUT).await?;
        let response: v1::master::Response = wire::decode(MediaType::Json, &response.body)?;

        let agents = response.get_agents.unwrap_or_default().agents;
        anyhow::ensure!(!agents.is_empty(), "no agent has reregistered with the leader yet");
        Ok(agents.iter().map(|agent| mem_mib(&agent.total_resources)).collect())
    }
}

/// Gives `spec` the memory that `previous` has grown to, if both were submitted with the same.
pub(crate) fn inherit(spec: &mut DriverSpec, previous: &DriverSpec, max_mem_mib: u64) {
    let submitted = mem_mib(&spec.resources);
    let grown = mem_mib(&previous.resources).min(max_mem_mib);

    // The default memory of a driver changes with `executors.count`, but its state does not.
    let has_other_default = environment::has_elastic_mark(spec) != environment::has_elastic_mark(previous);
    let is_comparable =
        submitted_mem_mib(previous).is_some_and(|earlier| earlier == submitted || has_other_default);
    if is_comparable && grown > submitted {
        raise(spec, grown);
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the driver ran out of memory with {mem_mib} MiB, {limit}. It holds every open window and key: {remedy}, \
     or keep fewer open (for finite input in time order, set `source.event_time.watermark_delay = \"0s\"`). \
     State beyond one host needs Spark or Flink"
)]
struct MemoryExhausted {
    mem_mib: u64,
    limit: &'static str,
    remedy: &'static str,
}

/// The most memory that a driver can get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ceiling {
    MaxMem(u64),
    LargestAgent(u64),
}

impl Ceiling {
    /// Finds the ceiling, given the memory of each agent.
    fn find(job: &Job, agents_mib: &[u64]) -> Self {
        // The job's executors may all be on the largest agent, and a driver that needed all of that would rarely fit.
        let executors_mib = u64::from(job.executors.count) * job.executors.mem_mib;
        let available = agents_mib.iter().max().map_or(0, |mib| mib - executors_mib.min(mib / 2));

        if job.driver_max_mem_mib <= available {
            Self::MaxMem(job.driver_max_mem_mib)
        } else {
            Self::LargestAgent(available)
        }
    }

    fn mib(self) -> u64 {
        match self {
            Self::MaxMem(mib) | Self::LargestAgent(mib) => mib,
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::MaxMem(_) => "raise `driver.max_mem`",
            Self::LargestAgent(_) => "add a larger agent",
        }
    }

    /// Returns the memory to try after `mem_mib` was too little.
    fn double(self, mem_mib: u64) -> Result<u64, MemoryExhausted> {
        if mem_mib < self.mib() {
            return Ok((mem_mib * 2).min(self.mib()));
        }

        let limit = match self {
            Self::MaxMem(_) => "which is its limit",
            Self::LargestAgent(_) => "and no agent has room for more",
        };
        Err(MemoryExhausted { mem_mib, limit, remedy: self.remedy() })
    }
}

/// Returns the memory limit that the previous launch exceeded, if it did.
fn exceeded_limit_mib(driver: &Driver) -> Option<u64> {
    let mut earlier = driver.attempts.iter().rev().skip(1).map(TaskOutcome::of_attempt).peekable();
    // The masters give up only after two launches in a row have reported the failure.
    earlier.next_if(|outcome| outcome.exit_code == Some(EXIT_DATA.into()));

    // A kill within its request, for the host's lack of memory, has another cause.
    let has_exceeded =
        |outcome: &TaskOutcome| matches!(outcome.cause(), Cause::MemoryLimit | Cause::MemoryPressure);
    let outcome = earlier.next().filter(has_exceeded)?;
    Some(outcome.limit_bytes? >> 20)
}

fn mem_mib(resources: &[v1::Resource]) -> u64 {
    Resources::from_proto(resources).map_or(0, |resources| resources.scalar("mem").0.unsigned_abs() / 1000)
}

/// Returns the memory that a driver may use, which a burstable one has not reserved in full.
pub(crate) fn limit_mib(spec: &DriverSpec) -> u64 {
    mem_mib(&spec.resources).max(driver_limits::find_mem_mib(&spec.labels).unwrap_or(0))
}

/// Returns the memory that a driver had before any growth.
pub(crate) fn initial_mem_mib(spec: &DriverSpec) -> u64 {
    submitted_mem_mib(spec).unwrap_or_else(|| mem_mib(&spec.resources))
}

/// Returns a driver as it was before any growth.
pub(crate) fn without_growth(spec: &DriverSpec) -> DriverSpec {
    let growth_mib = mem_mib(&spec.resources).saturating_sub(initial_mem_mib(spec));
    let mut spec = spec.clone();
    spec.labels.retain(|label| label.key() != SUBMITTED_MEM_LABEL);
    add_memory(&mut spec, -(growth_mib as f64));
    spec
}

fn submitted_mem_mib(spec: &DriverSpec) -> Option<u64> {
    spec.labels.iter().find(|label| label.key() == SUBMITTED_MEM_LABEL)?.value().parse().ok()
}

fn raise(spec: &mut DriverSpec, to_mib: u64) {
    let from_mib = mem_mib(&spec.resources);
    if submitted_mem_mib(spec).is_none() {
        spec.labels
            .push(v1::Label { key: Some(SUBMITTED_MEM_LABEL.to_owned()), value: Some(from_mib.to_string()) });
    }

    add_memory(spec, (to_mib - from_mib) as f64);
}

fn add_memory(spec: &mut DriverSpec, mib: f64) {
    if let Some(scalar) =
        spec.resources.iter_mut().find(|r| r.name() == "mem").and_then(|r| r.scalar.as_mut())
    {
        scalar.value = Some(scalar.value() + mib);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tools::submit::driver_spec;

    fn job() -> Job {
        let text = "name = 'a'\nsource.kind = 'generator'\nsink.kind = 'stdout'\ncheckpoint.path = '/state'\n\
                    driver.max_mem = 1000\nexecutors.count = 2";
        Job::from_toml_str(text).unwrap()
    }

    #[test]
    fn memory_doubles_up_to_the_limit_and_the_largest_agent() {
        let next = |mem, agents: &[u64]| {
            Ceiling::find(&job(), agents).double(mem).map_err(|error| error.to_string())
        };
        assert_eq!(
            [next(128, &[8000]), next(512, &[8000]), next(512, &[300, 1024])],
            [Ok(256), Ok(1000), Ok(768)]
        );
        assert!(next(1000, &[8000]).unwrap_err().contains("raise `driver.max_mem`"));
        assert!(next(768, &[1024]).unwrap_err().contains("add a larger agent"));
    }

    #[test]
    fn only_a_driver_that_exceeded_its_own_memory_gets_more() {
        use tepui_sdk::tepui::operator::Attempt;

        for (cause, expected) in [
            (Cause::MemoryLimit, Some(64)),
            (Cause::MemoryPressure, Some(64)),
            (Cause::HostOutOfMemory, None),
        ] {
            let outcome = Some(TaskOutcome { limit_bytes: Some(64 << 20), ..TaskOutcome::new(cause) });
            let attempts = vec![Attempt { outcome, ..Attempt::default() }, Attempt::default()];
            assert_eq!(exceeded_limit_mib(&Driver { attempts, ..Driver::default() }), expected, "{cause:?}");
        }
    }

    #[test]
    fn grown_memory_outlasts_a_change_between_fixed_and_elastic_executors() {
        let fixed = driver_spec(&job()).unwrap();
        let elastic = Job::from_toml_str(&job().as_toml().replace("executors.count = 2", "")).unwrap();
        let elastic = driver_spec(&elastic).unwrap();

        for (mut previous, mut next) in [(fixed.clone(), elastic.clone()), (elastic, fixed)] {
            raise(&mut previous, 900);
            inherit(&mut next, &previous, 1000);
            assert_eq!(mem_mib(&next.resources), 900);
        }
    }

    #[test]
    fn resubmitting_a_job_keeps_the_memory_that_it_has_grown_to() {
        let submitted = driver_spec(&job()).unwrap();
        let mut grown = submitted.clone();
        raise(&mut grown, 256);
        raise(&mut grown, 512);
        let mut again = submitted.clone();
        inherit(&mut again, &grown, 1000);
        assert_eq!((mem_mib(&again.resources), &again), (512, &grown));
        let mut explicit = DriverSpec { resources: crate::runtime::driver::scalars(1.0, 300), ..submitted };
        inherit(&mut explicit, &grown, 1000);
        assert_eq!(mem_mib(&explicit.resources), 300);
    }
}
