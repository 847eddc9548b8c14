//! Core of the scheduler session: its phases, and the handling of events, commands and timers.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tepui_proto::outcome::ErrorClass;

use super::super::calls;
use super::super::event::{CallFailed, Event, Outcome};
use super::call_queue::{CallQueue, kind_of};
use super::demands::DemandTracker;
use super::input::{Action, Command, Input, SessionConfig};
use super::roles::SuppressedRoles;
use super::tasks::{TaskTracker, UpdateAction};
use crate::backoff::Backoff;
use crate::v1;
use crate::v1::scheduler::call::Type;
use crate::v1::scheduler::event::Type as EventType;
use crate::v1::scheduler::{Call, Event as WireEvent};

/// Mesos' default heartbeat interval, for masters that do not report theirs.
const DEFAULT_HEARTBEAT_MS: u64 = 15_000;
/// A subscription that lasted this long resets the backoff.
const BACKOFF_RESET_MS: u64 = 1_000;
/// Implicit reconciliation has no last response, and a new leader holds it for agents that are not back. After a
/// shorter subscription, it is therefore repeated.
const MAX_RECONCILIATION_MS: u64 = 120_000;

/// State machine of a framework's subscription.
#[derive(Debug)]
pub struct Session {
    config: SessionConfig,
    pub(super) phase: Phase,
    backoff: Backoff,
    rng: SmallRng,
    pub(super) roles: SuppressedRoles,
    pub(super) tasks: TaskTracker,
    pub(super) demands: DemandTracker,
    pub(super) queue: CallQueue,
    /// Subscription counter, used to recognize responses to calls of earlier subscriptions.
    pub(super) subscription: u64,
    pub(super) tearing_down: bool,
    abandoned: bool,
    /// Whether the master may know tasks of an earlier process that it has not reported to this session yet.
    may_inherit_tasks: bool,
    reconcile_wait_ms: u64,
    /// The error classes of the next `Input::Answered`, by token.
    pub(super) error_classes: BTreeMap<u64, ErrorClass>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Phase {
    Waiting {
        until_ms: u64,
    },
    Opening,
    AwaitingSubscribed {
        stream_id: String,
        until_ms: u64,
    },
    Subscribed {
        stream_id: String,
        since_ms: u64,
        interval_ms: u64,
        last_event_ms: u64,
        reconcile_at_ms: Option<u64>,
    },
    Ended,
}

impl Session {
    /// Creates a session. `seed` seeds the backoff jitter. The first input should be [`Input::Tick`].
    pub fn new(config: SessionConfig, seed: u64) -> Self {
        let milliseconds = Duration::from_millis;
        Session {
            phase: Phase::Waiting { until_ms: 0 },
            backoff: Backoff::new(milliseconds(config.retry_initial_ms), milliseconds(config.retry_max_ms)),
            rng: SmallRng::seed_from_u64(seed),
            roles: SuppressedRoles::new(&config.framework, &config.suppressed_roles),
            tasks: TaskTracker::default(),
            demands: DemandTracker::default(),
            queue: CallQueue::default(),
            subscription: 0,
            error_classes: BTreeMap::new(),
            tearing_down: false,
            abandoned: false,
            may_inherit_tasks: config.framework.id.as_ref().is_some_and(|id| !id.value().is_empty()),
            reconcile_wait_ms: config.reconcile_initial_ms,
            config,
        }
    }

    /// Handles one input and returns the resulting actions. `now_ms` must be monotonic.
    pub fn handle(&mut self, now_ms: u64, input: Input) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.phase == Phase::Ended {
            return actions;
        }

        match input {
            Input::Tick => {}
            Input::Opened { stream_id } => self.on_opened(now_ms, stream_id),
            Input::OpenFailed { reason, fatal: true } => self.on_rejected(reason, &mut actions),
            Input::OpenFailed { reason, fatal: false } | Input::StreamEnded { reason } => {
                self.on_disconnected(now_ms, &reason, &mut actions);
            }
            Input::Event(event) => self.on_event(now_ms, *event, &mut actions),
            Input::Answered { answers } => self.on_outcomes(now_ms, answers, &mut actions),
            Input::Command(command) => self.on_command(now_ms, command, &mut actions),
        }

        self.on_timers(now_ms, &mut actions);
        self.send_queued(&mut actions);
        self.send_demands(now_ms, &mut actions);

        let is_subscribed = matches!(self.phase, Phase::Subscribed { .. });
        if self.abandoned && !self.tearing_down && !(is_subscribed && self.queue.is_busy()) {
            self.end(Ok(()), &mut actions);
        }
        actions
    }

