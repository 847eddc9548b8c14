//! Rolling replacement of the executors that a driver inherits from an older release. Pure, with time passed as an
//! argument.
//!
//! ```text
//!    ┌───────────────── the old executor is killed ◄── it connects ──┐
//!    ▼                                                               │
//! Waiting ── all executors work ──► Placing ── an offer fits ──► Starting
//! ```
//!
//! A successor starts on the agent of the old executor, and waits there for the lock of the WAL directory. So senders
//! wait only from the exit of one process until the other has opened the WALs. An executor without a working successor
//! is never killed, because the driver cannot know that its agent would take another. The report then names the
//! obstacle. Nothing is stored: the next driver finds what is still old, and kills a leftover successor as surplus.

use std::collections::BTreeMap;

use tepui_proto::release::Release;
use tepui_proto::upgrade::{OutdatedExecutor, ReplacementObstacle};

use super::{Fleet, KillTarget};

/// How long all executors must have worked before the next is replaced. Receivers learn each other's address meanwhile.
const STEADY_MS: u64 = 1_000;
/// How long to wait for an offer with room for a successor.
const PLACEMENT_TIMEOUT_MS: u64 = 5_000;
/// The time that a connected successor gets to reach the lock of the WAL directory.
const WARM_UP_MS: u64 = 500;
/// How long a connected successor waits for the other executors to work.
const HANDOVER_TIMEOUT_MS: u64 = 30_000;

/// How many successors of one executor may fail. A launch can be lost in a change of the leader.
const MAX_FAILED_SUCCESSORS: u32 = 3;

/// The connected executors that are older than the driver, each with its release.
pub(crate) type Outdated = BTreeMap<String, Option<Release>>;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    Waiting { steady_since_ms: Option<u64> },
    Placing { old: String, since_ms: u64 },
    Starting { old: String, successor: String, connected_at_ms: Option<u64> },
}

const UNSTEADY: Phase = Phase::Waiting { steady_since_ms: None };

/// The replacement of one fleet's executors by one driver generation.
#[derive(Debug)]
pub(crate) struct ExecutorUpgrade {
    phase: Phase,
    /// How many executors have worked at once since one was found outdated. It is 0 again once all are replaced.
    required: u32,
    /// How many successors of the current executor have failed.
    failed_successors: u32,
    obstacles: BTreeMap<String, ReplacementObstacle>,
}

impl ExecutorUpgrade {
    pub(crate) fn new() -> Self {
        Self { phase: UNSTEADY, required: 0, failed_successors: 0, obstacles: BTreeMap::new() }
    }

    /// Takes the next step, and returns the task to kill. The job `is_ready` while its driver is subscribed, and all
    /// receivers that it has are live.
    pub(crate) fn advance(
        &mut self,
        now_ms: u64,
        fleet: &mut Fleet,
        outdated: &Outdated,
        is_ready: bool,
    ) -> Option<KillTarget> {
        if !outdated.is_empty() {
            self.required = self.required.max(fleet.count_working());
        }
        self.obstacles.retain(|task, _| fleet.tasks.contains_key(task));

        let may_replace = is_ready && self.is_complete(fleet);
        match self.phase.clone() {
            Phase::Waiting { .. } | Phase::Placing { .. } if !may_replace => self.phase = UNSTEADY,
            Phase::Waiting { steady_since_ms: None } => {
                self.phase = Phase::Waiting { steady_since_ms: Some(now_ms) };
            }
            Phase::Waiting { steady_since_ms: Some(since_ms) } if now_ms >= since_ms + STEADY_MS => {
                self.choose_next(now_ms, fleet, outdated);
            }
            Phase::Placing { old, .. } if !fleet.is_alive(&old) => self.phase = UNSTEADY,
            Phase::Placing { old, since_ms } if now_ms >= since_ms + PLACEMENT_TIMEOUT_MS => {
                self.obstacles.insert(old, ReplacementObstacle::NoRoom);
                self.phase = UNSTEADY;
            }
            Phase::Starting { old, successor, connected_at_ms } => {
                let is_connected = fleet.connected.contains(&successor);
                let connected_at_ms = is_connected.then(|| connected_at_ms.unwrap_or(now_ms));
                let connected_ms = connected_at_ms.map_or(0, |at_ms| now_ms.saturating_sub(at_ms));

                let target = if !fleet.is_alive(&old) {
                    None
                } else if !fleet.is_alive(&successor) {
                    self.on_successor_failed(old);
                    None
                } else if outdated.contains_key(&successor) {
                    self.obstacles.insert(old, ReplacementObstacle::OutdatedAgent);
                    Some(successor)
                } else if may_replace && connected_ms >= WARM_UP_MS {
                    self.failed_successors = 0;
                    Some(old)
                } else if connected_ms >= HANDOVER_TIMEOUT_MS {
                    self.obstacles.insert(old, ReplacementObstacle::OthersDown);
                    Some(successor)
                } else {
                    self.phase = Phase::Starting { old, successor, connected_at_ms };
                    return None;
                };

                self.phase = UNSTEADY;
                fleet.successor = None;
                return fleet.take_task(&target?);
            }
            Phase::Waiting { .. } | Phase::Placing { .. } => {}
        }
        None
    }

