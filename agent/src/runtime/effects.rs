//! Effect dispatch: hands each effect of the core to the component that performs it.

use tepui_agent_core::Effect;
use tepui_proto::tepui::agent_link::Call;
use tokio::sync::mpsc::error::TrySendError;

use super::EventLoop;
use crate::containerizer::ContainerOwner;
use crate::fail_point;
use crate::loop_handle::OutgoingCall;
use crate::stats::Counter;

/// Minimum budget that a framework message takes, so that the number of queued messages is bounded too.
const MIN_MESSAGE_KIB: usize = 64;

impl EventLoop {
    pub(super) fn perform(&mut self, effect: Effect) {
        self.stats.record_effect(&effect);

        // The tasks of the containerizer may block on the disk. A kill must not wait behind them.
        let is_kill = matches!(effect, Effect::Kill { .. } | Effect::KillExecutor { .. });
        let file_runtime = self.file_runtime.clone();
        let _entered = (!is_kill).then(|| file_runtime.enter());

        match effect {
            Effect::Checkpoint { id, record } => self.journal.buffer(id, record),
            Effect::Send(call) => {
                let is_update = call.update.is_some();
                self.send(*call);
                if is_update {
                    fail_point::hit("update-sent");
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
                fail_point::hit("launch-begins");
                self.containers.launch(*launch);
            }
            Effect::CancelLaunch { container_id } => self.containers.cancel_launch(&container_id),
            Effect::Probe(probe) => self.containers.run_check(*probe),
            Effect::Resize { executor, limits } => self.containers.resize(&executor, &limits),
            Effect::Kill { task, grace_ms } => {
                fail_point::hit("kill-begins");
                self.containers.kill(&ContainerOwner::Task(task), grace_ms);
            }
            Effect::Volumes { destroy, create } => {
                self.journal.prepare(self.containers.plan_volume_update(destroy, create))
            }
            Effect::LaunchExecutor(launch) => {
                fail_point::hit("executor-begins");
                self.containers.launch(*launch);
            }
            Effect::KillExecutor { executor, grace_ms } => {
                self.containers.kill(&ContainerOwner::Executor(executor), grace_ms);
            }
            Effect::ExposeVolumes(request) => self.containers.expose_volumes(*request),
            Effect::ExecutorForgotten { executor, container_id } => {
                tracing::debug!(%executor, container_id, "executor forgotten");
                self.containers.forget(container_id);
                fail_point::hit("executor-forgotten");
            }
            Effect::ToExecutor { connection, event } => {
                self.executors.push(connection, &event);
                fail_point::hit("executor-told");
            }
            Effect::CloseExecutor { connection } => self.executors.close(connection),
            Effect::Forgotten { task, container_id } => {
                tracing::debug!(%task, container_id, "task forgotten");
                self.containers.forget(container_id);
                fail_point::hit("task-forgotten");
            }
            Effect::WakeAt { mono_ms } => self.set_wake(mono_ms),
            Effect::Shutdown { message } => self.shutdown_message = Some(message),
            Effect::Log(entry) => {
                self.stats.record_event(&entry);
                self.logger.write(&entry, self.clock.now().mono_ms);
            }
        }
    }

    fn send(&mut self, call: Call) {
        let Some(calls) = &self.calls else { return };

        let permit = match &call.message {
            None => None,
            Some(message) => {
                // Executors can send faster than the master accepts. Drop best-effort messages rather than lose the
                // link.
                let kib = message.data().len().div_ceil(1024).max(MIN_MESSAGE_KIB);
                let permit = u32::try_from(kib).ok();
                let permit =
                    permit.and_then(|kib| self.message_budget.clone().try_acquire_many_owned(kib).ok());
                if permit.is_none() {
                    self.stats.add(Counter::DroppedMessages, 1);
                    return;
                }
                self.stats.add(Counter::Messages, 1);
                permit
            }
        };

        match calls.try_send(OutgoingCall { call, _permit: permit }) {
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
