//! Known bugs, put back one at a time, and whether anybody notices: what a suite finds is known only once it has found it. Each must end in
//! a violated law within its seeds. Owns the table of bugs of the cores and of the modelled log; where they sit in the code, `mutant!`
//! names them. Those of the replicated store stand in a list of its own, and are tried in its own simulation.

use std::time::Instant;

use crate::{Plan, Settings, campaign, raft};

/// Seeds that a bug may take to be noticed.
const SEEDS: u64 = 150;
/// The same for the replicated store, whose seeds are shorter.
const STORE_SEEDS: u64 = 200;

/// A bug and what it breaks.
#[derive(Clone, Copy, Debug)]
pub struct Mutant {
    pub name: &'static str,
    pub breaks: &'static str,
    within: Within,
}

#[derive(Clone, Copy, Debug)]
enum Within {
    Cores,
    Store(raft::Mutant),
}

const fn mutant(name: &'static str, breaks: &'static str) -> Mutant {
    Mutant { name, breaks, within: Within::Cores }
}

/// All bugs of the cores and of the modelled log.
const CORES: &[Mutant] = &[
    mutant("acknowledge-before-sync", "a follower confirms entries that are not on its disk"),
    mutant("elect-anybody", "one that lacks committed entries is elected"),
    mutant("start-from-a-damaged-disk", "a master with a damaged log starts"),
    mutant("apply-without-epoch", "entries of an earlier leadership count"),
    mutant("time-stands-still", "entries do not advance the cluster's time"),
    mutant("write-without-version", "a compare-and-set does not compare"),
    mutant("write-without-generation", "a driver that was replaced writes"),
    mutant("launch-in-flight-not-charged", "what a proposed launch holds is offered again"),
    mutant("released-twice", "the end of a task gives back twice what it held"),
    mutant("executor-not-charged", "what executors use is offered as well"),
    mutant("no-limit", "quota limits are not asked"),
    mutant("no-grace", "after a change of leadership agents get the usual time only"),
    mutant("end-acknowledged-before-its-commit", "agents forget ends that the log does not have"),
    mutant("old-instance-served", "calls of a framework's replaced instance count"),
    mutant("gone-agent-taken-back", "an agent that is gone registers again"),
    mutant("machine-down-and-agent-taken", "an agent registers from a machine that is down"),
    mutant("used-volume-destroyed", "resources in use are converted"),
    mutant("kill-not-remembered", "a kill is forgotten once it is sent"),
    mutant("launch-not-repeated", "a launch that its agent never got is not sent again"),
    mutant("agent-obeys-old-masters", "orders of an earlier leadership are carried out"),
    mutant("launch-taken-twice", "a repeated launch is a second one"),
    mutant("started-before-it-is-durable", "a task starts before its agent would remember it"),
    mutant("newest-update-first", "updates of a task overtake each other"),
    mutant("told-before-it-is-durable", "an update is sent that a crash may take back"),
    mutant("update-not-repeated", "an update that got lost is lost"),
    mutant("proposed-before-all-know-it", "an operation is committed that not every master can apply"),
];

/// Every bug that can be put back.
pub fn all() -> impl Iterator<Item = Mutant> {
    let store = raft::Mutant::ALL.iter().map(|(mutant, name)| Mutant {
        name,
        breaks: "the replicated store; told in raft-store/src/mutants.rs",
        within: Within::Store(*mutant),
    });
    CORES.iter().copied().chain(store)
}

/// What became of a bug.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The seed that noticed it, and the law that it broke.
    pub caught: Option<(u64, String)>,
    /// Seeds that were to notice it.
    pub seeds: u64,
    /// On the wall clock.
    pub seconds: f64,
}

/// Runs seeds with a bug until one notices it.
pub fn hunt(mutant: Mutant) -> Verdict {
    let begun = Instant::now();
    let (caught, seeds) = match mutant.within {
        Within::Cores => {
            let plan = Plan { stop_at_failure: true, mutant: Some(mutant.name), ..Plan::exactly(1, SEEDS) };
            let outcome = campaign(&plan, &Settings::short(), &|_| {});
            (outcome.violations.into_iter().next().map(|one| (one.seed, one.what)), SEEDS)
        }
        Within::Store(bug) => {
            let threads = std::thread::available_parallelism().map_or(1, usize::from);
            let found = raft::hunt(bug, STORE_SEEDS, threads);
            (found.map(|one| (one.seed, one.what)), STORE_SEEDS)
        }
    };
    Verdict { caught, seeds, seconds: begun.elapsed().as_secs_f64() }
}