    fn on_successor_failed(&mut self, old: String) {
        self.failed_successors += 1;
        if self.failed_successors == MAX_FAILED_SUCCESSORS {
            self.failed_successors = 0;
            self.obstacles.insert(old, ReplacementObstacle::SuccessorFailed);
        }
    }

    /// Returns whether all tasks but a successor work, and none has gone missing since one was found outdated.
    fn is_complete(&self, fleet: &Fleet) -> bool {
        let members = fleet.tasks.keys().filter(|task| fleet.successor.as_ref() != Some(*task));
        fleet.working().eq(members) && fleet.count_working() >= self.required.min(fleet.desired)
    }

    fn choose_next(&mut self, now_ms: u64, fleet: &Fleet, outdated: &Outdated) {
        let listed = self.list_outdated(fleet, outdated);
        if listed.is_empty() {
            self.required = 0;
        }
        if let Some(next) = listed.into_iter().find(|executor| executor.obstacle.is_none()) {
            self.phase = Phase::Placing { old: next.task_id, since_ms: now_ms };
        }
    }

    /// Returns the agent on which a successor is to be launched.
    pub(crate) fn find_wanted_agent<'a>(&self, fleet: &'a Fleet) -> Option<&'a str> {
        let Phase::Placing { old, .. } = &self.phase else { return None };
        fleet.tasks.get(old)?.agent.as_deref()
    }

    /// Records the launch of the wanted successor, and returns its task ID.
    pub(crate) fn launch(&mut self, now_ms: u64, fleet: &mut Fleet) -> Option<String> {
        let Phase::Placing { old, .. } = self.phase.clone() else { return None };
        let successor = fleet.launch(now_ms, fleet.tasks.get(&old)?.agent.clone());

        fleet.successor = Some(successor.clone());
        self.phase = Phase::Starting { old, successor: successor.clone(), connected_at_ms: None };
        Some(successor)
    }

    /// Returns the working executors of `fleet` that are older than the driver.
    pub(crate) fn list_outdated(&self, fleet: &Fleet, outdated: &Outdated) -> Vec<OutdatedExecutor> {
        let mut executors = Vec::new();
        for task in fleet.working() {
            let Some(release) = outdated.get(task) else { continue };

            let mut executor = OutdatedExecutor::default();
            executor.task_id.clone_from(task);
            executor.agent_id =
                fleet.tasks.get(task).and_then(|known| known.agent.clone()).unwrap_or_default();
            executor.release = *release;
            executor.obstacle = if fleet.has_launched(task) {
                Some(ReplacementObstacle::OutdatedAgent)
            } else {
                self.obstacles.get(task).copied()
            };
            executors.push(executor);
        }
        executors
    }

    /// Returns whether an inherited executor has yet to connect, or a replacement has yet to take up its work.
    pub(crate) fn is_pending(&self, now_ms: u64, fleet: &Fleet) -> bool {
        let is_steady = match self.phase {
            Phase::Waiting { steady_since_ms } => {
                steady_since_ms.is_some_and(|at_ms| now_ms >= at_ms + STEADY_MS)
            }
            Phase::Placing { .. } | Phase::Starting { .. } => false,
        };
        let awaits_connection =
            fleet.tasks.values().any(|executor| executor.is_inherited && !executor.killed);
        awaits_connection || (self.required > 0 && !is_steady)
    }
}

