//! The default resources of a stream's driver.
//!
//! The driver of a job with a fixed number of executors reserves all that it may use. That of an *elastic* job is
//! burstable: it may use idle CPUs and more memory than it reserves, and asks for what it keeps using.

use tepui_proto::driver_limits;
use tepui_proto::resources::Resources;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{Call, DriverSpec, call};

use super::{is_elastic, job_of};
use crate::language::job::{Job, QUIET_CPUS, QUIET_MEM_MIB};
use crate::runtime::driver::scalars;
use crate::runtime::environment;

/// Resources of a driver. It computes little, but holds the open windows in memory.
pub(super) const DRIVER_CPUS: f64 = 0.5;
pub(super) const DRIVER_MEM_MIB: u64 = 128;
/// Fits a million short keys in two windows.
const KEYED_DRIVER_MEM_MIB: u64 = 384;
/// The limit of a burstable driver is this multiple of those, which leaves room for a slot.
const BURST_FACTOR: u64 = 2;
/// Masters that support this feature level give a driver the limits of its label.
const BURSTABLE_LEVEL: u32 = 12;
/// How the versions of the agents begin that know no extra executors.
const OLDER_RELEASES: [&str; 3] = ["0.1.", "0.3.", "0.4."];

pub(super) fn set_defaults(spec: &mut DriverSpec, job: &Job) {
    let mem_mib = default_mem_mib(job);
    spec.resources = if job.reserves_little() {
        scalars(QUIET_CPUS, QUIET_MEM_MIB)
    } else {
        scalars(DRIVER_CPUS, mem_mib)
    };

    if job.find_executor_range().is_some() {
        spec.labels.push(driver_limits::label(job.driver_max_mem_mib.clamp(mem_mib, BURST_FACTOR * mem_mib)));
    }
}

/// Gives the driver of an elastic job the fixed size that it has under releases before 0.5.0.
pub(super) fn make_fixed(spec: &mut DriverSpec) {
    let Ok(Some(job)) = job_of(spec) else { return };
    spec.resources = scalars(DRIVER_CPUS, default_mem_mib(&job));
    spec.labels.retain(|label| label.key() != driver_limits::KEY);

    let environment = spec.command.get_or_insert_default().environment.get_or_insert_default();
    environment.variables.retain(|variable| variable.name() != environment::ELASTIC);
}

/// Gives an elastic job a fixed size in a cluster that is not fully upgraded, and returns a warning if so. An older
/// leader would take the driver's reservation for its limit, and an older agent would start a receiver in any executor.
pub(super) async fn adapt_to_cluster(client: &Client, spec: &mut DriverSpec) -> Option<String> {
    if !environment::has_elastic_mark(spec) || !has_older_server(client).await {
        return None;
    }

    make_fixed(spec);
    Some(format!(
        "a master or an agent is older than 0.5.0, so the executors of {} do not follow its load; after the upgrade, \
         run its file with `--reset-settings`",
        spec.name()
    ))
}

/// The submission itself reports masters that do not respond.
async fn has_older_server(client: &Client) -> bool {
    let call = Call { r#type: Some(call::Type::GetRaft.into()), ..Call::default() };
    let raft = client.tepui(&call).await.ok().and_then(|response| response.get_raft).unwrap_or_default();
    let mut levels = raft.members.iter().filter_map(|member| member.feature_level).chain(raft.feature_level);
    if levels.any(|level| (1..BURSTABLE_LEVEL).contains(&level)) {
        return true;
    }

    let agents = client.get_agents().await.unwrap_or_default().agents;
    agents.iter().any(|agent| OLDER_RELEASES.iter().any(|release| agent.version().starts_with(release)))
}

/// Prepares `previous` to pass its settings on to `spec`. Default resources follow the job, and chosen ones stay.
pub(super) fn inherit(spec: &mut DriverSpec, previous: &mut DriverSpec, previous_job: Option<&Job>) {
    let is_of_earlier_release =
        previous_job.is_some_and(|job| job.find_executor_range().is_some()) && !is_elastic(previous);
    if is_of_earlier_release {
        make_fixed(spec);
    }

    let resources = Resources::from_proto(&previous.resources).ok();
    let has_size = |cpus, mem_mib| resources == Resources::from_proto(&scalars(cpus, mem_mib)).ok();
    let was_burstable = driver_limits::find_mem_mib(&previous.labels).is_some();

    // Release 0.1.0 gave the smallest size to every job, so a job that stays fixed keeps that.
    let is_or_was_elastic = was_burstable || is_elastic(spec);
    let default_mib =
        previous_job.map(default_mem_mib).filter(|mib| *mib != DRIVER_MEM_MIB || is_or_was_elastic);
    let has_default_size = default_mib.is_some_and(|mib| has_size(DRIVER_CPUS, mib))
        || (was_burstable && has_size(QUIET_CPUS, QUIET_MEM_MIB));
    // `--resources` takes the limit from an elastic job, even if it names a default size.
    let has_defaults = has_default_size && (was_burstable || !environment::has_elastic_mark(previous));

    if has_defaults {
        previous.resources.clone_from(&spec.resources);
        previous.labels.retain(|label| label.key() != driver_limits::KEY || spec.labels.contains(label));
    } else {
        spec.labels.retain(|label| label.key() != driver_limits::KEY);
    }
}

fn default_mem_mib(job: &Job) -> u64 {
    let has_keys = job.deduplicate.is_some()
        || job.order.is_some()
        || job.aggregate.as_ref().is_some_and(|a| !a.keys.is_empty());
    let has_tables = job.joins().any(|join| join.table.feed.is_some());
    let mib = if has_tables {
        // It holds the same rows as each executor.
        job.executors.mem_mib.max(KEYED_DRIVER_MEM_MIB)
    } else if has_keys {
        KEYED_DRIVER_MEM_MIB
    } else {
        DRIVER_MEM_MIB
    };

    // A rolled file is built in memory, and copied for an upload.
    let rolling_mib = job.sink.rolling.as_ref().map_or(0, |rolling| 2 * (rolling.size_bytes >> 20));
    job.driver_max_mem_mib.clamp(DRIVER_MEM_MIB, mib + rolling_mib)
}