    /// Returns the latest time at which the next [`Input::Tick`] is due.
    pub fn wake_at_ms(&self) -> Option<u64> {
        match &self.phase {
            Phase::Waiting { until_ms } | Phase::AwaitingSubscribed { until_ms, .. } => Some(*until_ms),
            Phase::Subscribed { interval_ms, last_event_ms, reconcile_at_ms, .. } => {
                let timeout_at_ms = last_event_ms.saturating_add(self.heartbeat_timeout_ms(*interval_ms));
                [Some(timeout_at_ms), *reconcile_at_ms, self.demands_due_at_ms()].into_iter().flatten().min()
            }
            Phase::Opening | Phase::Ended => None,
        }
    }

    /// Returns whether there is room for another command. Otherwise the framework has to wait.
    pub fn wants_commands(&self) -> bool {
        !self.queue.is_full()
    }

    /// Sets the maximum number of calls per request. 0 and 1 disable batching, as Apache Mesos requires.
    pub fn set_max_batch_calls(&mut self, calls: usize) {
        self.queue.max_batch_calls = calls;
    }

    /// Former name of [`Self::set_max_batch_calls`].
    #[deprecated(note = "renamed to `set_max_batch_calls`")]
    pub fn take_together(&mut self, calls: usize) {
        self.set_max_batch_calls(calls)
    }

    /// Returns whether the framework has requested its teardown.
    pub fn is_leaving(&self) -> bool {
        self.tearing_down
    }

    /// Resets the heartbeat timer after the driver deliberately paused reading the stream.
    pub fn reset_heartbeat_timer(&mut self, now_ms: u64) {
        if let Phase::Subscribed { last_event_ms, .. } = &mut self.phase {
            *last_event_ms = now_ms;
        }
    }

    /// Former name of [`Self::reset_heartbeat_timer`].
    #[deprecated(note = "renamed to `reset_heartbeat_timer`")]
    pub fn was_not_listening(&mut self, now_ms: u64) {
        self.reset_heartbeat_timer(now_ms)
    }

    fn heartbeat_timeout_ms(&self, interval_ms: u64) -> u64 {
        interval_ms.saturating_mul(u64::from(self.config.missed_heartbeats))
    }

    fn on_timers(&mut self, now_ms: u64, actions: &mut Vec<Action>) {
        match &mut self.phase {
            Phase::Waiting { until_ms } if *until_ms <= now_ms => {
                self.phase = Phase::Opening;
                let call = calls::subscribe(self.config.framework.clone(), self.roles.suppressed());
                actions.push(Action::Open { call: Box::new(call) });
            }
            Phase::AwaitingSubscribed { until_ms, .. } if *until_ms <= now_ms => {
                self.on_disconnected(now_ms, "timed out waiting for SUBSCRIBED", actions);
            }
            Phase::Subscribed { interval_ms, last_event_ms, .. } => {
                let timeout_at_ms = last_event_ms
                    .saturating_add(interval_ms.saturating_mul(u64::from(self.config.missed_heartbeats)));
                if timeout_at_ms <= now_ms {
                    let reason = format!("no heartbeat for {} ms", now_ms - *last_event_ms);
                    self.on_disconnected(now_ms, &reason, actions);
                } else {
                    self.retry_reconciliation(now_ms);
                }
            }
            _ => {}
        }
    }

    /// Retries reconciliation. Mesos sends no update for a task whose agent has not re-registered yet.
    fn retry_reconciliation(&mut self, now_ms: u64) {
        let Phase::Subscribed { reconcile_at_ms, .. } = &mut self.phase else { return };
        if reconcile_at_ms.is_none_or(|reconcile_at_ms| reconcile_at_ms > now_ms) {
            return;
        }

        if self.tasks.is_reconciling() {
            if !self.tasks.is_mid_round() {
                self.reconcile_wait_ms = (self.reconcile_wait_ms * 2).min(self.config.reconcile_max_ms);
            }
            let reconciles = self.tasks.next_reconcile_calls();
            *reconcile_at_ms = self.tasks.next_reconcile_ms(now_ms, self.reconcile_wait_ms);
            self.queue.push_front(reconciles.into_iter().map(Box::new));
        } else {
            *reconcile_at_ms = None;
        }
    }

    fn on_opened(&mut self, now_ms: u64, stream_id: String) {
        let until_ms = now_ms.saturating_add(self.config.greeting_ms);
        self.phase = Phase::AwaitingSubscribed { stream_id, until_ms };
    }

