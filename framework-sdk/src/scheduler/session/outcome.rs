//! Handling of call outcomes in the scheduler session: retrying, resubscribing, or reporting the failure to the
//! framework.

use super::super::event::{CallFailed, Event, Outcome};
use super::input::{Action, CallAnswer};
use super::lane::Flight;
use super::machine::{Phase, Session};
use crate::v1::scheduler::Call;
use crate::v1::scheduler::call::Type;

impl Session {
    pub(super) fn on_answered(
        &mut self,
        now_ms: u64,
        answers: Vec<(u64, CallAnswer)>,
        actions: &mut Vec<Action>,
    ) {
        let mut again = Vec::new();
        for (token, answer) in answers {
            again.extend(self.on_answer(now_ms, token, answer, actions));
        }
        // Retries keep their order and go before all queued calls.
        self.lane.push_first(again.into_iter());
    }

    /// Handles one outcome. Returns the call if it is to be retried.
    fn on_answer(
        &mut self,
        now_ms: u64,
        token: u64,
        answer: CallAnswer,
        actions: &mut Vec<Action>,
    ) -> Option<Box<Call>> {
        let flight = self.lane.answered(token)?;
        let is_current =
            flight.subscription == self.subscription && matches!(self.phase, Phase::Subscribed { .. });
        // The subscription is dropped first, so that the framework gets `Disconnected` before `CallFailed`, and calls
        // that are requeued below are not discarded.
        let (outcome, lost) = match answer {
            CallAnswer::Accepted => {
                if flight.kind == Type::Teardown {
                    self.end(Ok(()), actions);
                }
                return None;
            }
            CallAnswer::Refused { status: 400, .. } if flight.kind == Type::Teardown && is_current => {
                // Unknown framework: it is already gone, which is what was requested.
                self.end(Ok(()), actions);
                return None;
            }
            CallAnswer::Refused { status, reason } => {
                let lost = (status == 403).then(|| format!("the master returned 403: {reason}"));
                (Outcome::Refused { status, reason }, lost)
            }
            CallAnswer::NotLeading => {
                let reason = "the master is no longer the leader".to_owned();
                (Outcome::NotSent { reason: reason.clone() }, Some(reason))
            }
            CallAnswer::NotSent { reason } => (Outcome::NotSent { reason: reason.clone() }, Some(reason)),
            CallAnswer::Unknown { reason } => (Outcome::Unknown { reason: reason.clone() }, Some(reason)),
        };
        if let (Some(reason), true) = (lost, is_current) {
            self.lost(now_ms, &reason, actions);
        }
        self.on_failed(flight, is_current, outcome, actions)
    }

    fn on_failed(
        &mut self,
        flight: Flight,
        is_current: bool,
        outcome: Outcome,
        actions: &mut Vec<Action>,
    ) -> Option<Box<Call>> {
        // A late call is rejected for its stale stream ID regardless of its content, and 403 means "not subscribed".
        // Neither is a rejection of the call itself.
        let is_refused = is_current && matches!(outcome, Outcome::Refused { status, .. } if status != 403);
        match (flight.kind, flight.again) {
            // Agents retry their updates, and declined offers become invalid with the subscription anyway.
            (Type::Acknowledge | Type::Decline, _) => return None,
            (_, Some(call)) if !is_refused => {
                let is_overtaken = flight.subscription != self.subscription && self.roles.is_overtaken(&call);
                return (!is_overtaken).then_some(call);
            }
            _ => {}
        }
        if !matches!(outcome, Outcome::Unknown { .. }) {
            self.tasks.not_launched(&flight.launched);
        }
        let failed = CallFailed { call: flight.kind, task_ids: flight.task_ids, outcome };
        actions.push(Action::Deliver(Event::CallFailed(failed)));
        None
    }
}
