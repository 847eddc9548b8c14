//! Re-registration by state digest (ATTACH).
//!
//! The agent sends a new leader only a digest of its state, and sends the full state (TELL) if the master requests it
//! (TELL_ALL). This module decides when the digest is sufficient, and also checkpoints the masters' addresses.

use bytes::Bytes;
use tepui_proto::state_digest::{AgentFacts, StateDigest, TaskFacts};
use tepui_proto::tepui::agent_link::{Call, call};

use crate::agent::{Agent, Turn};
use crate::checkpoint::{Kind, Masters};
use crate::link::LinkState;
use crate::timers::Timer;
use crate::{Effect, LogEvent};

/// Maximum number of stored master addresses; more than any real cluster has.
const MAX_MASTERS: usize = 64;
const MAX_ADDRESS_BYTES: usize = 300;

impl Agent {
    /// Returns whether the agent may re-register with a digest. State that the digest does not cover (orphaned volumes)
    /// requires a full registration.
    pub(crate) fn can_reregister(&self) -> bool {
        self.link.has_registered() && !self.link.needs_full_state && self.resources.orphaned.is_empty()
    }

    pub(crate) fn build_reregistration(&self) -> call::Attach {
        call::Attach {
            cluster_id: Some(self.cluster_id.clone()),
            epoch: Some(self.epoch),
            standing: Some(self.state_digest()),
        }
    }

    /// Returns the digest of the state that a full registration would report now.
    fn state_digest(&self) -> Bytes {
        let mut info = self.config.agent_info.clone();
        info.id = self.wire_agent_id();
        let mut digest = StateDigest::new(AgentFacts {
            boot_id: &self.config.boot_id,
            version: &self.config.version,
            ip: &self.config.ip,
            info: &info,
            resources_version: self.resources.version,
        });

        let durable = self.durable_record;
        for (key, task) in self.tasks.iter().filter(|(_, task)| task.record <= durable) {
            digest.task(TaskFacts {
                framework: &key.framework_id,
                task: &key.task_id,
                launch_seq: task.launch_seq,
                state: task.outbox.durable_state(durable),
                uuid: task.outbox.latest_sendable(durable).map(|status| status.uuid()).unwrap_or_default(),
            });
        }

        for key in self.executors.keys() {
            digest.executor(&key.framework_id, &key.executor_id);
        }
        digest.digest()
    }

    /// Handles a digest mismatch by sending the full state on the same stream.
    pub(crate) fn on_full_state_request(&mut self, turn: &mut Turn<'_>) {
        if self.link.state != LinkState::Registering {
            turn.warn("received TELL_ALL outside a registration");
            return;
        }

        // Do not adopt the epoch yet: only REGISTERED identifies the master's cluster.
        self.link.needs_full_state = true;
        self.timers.set(Timer::Link, turn.now.mono_ms.saturating_add(self.config.register_timeout_ms));
        let call = Call { register: Some(self.build_registration()), ..self.call(call::Type::Tell) };
        turn.push(Effect::Send(Box::new(call)));
    }

    /// Updates the stored master addresses. An empty list is ignored.
    pub(crate) fn update_masters(&mut self, turn: &mut Turn<'_>, mut masters: Vec<String>) {
        masters.retain(|address| !address.is_empty() && address.len() <= MAX_ADDRESS_BYTES);
        masters.truncate(MAX_MASTERS);
        if masters.is_empty() || masters == self.masters {
            return;
        }

        self.masters.clone_from(&masters);
        self.checkpoint(turn, Kind::Masters(Masters { addresses: masters.clone() }));
        turn.log(LogEvent::Masters { addresses: masters.join(",") });
        turn.push(Effect::UpdateMasters(masters));
    }
}