    fn on_event(&mut self, now_ms: u64, event: WireEvent, actions: &mut Vec<Action>) {
        if let Phase::Subscribed { last_event_ms, .. } = &mut self.phase {
            *last_event_ms = now_ms;
        }

        let kind = event.r#type.and_then(|kind| EventType::try_from(kind).ok()).unwrap_or(EventType::Unknown);
        let deliver = match kind {
            EventType::Subscribed => {
                return self.on_subscribed(now_ms, event.subscribed.unwrap_or_default(), actions);
            }
            EventType::Error => {
                let message = event.error.and_then(|error| error.message);
                return self.on_rejected(message.unwrap_or_else(|| "no reason given".to_owned()), actions);
            }
            EventType::Update => {
                return self.on_update(now_ms, event.update.and_then(|update| update.status), actions);
            }
            EventType::Offers => event.offers.map(|offers| Event::Offers(offers.offers)),
            EventType::InverseOffers => {
                event.inverse_offers.map(|offers| Event::InverseOffers(offers.inverse_offers))
            }
            EventType::Rescind => event.rescind.and_then(|rescind| rescind.offer_id).map(Event::Rescind),
            EventType::RescindInverseOffer => event
                .rescind_inverse_offer
                .and_then(|rescind| rescind.inverse_offer_id)
                .map(Event::RescindInverseOffer),
            EventType::UpdateOperationStatus => event
                .update_operation_status
                .and_then(|update| update.status)
                .map(|status| Event::OperationUpdate(Box::new(status))),
            EventType::Message => event.message.map(Event::Message),
            EventType::Failure => event.failure.map(Event::Failure),
            // Event types of a newer protocol version are ignored.
            EventType::Heartbeat | EventType::Unknown => None,
        };
        actions.extend(deliver.map(Action::Deliver));
    }

    fn on_subscribed(
        &mut self,
        now_ms: u64,
        subscribed: v1::scheduler::event::Subscribed,
        actions: &mut Vec<Action>,
    ) {
        let Phase::AwaitingSubscribed { stream_id, .. } = &self.phase else { return };
        let interval_ms = match subscribed.heartbeat_interval_seconds {
            Some(seconds) if seconds.is_finite() && seconds > 0.0 => (seconds * 1000.0) as u64,
            _ => DEFAULT_HEARTBEAT_MS,
        };
        let framework_id = subscribed.framework_id.unwrap_or_default();
        self.config.framework.id = Some(framework_id.clone());

        self.reconcile_wait_ms = self.config.reconcile_initial_ms;
        self.tasks.reconcile_all();
        let mut reconciles = self.tasks.next_reconcile_calls();
        if self.may_inherit_tasks {
            reconciles.push(calls::reconcile(Vec::new()));
        }
        let reconcile_at_ms = self.tasks.next_reconcile_ms(now_ms, self.reconcile_wait_ms);
        self.queue.push_front(reconciles.into_iter().map(Box::new));

        self.demands.restate();

        let again = self.subscription > 0;
        self.subscription += 1;
        let stream_id = stream_id.clone();
        self.phase = Phase::Subscribed {
            stream_id,
            since_ms: now_ms,
            interval_ms,
            last_event_ms: now_ms,
            reconcile_at_ms,
        };

        let master = subscribed.master_info.map(Box::new);
        actions.push(Action::Deliver(Event::Subscribed { framework_id, master, again }));
    }

    fn on_update(&mut self, now_ms: u64, status: Option<v1::TaskStatus>, actions: &mut Vec<Action>) {
        let Some(status) = status else { return };
        match self.tasks.on_update(&status) {
            UpdateAction::Deliver => actions.push(Action::Deliver(Event::Update(Box::new(status)))),
            UpdateAction::AcknowledgeAgain(command) => self.on_command(now_ms, command, actions),
            UpdateAction::Drop => {}
        }
    }

    fn on_command(&mut self, now_ms: u64, command: Command, actions: &mut Vec<Action>) {
        match command {
            Command::Stop => self.end(Ok(()), actions),
            Command::Abandon => self.abandoned = true,
            Command::Acknowledge { agent_id, task_id, uuid } => {
                self.tasks.acknowledged(&uuid);
                // Without a subscription the acknowledgement is dropped. It is sent when the agent retries the update.
                if matches!(self.phase, Phase::Subscribed { .. }) {
                    self.queue.push(Box::new(calls::acknowledge(agent_id, task_id, uuid)));
                }
            }
            Command::Call(call) => self.on_call(now_ms, call, actions),
        }
    }

