//! Volume inventory: the volumes that the masters list, and what the job drivers use them for.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Context, bail};
use serde::Serialize;
use tepui_http::auth::{UserInfo, WHOAMI_PATH};
use tepui_jobs::driver::JobClient;
use tepui_jobs_core::{Command, InstanceVolumes, Response, VolumeLocation, VolumeUse};
use tepui_proto::job_driver;
use tepui_proto::placement::{find_resource_owner, parse_volume_id};
use tepui_proto::resources::Resources;
use tepui_sdk::operator::Client;
use tepui_workloads::api::list_problems;
use tepui_workloads::jobs::{JobHandle, UNEXPECTED_RESPONSE};

use super::transfer::Transfer;
use crate::api;
use crate::args::ClientArgs;
use crate::output::print_status;

/// The volumes of one instance, or one volume of another framework.
#[derive(Serialize)]
pub(super) struct VolumeSet {
    pub(super) job: Option<String>,
    pub(super) index: Option<u32>,
    pub(super) role: String,
    #[serde(flatten)]
    pub(super) location: VolumeLocation,
    /// Absent if the masters do not list them.
    pub(super) size_mb: Option<f64>,
    pub(super) state: VolumeState,
    #[serde(skip)]
    creator: Option<String>,
    #[serde(skip)]
    driver: Option<JobClient>,
}

/// In the order in which a drain deals with them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum VolumeState {
    Obsolete,
    Stopped,
    Running,
    Incoming,
    /// No job driver has a record of them.
    Unused,
    /// Their job driver could not be asked.
    Unknown,
    /// An instance has them, but no registered agent.
    Unavailable,
    /// Their agent does not find the directory of one. Only [`mark_missing`] sets this.
    Missing,
    /// Another framework has created it.
    Foreign,
}

impl fmt::Display for VolumeState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl VolumeSet {
    fn new(location: VolumeLocation, role: &str, state: VolumeState) -> Self {
        let instance = if state == VolumeState::Foreign { None } else { parse_volume_id(&location.id) };
        let (job, index) = instance.unzip();
        let job = job.map(str::to_owned);
        Self {
            job,
            index,
            role: role.to_owned(),
            location,
            size_mb: None,
            state,
            creator: None,
            driver: None,
        }
    }

    pub(super) fn to_transfer(&self, args: &ClientArgs, client: &Client) -> Option<Transfer> {
        let job = JobHandle { driver: self.driver.clone()?, name: self.job.clone()? };
        Some(Transfer::new(args, client.clone(), job, self.index?))
    }
}

/// Returns the volumes of the registered agents, without asking what they are used for.
pub(super) async fn list_stored(client: &Client) -> anyhow::Result<Vec<VolumeSet>> {
    let mut sets = BTreeMap::new();
    for agent in Box::pin(client.get_agents()).await.context("get the agents")?.agents {
        let info = agent.agent_info.unwrap_or_default();
        let agent_id = info.id.as_ref().map_or("", |id| id.value());
        for resource in Resources::from_proto(&agent.total_resources)?.to_proto() {
            let Some(persistence) = resource.disk.as_ref().and_then(|disk| disk.persistence.as_ref()) else {
                continue;
            };
            let role = resource.reservations.last().map_or("", |reservation| reservation.role());
            let (id, state) = match find_resource_owner(&resource) {
                Some(id) => (id, VolumeState::Unknown),
                None => (persistence.id(), VolumeState::Foreign),
            };

            let location = VolumeLocation {
                id: id.to_owned(),
                agent_id: agent_id.to_owned(),
                host: info.hostname().to_owned(),
            };
            let key = [agent_id, role, id].map(str::to_owned);
            let set = sets.entry(key).or_insert_with(|| VolumeSet::new(location, role, state));
            *set.size_mb.get_or_insert(0.0) += resource.scalar.unwrap_or_default().value();
            set.creator.clone_from(&persistence.principal);
        }
    }
    Ok(sets.into_values().collect())
}

/// Marks the volumes that the masters report as missing, if the user may view their problems.
pub(super) async fn mark_missing(args: &ClientArgs, sets: &mut [VolumeSet]) -> anyhow::Result<()> {
    let problems = list_problems(&args.client()?, &[]).await.context("look for missing volumes")?;
    for problem in problems.iter().filter(|problem| problem.kind == "volume_missing") {
        let volume = problem.volume.as_deref().unwrap_or_default();
        let shared_id = volume.rsplit_once('.').map_or(volume, |(id, _)| id);
        for set in sets.iter_mut().filter(|set| problem.object.id == set.location.agent_id) {
            if [volume, shared_id].contains(&set.location.id.as_str()) {
                set.state = VolumeState::Missing;
            }
        }
    }
    Ok(())
}