impl Fleet {
    /// Returns the outdated executors of earlier drivers to kill, for a fleet that the job can do without.
    pub(crate) fn take_outdated(&mut self, outdated: &Outdated) -> Vec<KillTarget> {
        let inherited = Vec::from_iter(outdated.keys().filter(|task| !self.has_launched(task)));
        inherited.into_iter().filter_map(|task| self.take_task(task)).collect()
    }

    /// Returns the tasks that may still be running, except a successor.
    pub(crate) fn list_members(&self) -> Vec<KillTarget> {
        let mut tasks = self.tasks();
        tasks.retain(|(task, _)| self.successor.as_ref() != Some(task));
        tasks
    }

    fn take_task(&mut self, task: &str) -> Option<KillTarget> {
        let executor = self.tasks.get_mut(task).filter(|executor| !executor.killed)?;
        executor.killed = true;
        Some((task.to_owned(), executor.agent.clone()))
    }

    fn is_alive(&self, task: &str) -> bool {
        self.tasks.get(task).is_some_and(|executor| !executor.killed)
    }

    fn has_launched(&self, task: &str) -> bool {
        task.starts_with(&format!("{}-x{}-", self.job, self.generation))
    }
}

#[cfg(test)]
mod tests {
    use tepui_sdk::v1::TaskState;

    use super::*;

    const FIRST: &str = "job-x1-1";
    const SECOND: &str = "job-x1-2";

    /// A driver of generation 2 that has inherited an outdated executor on each of the agents `a1` and `a2`.
    struct Driver {
        fleet: Fleet,
        upgrade: ExecutorUpgrade,
        connected: Vec<String>,
        outdated: Outdated,
        is_ready: bool,
        now_ms: u64,
    }

    impl Driver {
        fn new() -> Self {
            let mut driver = Self {
                fleet: Fleet::new("job", 2, 2),
                upgrade: ExecutorUpgrade::new(),
                connected: Vec::new(),
                outdated: Outdated::new(),
                is_ready: true,
                now_ms: 0,
            };
            driver.connect(FIRST, "a1", true);
            driver.connect(SECOND, "a2", true);
            driver
        }

        fn connect(&mut self, task: &str, agent: &str, is_outdated: bool) {
            self.fleet.on_status(self.now_ms, task, Some(agent.to_owned()), TaskState::TaskRunning);
            self.connected.push(task.to_owned());
            self.outdated.extend(is_outdated.then(|| (task.to_owned(), None)));
        }

        fn end(&mut self, task: &str) {
            self.fleet.on_status(self.now_ms, task, None, TaskState::TaskKilled);
            self.connected.retain(|other| other != task);
            self.outdated.remove(task);
        }

        /// Ticks for two seconds as the scheduler does, and returns the tasks that it has killed.
        fn run(&mut self) -> Vec<String> {
            let mut killed = Vec::new();
            for _ in 0..20 {
                self.now_ms += 100;
                self.fleet.on_connected(self.now_ms, self.connected.clone());
                killed.extend(self.fleet.take_duplicates());
                killed.extend(self.fleet.take_surplus(self.now_ms));
                let Self { upgrade, fleet, outdated, .. } = self;
                killed.extend(upgrade.advance(self.now_ms, fleet, outdated, self.is_ready));
            }
            killed.into_iter().map(|(task, _)| task).collect()
        }

        fn launch_on(&mut self, agent: &str) -> String {
            assert!(self.run().is_empty());
            assert_eq!(self.wanted_agent(), Some(agent));
            self.upgrade.launch(self.now_ms, &mut self.fleet).unwrap()
        }

        fn wanted_agent(&self) -> Option<&str> {
            self.upgrade.find_wanted_agent(&self.fleet)
        }

        fn obstacles(&self) -> Vec<Option<ReplacementObstacle>> {
            let listed = self.upgrade.list_outdated(&self.fleet, &self.outdated);
            listed.into_iter().map(|executor| executor.obstacle).collect()
        }