    fn on_call(&mut self, now_ms: u64, call: Box<Call>, actions: &mut Vec<Action>) {
        let kind = kind_of(&call);
        let is_subscribed = matches!(self.phase, Phase::Subscribed { .. });
        match kind {
            Type::Suppress => self.roles.suppress(call.suppress.as_ref().map_or(&[], |call| &call.roles)),
            Type::Revive => self.roles.revive(call.revive.as_ref().map_or(&[], |call| &call.roles)),
            Type::Reconcile => {
                // The framework's implicit reconciliation cancels ours, but does not cover tasks that the master does
                // not know. So send the rest of our round now.
                let for_all = call.reconcile.as_ref().is_none_or(|reconcile| reconcile.tasks.is_empty());
                while for_all && is_subscribed && self.tasks.is_mid_round() {
                    self.queue.push_front(self.tasks.next_reconcile_calls().into_iter().map(Box::new));
                }
                self.tasks.on_framework_reconcile(&call);
            }
            Type::Teardown => {
                self.tearing_down = true;
                if self.config.framework.id.is_none() && !is_subscribed {
                    return self.end(Ok(()), actions);
                }
            }
            Type::Request if self.demands.on_request(now_ms, &call) => return,
            Type::Accept if is_subscribed => {
                self.tasks.track_launches(&calls::launched_tasks(&call));
                self.demands.on_accept(now_ms, &call);
            }
            // The offers that this call refers to became invalid with the last subscription.
            Type::Accept | Type::Message | Type::Unknown if !is_subscribed => {
                let outcome = Outcome::NotSent { reason: "not subscribed".to_owned() };
                let failed = CallFailed { call: kind, task_ids: calls::affected_tasks(&call), outcome };
                return actions.push(Action::Deliver(Event::CallFailed(failed)));
            }
            Type::Decline if !is_subscribed => return,
            _ => {}
        }

        self.queue.push(call);
    }

    pub(super) fn send_queued(&mut self, actions: &mut Vec<Action>) {
        let Phase::Subscribed { stream_id, .. } = &self.phase else { return };
        while let Some(mut calls) = self.queue.next(self.subscription) {
            for (_, call) in &mut calls {
                call.framework_id = self.config.framework.id.clone();
            }
            actions.push(Action::Send { stream_id: stream_id.clone(), calls });
        }
    }

    /// Returns when the demands are to be sent. At most one REQUEST is queued, and the next waits until it has left.
    fn demands_due_at_ms(&self) -> Option<u64> {
        let due_at_ms = self.demands.due_at_ms()?;
        let is_subscribed = matches!(self.phase, Phase::Subscribed { .. });
        (is_subscribed && !self.tearing_down && !self.queue.contains(Type::Request)).then_some(due_at_ms)
    }

    /// Queues a due REQUEST behind every ACCEPT that it accounts for.
    fn send_demands(&mut self, now_ms: u64, actions: &mut Vec<Action>) {
        if self.demands_due_at_ms().is_some()
            && let Some(call) = self.demands.take_due(now_ms)
        {
            self.queue.push(Box::new(call));
            self.send_queued(actions);
        }
    }

    /// Drops the subscription and schedules the next attempt.
    pub(super) fn on_disconnected(&mut self, now_ms: u64, reason: &str, actions: &mut Vec<Action>) {
        match &self.phase {
            Phase::Subscribed { since_ms, .. } => {
                if now_ms.saturating_sub(*since_ms) >= BACKOFF_RESET_MS {
                    self.backoff.reset();
                }
                if now_ms.saturating_sub(*since_ms) >= MAX_RECONCILIATION_MS {
                    self.may_inherit_tasks = false;
                }

                actions.push(Action::Close);
                for failed in self.queue.on_disconnected(reason) {
                    if failed.call == Type::Request && self.demands.is_active() {
                        continue;
                    }

                    let launched: Vec<_> = failed.task_ids.iter().map(|id| (id.clone(), None)).collect();
                    self.tasks.forget_launches(&launched);
                    actions.push(Action::Deliver(Event::CallFailed(failed)));
                }
                actions.push(Action::Deliver(Event::Disconnected { reason: reason.to_owned() }));
            }
            Phase::AwaitingSubscribed { .. } => actions.push(Action::Close),
            Phase::Opening => {}
            Phase::Waiting { .. } | Phase::Ended => return,
        }

        let wait_ms = self.backoff.next(self.rng.random()).as_millis();
        let until_ms = now_ms.saturating_add(u64::try_from(wait_ms).unwrap_or(u64::MAX));
        self.phase = Phase::Waiting { until_ms };
    }

    fn on_rejected(&mut self, message: String, actions: &mut Vec<Action>) {
        // After a teardown request, an error that the framework was removed means success.
        if self.tearing_down && self.subscription > 0 {
            return self.end(Ok(()), actions);
        }
        actions.push(Action::Deliver(Event::Error(message.clone())));
        self.end(Err(message), actions);
    }

    pub(super) fn end(&mut self, result: Result<(), String>, actions: &mut Vec<Action>) {
        if self.phase == Phase::Ended {
            return;
        }

        if matches!(self.phase, Phase::AwaitingSubscribed { .. } | Phase::Subscribed { .. }) {
            actions.push(Action::Close);
        }
        self.phase = Phase::Ended;
        actions.push(Action::End(result));
    }
}
