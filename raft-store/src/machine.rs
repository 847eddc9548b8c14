//! State machine trait that applications implement: applies commands in log order and provides frozen copies for
//! snapshots.
//!
//! A type-erased form of the trait keeps the rest of the crate free of type parameters. Neither uses openraft types.

use std::io::{Read, Write};

use bytes::Bytes;

/// One committed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Log index. Strictly increasing across calls of `apply`, with gaps because the log also holds internal entries.
    pub index: u64,
    /// The command as it was proposed.
    pub command: Bytes,
}

/// The replicated state machine. It must be deterministic: the same entries in the same order must produce the same
/// state and the same responses on every replica.
pub trait StateMachine: Send + 'static {
    /// An immutable copy of the state, made in constant time, for snapshots and reads.
    type Frozen: Send + Sync + 'static;

    /// Applies committed commands in log order and returns exactly one response for each. Called on every replica, on
    /// a blocking thread of the Raft runtime. After a restart, all entries after the last snapshot are applied again.
    fn apply(&mut self, entries: Vec<Entry>) -> Vec<Bytes>;

    /// Returns a frozen copy of the current state. Must take constant time.
    fn freeze(&self) -> Self::Frozen;

    /// Serializes a frozen copy. Runs on a blocking thread, concurrently with `apply`.
    fn write_snapshot(frozen: &Self::Frozen, out: &mut dyn Write) -> std::io::Result<()>;

    /// Handles a query that another replica sent with [`RaftStore::ask`](crate::RaftStore::ask). Runs between batches
    /// of `apply` and blocks them, so it should be fast. The response is limited to 1 MiB; the default implementation
    /// returns an empty one.
    fn answer(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }

    /// Returns whether the log may use its journal, which makes small commits much cheaper. Releases before 0.4.0
    /// reject the directory of a replica that crashed with a journal, so the default is false. Called after each
    /// `apply`; once allowed, the journal is used until the replica stops.
    fn allows_log_journal(&self) -> bool {
        false
    }

    /// Replaces the state with a snapshot that covers the log up to and including `last_index`. The bytes are verified
    /// before the call. An error is fatal to the replica and is reported with its text.
    fn install(&mut self, input: &mut dyn Read, last_index: u64) -> Result<(), anyhow::Error>;
}

/// Serializes one frozen copy.
pub(crate) type Frozen = Box<dyn FnOnce(&mut dyn Write) -> std::io::Result<()> + Send>;

/// [`StateMachine`] without its associated type.
pub(crate) trait DynStateMachine: Send + 'static {
    fn apply(&mut self, entries: Vec<Entry>) -> Vec<Bytes>;
    fn freeze(&self) -> Frozen;
    fn handle_query(&self, query: &[u8]) -> Bytes;
    fn is_journal_allowed(&self) -> bool;
    fn install(&mut self, input: &mut dyn Read, last_index: u64) -> Result<(), anyhow::Error>;
}

impl<S: StateMachine> DynStateMachine for S {
    fn apply(&mut self, entries: Vec<Entry>) -> Vec<Bytes> {
        StateMachine::apply(self, entries)
    }

    fn freeze(&self) -> Frozen {
        let frozen = StateMachine::freeze(self);
        Box::new(move |out| S::write_snapshot(&frozen, out))
    }

    fn handle_query(&self, query: &[u8]) -> Bytes {
        StateMachine::answer(self, query)
    }

    fn is_journal_allowed(&self) -> bool {
        StateMachine::allows_log_journal(self)
    }

    fn install(&mut self, input: &mut dyn Read, last_index: u64) -> Result<(), anyhow::Error> {
        StateMachine::install(self, input, last_index)
    }
}
