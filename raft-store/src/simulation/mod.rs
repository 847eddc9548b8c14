//! Deterministic simulation: runs whole clusters on one thread, from one seed, in virtual time.
//!
//! Openraft, the log store, snapshots, the proposer, leadership tracking, leadership transfer and membership are the
//! production code. Disks, the network, clocks and clients are simulated.
//!
//! ```text
//!            faults      ┌───────────────────── replica: own runtime, stepped clock ─────────────────────┐
//!   clients ───┬───────▶ │ RaftStore ─ proposer ─ raft ─ log store ─ writer ─┬─ routes ─ headers ── wire │
//!              │         └───────────────────────────────────────────────────┼──────────────────┼────────┘
//!              └──────────────────────────────────────────────────▶ simulated disk     simulated network
//! ```
//!
//! A run uses no real time, threads or sockets. The `simulation` feature is for tests and is off in production builds.

mod clients;
mod disk;
#[cfg(test)]
mod failover;
mod faults;
mod invariants;
#[cfg(test)]
mod liveness;
mod machine;
mod network;
mod operator;
mod replica;
#[cfg(test)]
mod rollback;
mod scenarios;
#[cfg(test)]
mod tests;
mod trace;
mod world;

pub use self::invariants::Violation;
pub use self::scenarios::staged;
use self::world::World;
use crate::env::sim_context;
pub use crate::mutants::Mutant;

/// Size and duration of a simulation run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Initial number of voters, three or five. If `None`, the seed decides.
    pub replicas: Option<u64>,
    /// Number of clients. Each has one request in flight at a time.
    pub clients: usize,
    /// Virtual time during which faults are injected, in milliseconds.
    pub fault_ms: u64,
    /// Virtual time within which the cluster must recover after the last fault, in milliseconds.
    pub settle_ms: u64,
    /// Mean time between faults, in milliseconds.
    pub fault_interval_ms: u64,
    /// A bug to inject, which an invariant check must detect.
    pub mutant: Option<Mutant>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            replicas: None,
            clients: 6,
            fault_ms: 20_000,
            settle_ms: 10_000,
            fault_interval_ms: 900,
            mutant: None,
        }
    }
}

/// Statistics of a simulation run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Virtual time, in milliseconds.
    pub simulated_ms: u64,
    /// Faults injected.
    pub faults: u64,
    /// Process crashes.
    pub crashes: u64,
    /// Messages delivered.
    pub messages: u64,
    /// Commits to disks.
    pub commits: u64,
    /// Leaderships that were reported.
    pub leads: u64,
    /// Commands that were acknowledged.
    pub acknowledged: u64,
    /// Commands that were rejected without effect.
    pub refused: u64,
    /// Commands whose outcome stayed unknown.
    pub unknown: u64,
    /// Linearizable reads served.
    pub reads: u64,
    /// Snapshots installed, from a peer or at startup.
    pub installs: u64,
    /// Confirmed membership changes.
    pub member_changes: u64,
    /// Confirmed leadership transfers.
    pub hand_overs: u64,
    /// Replicas that failed to start because of a corrupt disk.
    pub damaged: u64,
    /// Time from the end of all faults until the cluster was healthy, in milliseconds.
    pub recovered_ms: u64,
    /// Hash of all events, in order.
    pub trace: u64,
}

/// Runs the simulation for one seed.
///
/// # Errors
/// Returns the first invariant violation, with its time and the preceding faults.
pub fn run(seed: u64, settings: &Settings) -> Result<Report, Violation> {
    let _context = sim_context::enter(seed, settings.mutant);
    World::new(seed, settings.clone()).run()
}
