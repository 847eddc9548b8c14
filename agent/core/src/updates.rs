//! Reliable delivery of status updates.
//!
//! Updates are checkpointed, sent one at a time per task, and resent until acknowledged. A task is forgotten once its
//! terminal update is acknowledged.

use std::iter;

use tepui_proto::tepui::agent_link::{Call, call, event};
use tepui_proto::v1;

use crate::agent::{Agent, Awaiting, Turn};
use crate::checkpoint::{Acknowledged, Forgotten, Kind, Updated};
use crate::link::LinkState;
use crate::status::{News, of_task};
use crate::task::Phase;
use crate::timers::Timer;
use crate::view::CompletedTask;
use crate::{Effect, Note, TaskKey};

impl Agent {
    /// Checkpoints and queues an update for a task. A terminal update finishes the task, and later updates are
    /// rejected.
    pub(crate) fn report(&mut self, turn: &mut Turn<'_>, key: &TaskKey, news: News) {
        let Some(task) = self.tasks.get_mut(key) else { return };
        if task.phase == Phase::Done {
            turn.odd(format!("task {key} is already terminal; ignored {}", news.state.as_str_name()));
            return;
        }
        let state = news.state;
        let mut status = of_task(&self.agent_id, &self.config, task, news, turn.now);
        status.uuid = Some(self.ids.uuid());
        turn.note(Note::TaskState { task: key.clone(), state });
        if state.is_terminal() {
            task.phase = Phase::Done;
            let executor = task.executor.clone();
            self.timers.cancel(&Timer::MaxCompletion(key.clone()));
            self.end_probes(key);
            if let Some(executor) = executor {
                self.resize_executor(turn, &executor);
            }
        }
        let Some(task) = self.tasks.get_mut(key) else { return };
        if task.abandoned && !state.is_terminal() {
            task.outbox.replace_latest(status);
            return;
        }
        let updated = Updated { framework_id: key.framework_id.clone(), status: Some(status.clone()) };
        let record = self.checkpoint(turn, Kind::Updated(Box::new(updated)));
        self.await_record(record, Awaiting::Updated { task: key.clone() });
        if let Some(task) = self.tasks.get_mut(key) {
            task.outbox.push(status, record);
        }
    }

    /// Sends a task's oldest update if it is durable and none is in flight. The terminal update of an abandoned task is
    /// sent only once, or not at all if the link is down.
    pub(crate) fn send_next_update(&mut self, turn: &mut Turn<'_>, key: &TaskKey) {
        let Some(task) = self.tasks.get_mut(key) else { return };
        let latest = task.outbox.durable_state(self.durable_record);
        if task.abandoned {
            if self.link.state == LinkState::Registering {
                // The pending registration may list the task, so send its terminal update right after it.
                return;
            }
            if let Some(status) = task.outbox.head(self.durable_record).cloned() {
                self.send_update(turn, key, status, latest);
                self.forget(turn, key);
            }
            return;
        }
        if self.link.state != LinkState::Up {
            return;
        }
        let Some((status, pause_ms)) =
            task.outbox.start(self.durable_record, self.config.update_retry_min_ms)
        else {
            return;
        };
        let status = status.clone();
        self.repeat_after(turn, Timer::Retry(key.clone()), pause_ms);
        self.send_update(turn, key, status, latest);
    }

    pub(crate) fn repeat_update(&mut self, turn: &mut Turn<'_>, key: &TaskKey) {
        let Some(task) = self.tasks.get_mut(key) else { return };
        let latest = task.outbox.durable_state(self.durable_record);
        let Some((status, pause_ms)) = task.outbox.repeat(self.config.update_retry_max_ms) else { return };
        let status = status.clone();
        self.repeat_after(turn, Timer::Retry(key.clone()), pause_ms);
        self.send_update(turn, key, status, latest);
    }

    /// Schedules a retry of an update that is being sent, unless retry delays start at `Input::Taken`.
    pub(crate) fn repeat_after(&mut self, turn: &Turn<'_>, timer: Timer, pause_ms: u64) {
        if !self.hears_of_taken {
            self.timers.set(timer, turn.now.mono_ms.saturating_add(pause_ms));
        }
    }

