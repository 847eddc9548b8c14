//! Effect dispatch: hands each effect of the core to the component that performs it.

use tepui_agent_core::Effect;
use tepui_proto::tepui::agent_link::Call;
use tokio::sync::mpsc::error::TrySendError;

use super::EventLoop;
use super::handle::Outgoing;
use super::observed::Count;
use crate::containerizer::Owner;
use crate::fail_point;

/// Minimum budget that a framework message takes, so that the number of queued messages is bounded too.
const MESSAGE_KIB_MIN: usize = 64;

impl EventLoop {
    pub(super) fn carry_out(&mut self, effect: Effect) {
        self.observed.see_effect(&effect);
        match effect {
            Effect::Checkpoint { id, record } => self.journal.gather(id, record),
            Effect::Send(call) => {
                let is_update = call.update.is_some();
                self.send(*call);
                if is_update {
                    fail_point::pass("update-sent");
                }
            }
            Effect::Reconnect { reason } => {
                tracing::info!(reason, "left the master");
                // Closing the call queue ends the session.
                self.calls = None;
            }
            Effect::UpdateMasters(masters) => {
                self.masters.send_replace(masters);
            }
            Effect::Launch(launch) => {
                fail_point::pass("launch-begins");
                self.containers.launch(*launch);
            }
            Effect::CancelLaunch { container_id } => self.containers.give_up(&container_id),
            Effect::Probe(probe) => self.containers.probe(*probe),
            Effect::Resize { executor, limits: allowance } => self.containers.resize(&executor, &allowance),
            Effect::Kill { task, grace_ms } => {
                fail_point::pass("kill-begins");
                self.containers.kill(&Owner::Task(task), grace_ms);
            }
            Effect::Volumes { destroy, create } => self.containers.volumes(&destroy, &create),
            Effect::LaunchExecutor(launch) => {
                fail_point::pass("executor-begins");
                self.containers.launch(*launch);
            }
            Effect::KillExecutor { executor, grace_ms } => {
                self.containers.kill(&Owner::Executor(executor), grace_ms);
            }
            Effect::ExposeVolumes(show) => self.containers.show_volumes(*show),
            Effect::ExecutorForgotten { executor, container_id } => {
                tracing::debug!(%executor, container_id, "executor forgotten");
                self.containers.forget(container_id);
                fail_point::pass("executor-forgotten");
            }
            Effect::ToExecutor { connection, event } => {
                self.executors.push(connection, &event);
                fail_point::pass("executor-told");
            }
            Effect::CloseExecutor { connection } => self.executors.close(connection),
            Effect::Forgotten { task, container_id } => {
                tracing::debug!(%task, container_id, "task forgotten");
                self.containers.forget(container_id);
                fail_point::pass("task-forgotten");
            }
            Effect::WakeAt { mono_ms } => self.set_wake(mono_ms),
            Effect::Shutdown { message } => self.leaving = Some(message),
            Effect::Log(note) => {
                self.observed.see_note(&note);
                self.notes.write(&note, self.clock.now().mono_ms);
            }
        }
    }

    fn send(&mut self, call: Call) {
        let Some(calls) = &self.calls else { return };
        let room = match &call.message {
            None => None,
            Some(message) => {
                // Executors can send faster than the master accepts. Drop best-effort messages rather than lose the
                // link.
                let kib = message.data().len().div_ceil(1024).max(MESSAGE_KIB_MIN);
                let room = u32::try_from(kib).ok();
                let room = room.and_then(|kib| self.message_room.clone().try_acquire_many_owned(kib).ok());
                if room.is_none() {
                    self.observed.add(Count::DroppedMessages, 1);
                    return;
                }
                self.observed.add(Count::Messages, 1);
                room
            }
        };
        match calls.try_send(Outgoing { call, _room: room }) {
            Ok(()) => return,
            // Disconnect from a master that cannot keep up. The next registration sends it the full state.
            Err(TrySendError::Full(_)) => {
                tracing::warn!("the call queue to the master is full; reconnecting")
            }
            Err(TrySendError::Closed(_)) => {}
        }
        self.calls = None;
        self.link_lost = true;
    }
}
