//! Proposal queue: passes commands to openraft in batches, in submission order and under one leadership.
//!
//! A command's position is fixed when it is submitted. Each batch is one message that openraft accepts or rejects as a
//! whole, and the next batch is sent only once that result is known. A batch rejected because the leader lease briefly
//! expired is retried while the leadership lasts; any other rejection ends the leadership. Commands are therefore never
//! reordered. Every command also carries its term, and has no effect if it is appended in another one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, ForwardReason};
use openraft::raft::WriteResult;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;

use crate::config::NodeId;
use crate::error::ProposeError;
use crate::leadership::{Gate, quorum_contact};
use crate::mutants::{self, Mutant};
use crate::status::{Applied, Lead};
use crate::types::{Answer, Command, Raft, TypeConfig};

/// Limit on the bytes of pending proposals. Each command counts as its length plus a fixed overhead.
const IN_FLIGHT_BYTES: usize = 64 << 20;
const COMMAND_OVERHEAD: usize = 256;
/// Maximum number of commands in a batch.
const BATCH: usize = 1024;
/// Size in bytes at which a batch is closed. The last command may exceed it.
const BATCH_BYTES: usize = 4 << 20;
/// Poll interval for an expired lease, in case the metrics do not change.
const LEASE_POLL: Duration = Duration::from_millis(20);

type Outcome = Result<Applied, ProposeError>;
type RaftOutcome = Result<WriteResult<TypeConfig>, Fatal<TypeConfig>>;

/// A queued proposal.
struct Submitted {
    lead: Lead,
    command: Bytes,
    outcome: oneshot::Sender<Outcome>,
}

/// Handle for submitting commands. Clones share one queue.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::UnboundedSender<Submitted>,
    gate: Arc<Gate>,
    in_flight: Arc<Semaphore>,
    limit: usize,
}

impl Proposer {
    /// Returns the proposer and the task that drains its queue.
    pub(crate) fn new(
        node_id: NodeId,
        raft: Raft,
        gate: Arc<Gate>,
        lease: Duration,
        limit: usize,
    ) -> (Proposer, impl Future<Output = ()> + Send) {
        // Bounded by the semaphore: every queued proposal holds permits.
        let (queue, submitted) = mpsc::unbounded_channel();
        let feeder = Feeder { node_id, raft, gate: Arc::clone(&gate), lease, answering: JoinSet::new() };
        let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_BYTES));
        (Proposer { queue, gate, in_flight, limit }, feeder.run(submitted))
    }

    /// Submits the command immediately and returns a future for its outcome.
    pub(crate) fn propose(
        &self,
        lead: &Lead,
        command: Bytes,
    ) -> impl Future<Output = Outcome> + Send + use<> {
        let submitted = self.submit(lead.clone(), command);
        let (gate, lead) = (Arc::clone(&self.gate), lead.clone());
        async move {
            let (outcome, _permit) = submitted?;
            let unknown = |text: &str| Err(ProposeError::Unknown(text.to_owned()));
            tokio::select! {
                biased;
                outcome = outcome => outcome.unwrap_or_else(|_| unknown("the store stopped")),
                () = gate.ended(&lead) => unknown("the leadership ended before the outcome was known"),
            }
        }
    }

    fn submit(
        &self,
        lead: Lead,
        command: Bytes,
    ) -> Result<(oneshot::Receiver<Outcome>, OwnedSemaphorePermit), ProposeError> {
        if command.len() > self.limit {
            return Err(ProposeError::TooLarge { bytes: command.len(), limit: self.limit });
        }
        if !self.gate.holds(&lead) {
            return Err(not_leading(&self.gate));
        }
        self.gate.health().admit(lead.serial)?;
        let weight = u32::try_from(command.len() + COMMAND_OVERHEAD).unwrap_or(u32::MAX);
        let Ok(permit) = Arc::clone(&self.in_flight).try_acquire_many_owned(weight) else {
            return Err(ProposeError::Busy);
        };
        let (outcome, receiver) = oneshot::channel();
        let queued = self.queue.send(Submitted { lead, command, outcome });
        queued.map_err(|_| ProposeError::NotLeading { leader: None })?;
        Ok((receiver, permit))
    }
}

fn not_leading(gate: &Gate) -> ProposeError {
    ProposeError::NotLeading { leader: gate.other_leader() }
}

/// Task that passes batches to openraft.
struct Feeder {
    node_id: NodeId,
    raft: Raft,
    gate: Arc<Gate>,
    lease: Duration,
    /// One task for each accepted batch whose outcomes are pending.
    answering: JoinSet<()>,
}

