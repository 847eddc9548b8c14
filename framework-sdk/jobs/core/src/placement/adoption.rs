//! Adoption of volumes that are newer than a restored backup.
//!
//! The restore has taken their pins, and offers need not show them: their tasks may still run. So a job asks the
//! masters for them before it creates volumes, and waits for the agents that have not returned yet.

use std::collections::BTreeSet;

use tepui_proto::placement::{VOLUME_PROBE_SUFFIX, parse_volume_id};
use tepui_proto::tepui::sharing::agent_report;

use super::probes::{PROBE_INTERVAL_MS, send_probe};
use crate::context::{Context, Deadlines};
use crate::job::Job;
use crate::volumes::format_creator;
use crate::volumes::messages::VolumeLocation;

/// While a job may create volumes, it asks again at this interval, because an agent can return late.
const REPEAT_INTERVAL_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct VolumeSearch {
    has_result: bool,
    probe_at_ms: u64,
    /// The host and the ID of an agent that has not registered since the restore.
    away_agent: Option<(String, String)>,
    /// The indexes whose user has chosen not to wait for such agents.
    waived: BTreeSet<u32>,
}

impl Job {
    pub(crate) fn look_for_unclaimed_volumes(&mut self, context: &mut Context, deadlines: &mut Deadlines) {
        let spec = self.spec();
        let may_create = !spec.task.persistent_volumes.is_empty()
            && !self.record.stopped
            && (spec.per_agent || (0..self.record.count).any(|index| !self.pins.contains_key(&index)));

        let search = &mut self.placement.volume_search;
        if !may_create || context.subscribed_at_ms.is_none() {
            *search = VolumeSearch::default();
        } else if deadlines.is_due(search.probe_at_ms) {
            search.probe_at_ms = context.now_ms + PROBE_INTERVAL_MS;
            deadlines.add(search.probe_at_ms);
            send_probe(context, &format!("{}{VOLUME_PROBE_SUFFIX}", self.name), None);
        }
    }

    /// Returns whether an index needs volumes, and it is not known yet whether it has some.
    pub(crate) fn may_adopt_volumes(&self, index: u32) -> bool {
        let search = &self.placement.volume_search;
        (!search.has_result || (search.away_agent.is_some() && !search.waived.contains(&index)))
            && !self.spec().task.persistent_volumes.is_empty()
            && !self.pins.contains_key(&index)
    }

    /// Returns why an index must not start, if it waits for an agent that may have its volumes.
    pub(crate) fn explain_away_agent(&self, index: u32) -> Option<String> {
        let (host, agent) = self.placement.volume_search.away_agent.as_ref()?;
        self.may_adopt_volumes(index).then(|| {
            format!(
                "instance {index} may have volumes on {host}, which has not returned since the restore; start its \
                 agent, or run `tepui agents gone {agent}`, or get empty volumes with \
                 `tepui job abandon-volumes {} {index}`",
                self.name
            )
        })
    }

    /// Lets an index create volumes although an agent is away. Returns whether it has been waiting for one.
    pub(crate) fn waive_adoption(&mut self, context: &Context, index: u32) -> bool {
        if index >= self.record.count || self.explain_away_agent(index).is_none() {
            return false;
        }

        self.placement.volume_search.waived.insert(index);
        self.demand.renewed = true;
        self.log(
            context.now_ms,
            &format!("instance {index} no longer waits for volumes from before the restore"),
        );
        true
    }

    pub(super) fn on_unclaimed_volumes(&mut self, context: &Context, agents: &[agent_report::Agent]) {
        if self.record.stopped || self.spec().task.persistent_volumes.is_empty() {
            return;
        }

        // An instance for each agent has no data on another one.
        let away = agents.iter().find(|agent| agent.away_since_restore() && !self.spec().per_agent);
        let search = &mut self.placement.volume_search;
        self.demand.renewed |= !search.has_result || (search.away_agent.is_some() && away.is_none());
        search.has_result = true;
        search.away_agent = away.map(|agent| (agent.hostname().to_owned(), agent.id().to_owned()));
        search.probe_at_ms =
            context.now_ms + if away.is_some() { PROBE_INTERVAL_MS } else { REPEAT_INTERVAL_MS };

        let creator = format_creator(&context.config);
        let all = agents.iter().flat_map(|agent| agent.unclaimed_volumes.iter().map(move |id| (agent, id)));
        let own: Vec<_> = all.filter(|(_, id)| id.ends_with(&creator)).collect();
        for (agent, id) in &own {
            let instance = parse_volume_id(id);
            let Some((_, index)) = instance else { continue };
            if self.pins.contains_key(&index) || self.transfers.holds(index) {
                continue;
            }

            // An interrupted move leaves two, and only the user knows which has the data.
            if own.iter().any(|(_, other)| other != id && parse_volume_id(other) == instance) {
                self.placement.volume_search.has_result = false;
                self.placement.volume_search.probe_at_ms = context.now_ms + PROBE_INTERVAL_MS;
                let reason =
                    format!("instance {index} has several unclaimed volumes; use `tepui volume adopt`");
                self.demand.note_rejections(context, vec![(reason, agent.hostname().to_owned())]);
                continue;
            }

            let location = VolumeLocation {
                id: (*id).clone(),
                agent_id: agent.id().to_owned(),
                host: agent.hostname().to_owned(),
            };
            self.set_pin(index, Some(location.to_pin()));
            self.adopt_pins();
            self.demand.renewed = true;
            self.log(context.now_ms, &format!("instance {index} adopted its volumes on {}", location.host));
        }
    }
}
