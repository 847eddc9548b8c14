//! Adoption of volumes that are newer than a restored backup.
//!
//! The restore has taken their pins, and offers need not show them: their tasks may still run. So a job asks the
//! masters for them before it creates volumes, and waits for the agents that have not returned yet.

use std::collections::BTreeSet;

use tepui_proto::placement::{VOLUME_PROBE_SUFFIX, parse_volume_id};
use tepui_proto::tepui::sharing::agent_report;

use super::owner::adopt_pins;
use super::probes::{PROBE_INTERVAL_MS, send_probe};
use crate::context::{Context, Deadlines};
use crate::storage::job::StoredJob;
use crate::volumes::format_creator;
use crate::volumes::messages::VolumeLocation;
use crate::volumes::transfers::Transfers;

/// While a job may create volumes, it asks again at this interval, because an agent can return late.
const REPEAT_INTERVAL_MS: u64 = 60_000;

#[derive(Default)]
pub(crate) struct VolumeSearch {
    has_result: bool,
    probe_at_ms: u64,
    /// The host and the ID of an agent that has not registered since the restore.
    away_agent: Option<(String, String)>,
    /// The indexes whose user has chosen not to wait for such agents.
    waived: BTreeSet<u32>,
}

impl VolumeSearch {
    pub(crate) fn advance(&mut self, job: &StoredJob, context: &mut Context, deadlines: &mut Deadlines) {
        let spec = job.spec();
        let may_create = !spec.task.persistent_volumes.is_empty()
            && !job.record.stopped
            && (spec.per_agent || (0..job.record.count).any(|index| !job.pins.contains_key(&index)));

        if !may_create || context.subscribed_at_ms.is_none() {
            *self = VolumeSearch::default();
        } else if deadlines.is_due(self.probe_at_ms) {
            self.probe_at_ms = context.now_ms + PROBE_INTERVAL_MS;
            deadlines.add(self.probe_at_ms);
            send_probe(context, &format!("{}{VOLUME_PROBE_SUFFIX}", job.name), None);
        }
    }

    /// Returns whether an index needs volumes, and it is not known yet whether it has some.
    pub(crate) fn may_adopt(&self, job: &StoredJob, index: u32) -> bool {
        (!self.has_result || (self.away_agent.is_some() && !self.waived.contains(&index)))
            && !job.spec().task.persistent_volumes.is_empty()
            && !job.pins.contains_key(&index)
    }

    /// Returns why an index must not start, if it waits for an agent that may have its volumes.
    pub(crate) fn explain_away_agent(&self, job: &StoredJob, index: u32) -> Option<String> {
        let (host, agent) = self.away_agent.as_ref()?;
        self.may_adopt(job, index).then(|| {
            format!(
                "instance {index} may have volumes on {host}, which has not returned since the restore; start its \
                 agent, or run `tepui agents gone {agent}`, or get empty volumes with \
                 `tepui job abandon-volumes {} {index}`",
                job.name
            )
        })
    }

    /// Lets an index create volumes although an agent is away. Returns whether it has been waiting for one.
    pub(crate) fn waive(&mut self, job: &mut StoredJob, context: &Context, index: u32) -> bool {
        if index >= job.record.count || self.explain_away_agent(job, index).is_none() {
            return false;
        }

        self.waived.insert(index);
        job.renews_offers = true;
        job.log(
            context.now_ms,
            &format!("instance {index} no longer waits for volumes from before the restore"),
        );
        true
    }

    /// Adopts the volumes that a probe has found. Returns why others were not adopted, each with its host.
    pub(super) fn on_report(
        &mut self,
        job: &mut StoredJob,
        transfers: &Transfers,
        context: &Context,
        agents: &[agent_report::Agent],
    ) -> Vec<(String, String)> {
        if job.record.stopped || job.spec().task.persistent_volumes.is_empty() {
            return Vec::new();
        }

        // An instance for each agent has no data on another one.
        let away = agents.iter().find(|agent| agent.away_since_restore() && !job.spec().per_agent);
        job.renews_offers |= !self.has_result || (self.away_agent.is_some() && away.is_none());
        self.has_result = true;
        self.away_agent = away.map(|agent| (agent.hostname().to_owned(), agent.id().to_owned()));
        self.probe_at_ms =
            context.now_ms + if away.is_some() { PROBE_INTERVAL_MS } else { REPEAT_INTERVAL_MS };

        let creator = format_creator(&context.config);
        let all = agents.iter().flat_map(|agent| agent.unclaimed_volumes.iter().map(move |id| (agent, id)));
        let own: Vec<_> = all.filter(|(_, id)| id.ends_with(&creator)).collect();
        let mut rejections = Vec::new();
        for (agent, id) in &own {
            let instance = parse_volume_id(id);
            let Some((_, index)) = instance else { continue };
            if job.pins.contains_key(&index) || transfers.holds(index) {
                continue;
            }

            // An interrupted move leaves two, and only the user knows which has the data.
            if own.iter().any(|(_, other)| other != id && parse_volume_id(other) == instance) {
                self.has_result = false;
                self.probe_at_ms = context.now_ms + PROBE_INTERVAL_MS;
                let reason =
                    format!("instance {index} has several unclaimed volumes; use `tepui volume adopt`");
                rejections.push((reason, agent.hostname().to_owned()));
                continue;
            }

            let location = VolumeLocation {
                id: (*id).clone(),
                agent_id: agent.id().to_owned(),
                host: agent.hostname().to_owned(),
            };
            job.set_pin(index, Some(location.to_pin()));
            adopt_pins(job);
            job.renews_offers = true;
            job.log(context.now_ms, &format!("instance {index} adopted its volumes on {}", location.host));
        }
        rejections
    }
}