    /// Starts the retry delay of each update in a call that the master has accepted. Time spent in a busy master's
    /// queue does not indicate a slow framework, and retrying because of it would only lengthen the queue.
    pub(crate) fn on_taken(&mut self, turn: &Turn<'_>, call: &Call) {
        self.hears_of_taken = true;
        for update in iter::once(call).chain(&call.more).filter_map(|call| call.update.as_ref()) {
            let Some(status) = &update.status else { continue };
            let key = TaskKey::from_ids(update.framework_id.as_ref(), status.task_id.as_ref());
            let Some(key) = key else { continue };
            let of_task = self.tasks.get(&key).and_then(|task| task.outbox.pause_after(status.uuid()));
            let of_answer = self.answers.get(&key).and_then(|outbox| outbox.pause_after(status.uuid()));
            let timer = if of_task.is_some() { Timer::Retry(key) } else { Timer::AnswerRetry(key) };
            if let Some(pause_ms) = of_task.or(of_answer) {
                self.timers.set(timer, turn.now.mono_ms.saturating_add(pause_ms));
            }
        }
    }

    pub(crate) fn send_update(
        &self,
        turn: &mut Turn<'_>,
        key: &TaskKey,
        status: v1::TaskStatus,
        latest: v1::TaskState,
    ) {
        let update = call::Update {
            framework_id: Some(key.wire_framework_id()),
            status: Some(status),
            latest_state: Some(latest.into()),
        };
        self.send(turn, Call { update: Some(update), ..self.call(call::Type::Update) });
    }

    pub(crate) fn on_acknowledge(&mut self, turn: &mut Turn<'_>, acknowledge: event::Acknowledge) {
        let Some(key) = TaskKey::from_ids(acknowledge.framework_id.as_ref(), acknowledge.task_id.as_ref())
        else {
            turn.odd("ignored acknowledgement without a framework id or a task id");
            return;
        };
        let uuid = acknowledge.uuid.unwrap_or_default();
        let Some(task) = self.tasks.get_mut(&key) else {
            self.acknowledge_answer(&key, &uuid);
            return;
        };
        // Resent updates cause duplicate acknowledgements. Only the one for the oldest update counts.
        let Some(status) = task.outbox.acknowledge(&uuid) else { return };
        self.timers.cancel(&Timer::Retry(key.clone()));
        let acknowledged =
            Acknowledged { framework_id: key.framework_id.clone(), task_id: key.task_id.clone(), uuid };
        let record = self.checkpoint(turn, Kind::Acknowledged(acknowledged));
        if status.state().is_terminal() {
            self.forget(turn, &key);
        } else if let Some(task) = self.tasks.get_mut(&key) {
            // After a crash now, the agent would resend the acknowledged update, which must not follow the next one.
            task.outbox.hold(record);
            self.await_record(record, Awaiting::Updated { task: key });
        }
    }

    /// Removes a task, and keeps only a history entry.
    pub(crate) fn forget(&mut self, turn: &mut Turn<'_>, key: &TaskKey) {
        let Some(task) = self.tasks.remove(key) else { return };
        self.timers.cancel(&Timer::Retry(key.clone()));
        self.timers.cancel(&Timer::MaxCompletion(key.clone()));
        let forgotten = Forgotten { framework_id: key.framework_id.clone(), task_id: key.task_id.clone() };
        self.checkpoint(turn, Kind::Forgotten(forgotten));
        if task.executor.is_none() {
            turn.push(Effect::Forgotten { task: key.clone(), container_id: task.container_id.clone() });
        }
        let executor = task.executor.as_ref().and_then(|key| self.executors.get(key));
        let goes_on = executor.is_some_and(|executor| executor.container_id == task.container_id);
        let mut info = task.info;
        // The data is never displayed and may be large.
        info.data = None;
        if let Some(executor) = &mut info.executor {
            executor.data = None;
        }
        let done = CompletedTask {
            key: task.key,
            info,
            executor: task.executor,
            container_id: task.container_id,
            latest: task.outbox.latest().cloned(),
            wait_status: task.wait_status,
        };
        self.history.add_task(done, goes_on);
        self.forget_framework_without_use(&key.framework_id);
    }
}