/// Returns some of the volumes of the registered agents, with their states.
pub(super) async fn select(
    args: &ClientArgs,
    is_wanted: &dyn Fn(&VolumeSet) -> bool,
) -> anyhow::Result<Vec<VolumeSet>> {
    let mut sets = list_stored(&args.client()?).await?;
    sets.retain(is_wanted);

    let roles: BTreeSet<String> = sets.iter().map(|set| set.role.clone()).collect();
    if !roles.is_empty() {
        Box::pin(ask_drivers(args, &mut sets, &|role| roles.contains(role))).await?;
    }
    sets.retain(|set| set.size_mb.is_some());
    Ok(sets)
}

/// Adds what the job drivers of some roles know. A driver records volumes before it creates them, so it knows all
/// of its own among `sets`.
pub(super) async fn ask_drivers(
    args: &ClientArgs,
    sets: &mut Vec<VolumeSet>,
    is_wanted: &dyn Fn(&str) -> bool,
) -> anyhow::Result<()> {
    let client = args.client()?;
    let specs = Box::pin(client.get_drivers(None)).await?.into_iter().filter_map(|driver| driver.spec);
    let specs = specs.filter(|spec| job_driver::is_reserved(spec.name()) && is_wanted(spec.role()));
    let owners: BTreeSet<String> = specs.map(|spec| spec.principal.unwrap_or_default()).collect();

    let mut silent_roles = BTreeSet::new();
    for owner in &owners {
        let drivers = Box::pin(JobClient::connect_all(client.clone(), Some(owner))).await?;
        for driver in drivers.into_iter().filter(|driver| is_wanted(driver.role())) {
            let driver = driver.with_reporter(print_status);
            if let Err(error) = ask_driver(&driver, sets).await {
                print_status(&format!(
                    "warning: failed to ask job driver {}: {error:#}",
                    driver.driver_name()
                ));
                silent_roles.insert(driver.role().to_owned());
            }
        }
    }

    // A silent driver may use what another calls obsolete.
    for set in
        sets.iter_mut().filter(|set| set.state == VolumeState::Obsolete && silent_roles.contains(&set.role))
    {
        set.state = VolumeState::Unknown;
    }

    // The driver of another principal may be hidden from the user.
    let user: UserInfo = api::get(args, WHOAMI_PATH).await?;
    for set in sets.iter_mut().filter(|set| set.state == VolumeState::Unknown) {
        let sees_driver = user.preset.as_deref() == Some("admin")
            || set.creator == user.principal
            || owners.contains(set.creator.as_deref().unwrap_or_default());
        if sees_driver && !silent_roles.contains(&set.role) {
            set.state = VolumeState::Unused;
        }
    }
    Ok(())
}

/// Sets the states of one driver's volumes, and adds those of its instances that `sets` lacks.
pub(super) async fn ask_driver(driver: &JobClient, sets: &mut Vec<VolumeSet>) -> anyhow::Result<()> {
    let mut after = None;
    loop {
        let page = match Box::pin(driver.send(&Command::Volumes { after })).await? {
            Some(Response::Volumes(page)) => page,
            Some(_) => bail!(UNEXPECTED_RESPONSE),
            None => Vec::new(),
        };
        let Some(last) = page.last() else { return Ok(()) };
        after = Some(last.location.id.clone());

        for InstanceVolumes { location, usage } in page {
            let state = match usage {
                VolumeUse::Running => VolumeState::Running,
                VolumeUse::Stopped => VolumeState::Stopped,
                VolumeUse::Incoming => VolumeState::Incoming,
                VolumeUse::Obsolete => VolumeState::Obsolete,
            };
            let is_pinned = matches!(usage, VolumeUse::Running | VolumeUse::Stopped);
            match sets.iter_mut().find(|set| set.location.id == location.id && set.role == driver.role()) {
                // One driver's word must not get the volumes of another deleted.
                Some(set) if set.driver.is_some() => set.state = VolumeState::Unavailable,
                Some(set) => {
                    set.state = state;
                    set.driver = Some(driver.clone());
                }
                None if is_pinned => {
                    sets.push(VolumeSet::new(location, driver.role(), VolumeState::Unavailable))
                }
                None => {}
            }
        }
    }
}
