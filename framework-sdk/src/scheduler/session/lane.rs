//! Outgoing call queue of the scheduler session: ordering and batching.
//!
//! Only one request is in flight at a time, because order matters: REVIVE after SUPPRESS differs from SUPPRESS after
//! REVIVE. Acknowledgements are independent and are sent in parallel. Calls that are queued while a request is in
//! flight are batched into the next one, if the master supports batching.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tepui_proto::wire::WireMessage;

use super::super::calls;
use super::super::event::{CallFailed, Outcome};
use crate::v1;
use crate::v1::scheduler::Call;
use crate::v1::scheduler::call::Type;

/// Maximum concurrent acknowledgement requests. All but the first are sent only when their batch is full.
const ACKNOWLEDGING_LIMIT: usize = 32;
/// Maximum protobuf size of a batch. A larger call is sent alone.
const TOGETHER_BYTES: usize = 1 << 20;
/// Maximum number of queued calls before the framework has to wait.
pub(super) const QUEUE_LIMIT: usize = 1024;

/// A call in flight.
#[derive(Debug, Clone)]
pub(super) struct Flight {
    pub(super) kind: Type,
    pub(super) launched: Vec<(v1::TaskId, Option<v1::AgentId>)>,
    pub(super) task_ids: Vec<v1::TaskId>,
    /// The call itself, if it is idempotent and may be retried.
    pub(super) again: Option<Box<Call>>,
    /// The subscription that it belongs to.
    pub(super) subscription: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Lane {
    /// Maximum calls per request. 0 is treated as 1.
    pub(super) together: usize,
    queue: VecDeque<Box<Call>>,
    acknowledgements: VecDeque<Box<Call>>,
    flights: BTreeMap<u64, Flight>,
    /// Token of the last call of the ordered request in flight.
    busy: Option<u64>,
    /// Token of the last call of each acknowledgement request in flight.
    acknowledging: BTreeSet<u64>,
    next_token: u64,
}

/// Returns whether a call type is idempotent.
fn may_repeat(kind: Type) -> bool {
    matches!(
        kind,
        Type::Kill | Type::Reconcile | Type::Revive | Type::Suppress | Type::Teardown | Type::Shutdown
    )
}

/// Returns whether a call must be sent in a request of its own, because it is slow or changes the meaning of other
/// calls.
fn travels_alone(call: &Call) -> bool {
    matches!(kind_of(call), Type::Subscribe | Type::UpdateFramework | Type::Teardown | Type::Unknown)
}

fn length<M: WireMessage>(message: &M) -> usize {
    message.encoded_len()
}

pub(super) fn kind_of(call: &Call) -> Type {
    call.r#type.and_then(|kind| Type::try_from(kind).ok()).unwrap_or(Type::Unknown)
}

impl Lane {
    pub(super) fn push(&mut self, call: Box<Call>) {
        if kind_of(&call) == Type::Acknowledge {
            self.acknowledgements.push_back(call);
        } else {
            self.queue.push_back(call);
        }
    }

    /// Puts calls at the front of the queue, in the given order.
    pub(super) fn push_first(&mut self, calls: impl DoubleEndedIterator<Item = Box<Call>>) {
        calls.rev().for_each(|call| self.queue.push_front(call));
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.len() >= QUEUE_LIMIT || self.acknowledgements.len() >= QUEUE_LIMIT
    }

    /// Returns whether any call is queued or in flight.
    pub(super) fn is_busy(&self) -> bool {
        !self.flights.is_empty() || !self.queue.is_empty() || !self.acknowledgements.is_empty()
    }

    /// Returns the calls of the next request to send on `subscription`, with their tokens.
    pub(super) fn next(&mut self, subscription: u64) -> Option<Vec<(u64, Box<Call>)>> {
        let together = self.together.max(1);
        let waiting = self.acknowledgements.len();
        let limit = if waiting >= together { ACKNOWLEDGING_LIMIT } else { 1 };
        let acknowledges = waiting > 0 && self.acknowledging.len() < limit;
        let calls: VecDeque<Box<Call>> = if acknowledges {
            self.acknowledgements.drain(..waiting.min(together)).collect()
        } else if self.busy.is_none() {
            let count = self.next_in_order(together);
            self.queue.drain(..count).collect()
        } else {
            return None;
        };
        let calls: Vec<_> = calls.into_iter().map(|call| (self.depart(&call, subscription), call)).collect();
        let last = calls.last()?.0;
        if acknowledges {
            self.acknowledging.insert(last);
        } else {
            self.busy = Some(last);
        }
        Some(calls)
    }

    /// Returns how many calls at the front of the queue fit into one request.
    fn next_in_order(&self, together: usize) -> usize {
        let alone = self.queue.front().is_some_and(|first| travels_alone(first));
        if alone || together == 1 || self.queue.len() < 2 {
            return self.queue.len().min(1);
        }
        let mut bytes = 0;
        let fitting = self.queue.iter().take(together).take_while(|call| {
            bytes += length::<Call>(call);
            bytes <= TOGETHER_BYTES && !travels_alone(call)
        });
        fitting.count().max(1)
    }

    /// Records a call as in flight and returns its token.
    fn depart(&mut self, call: &Call, subscription: u64) -> u64 {
        let token = self.next_token;
        self.next_token += 1;
        let kind = kind_of(call);
        let flight = Flight {
            kind,
            launched: calls::launched(call),
            task_ids: calls::concerned(call),
            again: may_repeat(kind).then(|| Box::new(call.clone())),
            subscription,
        };
        self.flights.insert(token, flight);
        token
    }

    /// Removes a completed call and returns its record.
    pub(super) fn answered(&mut self, token: u64) -> Option<Flight> {
        let flight = self.flights.remove(&token)?;
        if self.busy == Some(token) {
            self.busy = None;
        }
        self.acknowledging.remove(&token);
        Some(flight)
    }

    /// Handles the loss of the subscription: drops the calls that are invalid on a new one, and returns the failures to
    /// report to the framework. Calls in flight no longer block the queue, because the master rejects them if they
    /// arrive late.
    pub(super) fn lost(&mut self, reason: &str) -> Vec<CallFailed> {
        self.busy = None;
        self.acknowledging.clear();
        // Agents retry their updates, which triggers these acknowledgements again.
        self.acknowledgements.clear();
        let mut failed = Vec::new();
        self.queue.retain(|call| {
            let kind = kind_of(call);
            if may_repeat(kind) {
                return true;
            }
            if kind != Type::Decline {
                failed.push(CallFailed {
                    call: kind,
                    task_ids: calls::concerned(call),
                    outcome: Outcome::NotSent { reason: reason.to_owned() },
                });
            }
            false
        });
        failed
    }
}
