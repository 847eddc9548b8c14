//! The framework scheduler's rules for executors with receivers: they span zones, avoid agents with an unusable WAL
//! directory, and hold a drain until their disk has left the roster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tepui_proto::drain::{MAX_NOTICE_MS, NOTICE_LABEL};
use tepui_sdk::v1;
use tokio::time::Instant;

use super::fleet::{Fleet, ReceiverTasks};
use crate::language::job::{Job, Receiver};
use crate::runtime::environment;
use crate::runtime::receiver::{DiskPlacement, WalDirFault};
use crate::storage::wal::client::WalClient;
use crate::storage::wal::custody::VacateReason;
use crate::storage::wal::endpoint::WalEndpoint;

/// How long an agent with an unusable WAL directory gets no executor.
const FAULT_EXCLUSION: Duration = Duration::from_secs(20);
/// A fault that has not recurred for this long is forgotten.
const FAULT_LIFETIME: Duration = Duration::from_secs(120);
/// How long before its maintenance an agent is vacated, as for services.
const MAINTENANCE_LEAD_MS: i64 = 600_000;
/// The masters date the start of a drain back by more than this.
const MIN_DRAIN_AGE_MS: i64 = 5 * 365 * 24 * 3_600_000;
/// The masters repeat an inverse offer at this interval.
const INVERSE_REFUSE_SECONDS: f64 = 2.0;

/// What the scheduler knows about the agents of a job with receivers.
pub(super) struct ReceiverAgents {
    receiver: Receiver,
    count: u32,
    client: WalClient,
    /// The zones of the agents on which this driver has launched an executor.
    zones: BTreeMap<String, String>,
    faults: BTreeMap<String, (WalDirFault, Instant)>,
}

impl ReceiverAgents {
    /// Returns `None` for a job without receivers.
    pub(super) fn of(job: &Job) -> Option<Self> {
        let receiver = job.source.receiver()?;
        Some(Self {
            receiver: Receiver::clone(receiver),
            count: job.count_standing_executors(),
            client: WalClient::of(job),
            zones: BTreeMap::new(),
            faults: BTreeMap::new(),
        })
    }

    /// Records which agents must be vacated, and returns the response.
    pub(super) fn on_inverse_offers(
        &self,
        offers: Vec<v1::InverseOffer>,
        wall_ms: u64,
        now: Instant,
    ) -> v1::scheduler::Call {
        let mut inverse_offer_ids = Vec::new();
        for offer in offers {
            if let Some((agent, reason)) = offer.agent_id.zip(find_reason(offer.unavailability, wall_ms)) {
                self.client.custody().record_notice(agent.value(), reason, now);
            }
            inverse_offer_ids.extend(offer.id);
        }

        let filters = Some(v1::Filters { refuse_seconds: Some(INVERSE_REFUSE_SECONDS) });
        v1::scheduler::Call {
            r#type: Some(v1::scheduler::call::Type::AcceptInverseOffers as i32),
            accept_inverse_offers: Some(v1::scheduler::call::AcceptInverseOffers {
                inverse_offer_ids,
                filters,
            }),
            ..v1::scheduler::Call::default()
        }
    }

    pub(super) fn on_fault(&mut self, agent: &str, fault: WalDirFault, now: Instant) {
        self.faults.insert(agent.to_owned(), (fault, now));
    }

    /// Returns the vacated agents whose executors hold nothing that the job needs.
    pub(super) fn list_released(&self, placement: &DiskPlacement, now: Instant) -> Vec<String> {
        let custody = self.client.custody();
        // The driver may be the next to leave that agent, so its successor must not find the disk either.
        let has_left = |agent: &String| {
            custody.stored_agents.borrow().as_ref().is_some_and(|stored| !stored.contains(agent))
                && placement.disk_agents().all(|holder| holder != agent)
        };

        let mut vacated = custody.list_vacated(now);

        // Maintenance does not stop the input, so a receiver that is needed may start and stay.
        let roster = self.client.roster().borrow();
        let live = roster.disks.iter().filter(|disk| roster.live.contains(&disk.address));
        let others = live.filter(|disk| !vacated.contains_key(&disk.agent)).count();
        vacated.retain(|_, reason| *reason == VacateReason::Drain || others as u64 >= self.receiver.copies);
        vacated
            .into_keys()
            .filter(|agent| has_left(agent) || custody.copied_agents.borrow().contains(agent))
            .collect()
    }

    /// Makes the placement avoid and replace agents, and forgets what no longer applies.
    pub(super) fn adjust(&mut self, placement: &mut DiskPlacement, fleet: &mut Fleet, now: Instant) {
        self.zones.retain(|agent, _| fleet.count_on_agent(agent) > 0);

        let roster = self.client.roster().borrow();
        self.faults.retain(|agent, (_, failed_at)| {
            let is_solved = match roster.disks.iter().find(|disk| disk.agent == *agent) {
                Some(disk) => roster.live.contains(&disk.address),
                None => roster.live.len() >= self.count as usize,
            };
            !is_solved && now < *failed_at + FAULT_LIFETIME
        });
        for (agent, _) in self.faults.iter().filter(|(_, (_, failed_at))| now < *failed_at + FAULT_EXCLUSION)
        {
            placement.exclude(agent);
        }

        let vacated = self.client.custody().list_vacated(now);
        fleet.set_vacated_agents(vacated.keys().cloned().collect());
        for agent in vacated.keys() {
            placement.replace(agent, fleet.count_on_agent(agent));
        }
    }

