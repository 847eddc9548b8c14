//! Abandoned volumes: those on an agent that the masters no longer knew when their pin was dropped.
//!
//! If the agent returns, the rest of each reservation is released, so that it neither counts against the quota nor
//! blocks a fixed port. The volumes and their data stay. The record is the scheduler's, because it outlives a purge.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use tepui_proto::tepui::sharing::agent_report;

use super::owner::filter_reserved;
use super::probes::{ABANDONED_SUBJECT, send_agent_probe};
use crate::calls;
use crate::context::Context;
use crate::scheduler::JobScheduler;
use crate::storage::records::{ABANDONED_KEY, PinRecord, RecordDefect, decode, encode, push_bounded};
use crate::storage::store::Change;
use crate::volumes::measure_volumes;

const MAX_ABANDONED: usize = 64;
const PROBE_INTERVAL_MS: u64 = 60_000;
/// An agent that has been back for this long, and offers nothing of an instance, no longer has its volumes.
const MISSING_TIMEOUT_MS: u64 = 600_000;

#[derive(Serialize, Deserialize)]
struct AbandonedPin {
    agent: String,
    volume_id: String,
    /// Since when probes have found the agent offerable.
    #[serde(skip)]
    returned_at_ms: Option<u64>,
    /// A release was sent since the latest probe. The masters may refuse it, so it is not repeated for each offer.
    #[serde(skip)]
    is_releasing: bool,
}

/// The latest abandoned volumes whose reservations may still exist, oldest first.
#[derive(Default)]
pub(crate) struct AbandonedVolumes {
    pins: VecDeque<AbandonedPin>,
    is_unsaved: bool,
    probe_at_ms: u64,
}

impl AbandonedVolumes {
    pub(crate) fn load(value: &[u8]) -> Result<Self, RecordDefect> {
        Ok(Self { pins: decode(value)?, ..Self::default() })
    }

    pub(crate) fn insert(&mut self, pin: &PinRecord) {
        let Some(volume_id) = pin.volume_id.clone() else { return };
        let pin =
            AbandonedPin { agent: pin.agent.clone(), volume_id, returned_at_ms: None, is_releasing: false };
        push_bounded(&mut self.pins, pin, MAX_ABANDONED);
        self.is_unsaved = true;
    }

    /// Keeps the reservation of volumes that an instance has adopted again.
    pub(crate) fn remove(&mut self, volume_id: &str) {
        let before = self.pins.len();
        self.pins.retain(|pin| pin.volume_id != volume_id);
        self.is_unsaved |= self.pins.len() < before;
    }

    pub(crate) fn take_change(&mut self) -> Option<Change> {
        let value = || (!self.pins.is_empty()).then(|| encode(&self.pins));
        let change = self.is_unsaved.then(|| (ABANDONED_KEY.to_owned(), value()));
        self.is_unsaved = false;
        change
    }

    pub(crate) fn wants_offers(&self) -> bool {
        self.pins.iter().any(|pin| pin.returned_at_ms.is_some())
    }

    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        (!self.pins.is_empty()).then_some(self.probe_at_ms)
    }
}

impl JobScheduler {
    /// Releases what the offers have of abandoned reservations, and probes their agents when that is due.
    pub(crate) fn release_abandoned(&mut self) {
        let Context { abandoned, now_ms, .. } = &mut self.context;
        if abandoned.pins.is_empty() {
            return;
        }

        let before = abandoned.pins.len();
        abandoned.pins.retain_mut(|pin| {
            let Some(offer) = self.pool.agents.get_mut(&pin.agent) else { return true };
            let reserved = filter_reserved(&offer.free, &pin.volume_id);
            if reserved.is_empty() {
                // Without the volumes, a task may still run, or another framework may have the offer.
                let is_overdue =
                    pin.returned_at_ms.is_some_and(|at_ms| at_ms + MISSING_TIMEOUT_MS <= *now_ms);
                return measure_volumes(&offer.free, &pin.volume_id, 1).is_none() && !is_overdue;
            }

            if !std::mem::replace(&mut pin.is_releasing, true) {
                offer.free = offer.free.saturating_sub(&reserved);
                offer.operations.push(calls::unreserve(reserved.to_proto()));
            }
            true
        });
        abandoned.is_unsaved |= abandoned.pins.len() < before;

        // The wall clock may have been set back.
        abandoned.probe_at_ms = abandoned.probe_at_ms.min(*now_ms + PROBE_INTERVAL_MS);
        let mut agents = Vec::new();
        if abandoned.probe_at_ms <= *now_ms {
            abandoned.probe_at_ms = *now_ms + PROBE_INTERVAL_MS;
            for pin in &mut abandoned.pins {
                pin.is_releasing = false;
                agents.push(pin.agent.clone());
            }
        }

        self.pool.accept_used(&mut self.context);
        for agent in agents {
            send_agent_probe(&mut self.context, ABANDONED_SUBJECT, &agent);
        }
    }

    pub(super) fn on_abandoned_agent(&mut self, agent: &str, report: Option<&agent_report::Agent>) {
        let now_ms = self.context.now_ms;
        let is_back = report.is_some_and(agent_report::Agent::offerable);
        for pin in self.context.abandoned.pins.iter_mut().filter(|pin| pin.agent == agent) {
            pin.returned_at_ms = is_back.then(|| pin.returned_at_ms.unwrap_or(now_ms));
        }
        if is_back {
            self.pool.renew(now_ms);
        }
    }
}