        fn is_pending(&self) -> bool {
            self.upgrade.is_pending(self.now_ms, &self.fleet)
        }
    }

    #[test]
    fn each_executor_is_killed_only_after_its_successor_has_connected_and_all_others_work() {
        let mut driver = Driver::new();
        for (old, agent) in [(FIRST, "a1"), (SECOND, "a2")] {
            let successor = driver.launch_on(agent);
            assert!(driver.run().is_empty(), "it has not connected");

            driver.connect(&successor, agent, false);
            driver.is_ready = false;
            assert!(driver.run().is_empty(), "the other receiver is down");
            driver.is_ready = true;
            assert_eq!(driver.run(), [old]);
            assert_eq!(driver.fleet.missing(driver.now_ms), 0);
            assert_eq!(driver.wanted_agent(), None, "the old one has not exited");

            driver.end(old);
            driver.is_ready = false;
            assert!(driver.run().is_empty() && driver.is_pending());
            assert_eq!(driver.wanted_agent(), None, "the successor does not serve its disk yet");
            driver.is_ready = true;
        }

        assert!(driver.run().is_empty());
        assert!(driver.obstacles().is_empty() && !driver.is_pending() && driver.fleet.is_settled());
    }

    #[test]
    fn an_executor_stays_if_its_successor_fails_or_is_no_newer() {
        let mut driver = Driver::new();
        for _ in 0..MAX_FAILED_SUCCESSORS {
            let successor = driver.launch_on("a1");
            driver.end(&successor);
        }

        let successor = driver.launch_on("a2");
        driver.connect(&successor, "a2", true);
        assert_eq!(driver.run(), [successor.as_str()]);
        driver.end(&successor);

        assert!(driver.run().is_empty() && !driver.is_pending());
        let expected = [ReplacementObstacle::SuccessorFailed, ReplacementObstacle::OutdatedAgent];
        assert_eq!(driver.obstacles(), expected.map(Some));
    }

    #[test]
    fn without_room_nothing_is_killed_and_an_operators_kill_is_pending_until_the_relaunch() {
        let mut driver = Driver::new();
        assert!((0..8).all(|_| driver.run().is_empty()));
        assert_eq!(driver.obstacles(), [Some(ReplacementObstacle::NoRoom); 2]);
        assert!(!driver.is_pending());

        driver.end(FIRST);
        assert!(driver.run().is_empty() && driver.is_pending());
        let relaunched = driver.fleet.launch(driver.now_ms, Some("a1".to_owned()));
        driver.connect(&relaunched, "a1", false);
        assert!(driver.run().is_empty() && !driver.is_pending());
    }

    #[test]
    fn no_executor_is_killed_while_another_is_missing_and_its_successor_does_not_wait_forever() {
        let mut driver = Driver::new();
        let successor = driver.launch_on("a1");
        driver.connect(&successor, "a1", false);
        driver.end(SECOND);
        assert_eq!(driver.fleet.count_on_agent("a1"), 1, "a drain would replace both");

        let killed = Vec::from_iter((0..20).flat_map(|_| driver.run()));
        assert_eq!(killed, [successor]);
        assert_eq!(driver.obstacles(), [Some(ReplacementObstacle::OthersDown)]);
    }

    #[test]
    fn a_successor_takes_the_place_of_an_executor_that_ends_early() {
        let mut driver = Driver::new();
        let successor = driver.launch_on("a1");
        driver.end(FIRST);

        assert!(driver.run().is_empty());
        assert_eq!(driver.fleet.missing(driver.now_ms), 0);
        driver.connect(&successor, "a1", false);
        driver.launch_on("a2");
    }

    #[test]
    fn an_executor_that_this_driver_has_launched_on_an_older_agent_is_not_tried() {
        let mut driver = Driver::new();
        driver.end(FIRST);
        driver.outdated.clear();
        let task = driver.fleet.launch(0, Some("a1".to_owned()));
        driver.connect(&task, "a1", true);

        assert!(driver.run().is_empty());
        assert_eq!(driver.wanted_agent(), None);
        assert_eq!(driver.obstacles(), [Some(ReplacementObstacle::OutdatedAgent)]);
        assert!(driver.fleet.take_outdated(&driver.outdated).is_empty());
    }
}