    /// Returns whether the offer's agent is about to have maintenance, and `running` executors can do without it.
    pub(super) fn is_unavailable(&self, offer: &v1::Offer, running: u32, wall_ms: u64) -> bool {
        find_reason(offer.unavailability, wall_ms).is_some() && u64::from(running) >= self.receiver.copies
    }

    /// Returns whether the offer is in the only zone that has executors, so that another would be better.
    pub(super) fn is_in_only_zone(
        &self,
        offer: &v1::Offer,
        placement: &DiskPlacement,
        fleet: &Fleet,
    ) -> bool {
        let Some(offered) = format_zone(offer) else { return false };
        if self.receiver.copies == 1 {
            return false;
        }

        let mut agents = fleet.known_agents();
        agents.retain(|agent| {
            fleet.count_on_agent(agent) > 0 && placement.retired_agents().all(|other| other != *agent)
        });
        let is_in_zone =
            |agent: &&str| self.zones.get(*agent).or(placement.find_zone(agent)) == Some(&offered);
        !agents.is_empty() && agents.iter().all(is_in_zone)
    }

    /// Gives an executor its zone and its WAL directory, and makes it hold a drain.
    pub(super) fn on_launch(&mut self, agent: &str, offer: &v1::Offer, task: &mut v1::TaskInfo) {
        let command = task.command.get_or_insert_default();
        if let Some(zone) = format_zone(offer) {
            environment::set(command, environment::ZONE, zone.clone());
            self.zones.insert(agent.to_owned(), zone);
        }
        if self.receiver.wal_path().is_none() {
            environment::set(command, environment::NEEDS_WAL_DIR, "1".to_owned());
        }

        let notice = v1::Label { key: Some(NOTICE_LABEL.to_owned()), value: Some(MAX_NOTICE_MS.to_string()) };
        task.labels.get_or_insert_default().labels.push(notice);
    }

    /// Describes an unusable WAL directory, if there is one.
    pub(super) fn describe_fault(&self) -> Option<String> {
        let (agent, (fault, _)) = self.faults.first_key_value()?;
        Some(fault.describe(&self.receiver, agent))
    }

    /// Returns what the fleet must know about the receivers, given those that are `stuck`.
    pub(super) fn classify_tasks(&self, stuck: &BTreeSet<String>) -> ReceiverTasks {
        let disks = self.client.known_endpoints();
        let spared =
            disks.into_iter().filter_map(|disk| disk.task).filter(|task| !stuck.contains(task)).collect();

        let mut impaired = BTreeSet::new();
        if self.has_too_few() {
            impaired.extend(
                self.client.custody().faults.borrow().iter().filter_map(|(disk, _)| disk.task.clone()),
            );
            impaired.extend(self.list_unreachable().into_iter().filter_map(|disk| disk.task));
        }
        ReceiverTasks { spared, impaired }
    }

    /// Returns whether each executor of the fleet serves its agent's disk.
    pub(super) fn are_all_live(&self, fleet: &Fleet) -> bool {
        let roster = self.client.roster().borrow();
        let live = Vec::from_iter(roster.disks.iter().filter(|disk| roster.live.contains(&disk.address)));

        // Receivers before 0.3.0 do not name their task.
        fleet.list_members().iter().all(|(task, agent)| {
            live.iter().any(|disk| match &disk.task {
                Some(server) => server == task,
                None => Some(&disk.agent) == agent.as_ref(),
            })
        })
    }

    fn list_unreachable(&self) -> Vec<WalEndpoint> {
        let mut disks = self.client.known_endpoints();
        disks.retain(|disk| self.client.is_suspect(disk));
        disks
    }

    /// Names the host of an agent, if the job has a disk there.
    pub(super) fn describe_host(&self, agent: &str) -> Option<String> {
        self.client.known_endpoints().iter().find(|disk| disk.agent == agent).map(WalEndpoint::describe_host)
    }

    fn has_too_few(&self) -> bool {
        let live = self.client.roster().borrow().live.len();
        let working = live.saturating_sub(self.client.custody().faults.borrow().len());
        (working as u64) < self.receiver.copies
    }

    /// Describes a broken receiver or an unusable WAL directory, if too few receivers work to acknowledge records.
    pub(super) fn describe_outage(&self) -> Option<String> {
        if !self.has_too_few() {
            return None;
        }
        self.describe_fault().or_else(|| self.client.custody().describe_faults().pop())
    }
}

fn format_zone(offer: &v1::Offer) -> Option<String> {
    let domain = offer.domain.as_ref()?.fault_domain.as_ref()?;
    Some(format!("{}/{}", domain.region.as_ref()?.name(), domain.zone.as_ref()?.name()))
}

/// Returns why an agent with this unavailability must be vacated now, if it must.
fn find_reason(window: Option<v1::Unavailability>, wall_ms: u64) -> Option<VacateReason> {
    let window = window?;
    let age_ms = wall_ms.cast_signed() - window.start?.nanoseconds() / 1_000_000;

    match window.duration {
        None if age_ms > MIN_DRAIN_AGE_MS => Some(VacateReason::Drain),
        Some(duration) if age_ms > duration.nanoseconds() / 1_000_000 => None,
        _ => (age_ms >= -MAINTENANCE_LEAD_MS).then_some(VacateReason::Maintenance),
    }
}