impl Feeder {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Submitted>) {
        let mut received = Vec::with_capacity(BATCH);
        let mut open = VecDeque::new();
        while queue.recv_many(&mut received, BATCH).await > 0 {
            open.extend(received.drain(..));
            while !open.is_empty() {
                while self.answering.try_join_next().is_some() {}
                if self.feed(&mut open).await.is_none() {
                    // Raft has stopped. Dropping the queue notifies the waiters.
                    return;
                }
            }
        }
    }

    /// Passes a batch from the front of the queue to openraft. A batch that must be retried stays in the queue.
    async fn feed(&mut self, open: &mut VecDeque<Submitted>) -> Option<()> {
        let lead = open.front()?.lead.clone();
        self.await_lease(&lead).await;
        if !self.gate.holds(&lead) {
            let over = open.iter().take_while(|s| s.lead == lead).count();
            self.refuse(open.drain(..over));
            return Some(());
        }
        let mut bytes = 0;
        let fits = |s: &&Submitted| {
            let room = bytes < BATCH_BYTES;
            bytes += s.command.len();
            room && s.lead == lead
        };
        let count = open.iter().take_while(fits).count();
        let commands = open.iter().take(count).map(|s| Command { term: lead.term, bytes: s.command.clone() });
        let mut outcomes = self.raft.client_write_many(commands.collect::<Vec<_>>()).await.ok()?;
        // Openraft handles messages in order, so after this call the whole batch is either appended or rejected.
        self.raft.with_raft_state(|_| ()).await.ok()?;
        let first = tokio::task::unconstrained(outcomes.next()).now_or_never().flatten();
        if let Some(Ok(Err(ClientWriteError::ForwardToLeader(forward)))) = &first {
            if forward.reason != ForwardReason::LeaseExpired {
                self.gate.refused(&lead);
                self.refuse(open.drain(..count));
            }
            return Some(());
        }
        let waiting: Vec<_> = open.drain(..count).map(|s| s.outcome).collect();
        let outcomes = futures::stream::iter(first).chain(outcomes).boxed();
        self.answering.spawn(answer(outcomes, waiting, lead, Arc::clone(&self.gate)));
        Some(())
    }

    fn refuse(&self, refused: impl Iterator<Item = Submitted>) {
        for submitted in refused {
            // The caller may have stopped waiting.
            drop(submitted.outcome.send(Err(not_leading(&self.gate))));
        }
    }

    /// Waits until the leader lease is valid or the leadership has ended.
    async fn await_lease(&self, lead: &Lead) {
        let mut metrics = self.raft.metrics();
        while self.gate.holds(lead) {
            let valid = {
                let metrics = metrics.borrow_watched();
                let alone = metrics.membership_config.membership().voter_ids().eq([self.node_id]);
                // Leave a margin, because openraft checks the lease slightly later.
                alone || quorum_contact(&metrics).is_some_and(|age| age < self.lease * 3 / 4)
            };
            if valid {
                return;
            }
            tokio::select! {
                biased;
                () = self.gate.ended(lead) => return,
                changed = metrics.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(LEASE_POLL) => {}
            }
        }
    }
}

/// Forwards each outcome of a batch to its waiter as soon as it is known.
async fn answer(
    mut outcomes: BoxStream<'static, RaftOutcome>,
    waiting: Vec<oneshot::Sender<Outcome>>,
    lead: Lead,
    gate: Arc<Gate>,
) {
    for waiter in waiting {
        // No outcome means that Raft has stopped. Dropping the waiters notifies them.
        let Some(Ok(outcome)) = outcomes.next().await else { return };
        let outcome = match outcome {
            Ok(response) => match response.response {
                Answer::Applied(answer) => Ok(Applied { index: response.log_id.index, answer }),
                Answer::Stale => Err(not_leading(&gate)),
            },
            Err(ClientWriteError::ForwardToLeader(_)) => Err(not_leading(&gate)),
            // Another leader replaced the entry in this log, but it may have been committed elsewhere.
            Err(_) if mutants::on(Mutant::RefuseReplaced) => Err(not_leading(&gate)),
            Err(e) => Err(ProposeError::Unknown(e.to_string())),
        };
        if matches!(outcome, Err(ProposeError::NotLeading { .. })) {
            gate.refused(&lead);
        }
        // The caller may have stopped waiting.
        drop(waiter.send(outcome));
    }
}

#[cfg(test)]
mod tests {
    use openraft::errors::ForwardToLeader;

    use super::*;

    /// Another replica that has the entry may still become the leader and commit it.
    #[tokio::test]
    async fn a_command_whose_entry_was_replaced_has_an_unknown_outcome() {
        let replaced: RaftOutcome = Ok(Err(ClientWriteError::LogEntryDiscarded(ForwardToLeader::empty())));
        let (waiter, outcome) = oneshot::channel();
        let lead = Lead { term: 1, node_id: 1, serial: 1 };
        let gate = Gate::new(Duration::from_secs(1));
        answer(futures::stream::iter([replaced]).boxed(), vec![waiter], lead, gate).await;
        let told = outcome.await.unwrap();
        assert!(matches!(told, Err(ProposeError::Unknown(_))), "{told:?}");
    }
}
