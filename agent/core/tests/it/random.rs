//! Property test over random histories of duplicate launches, kills, exits, lost links, slow disks and restarts.
//!
//! Checks that a launch starts at most once, that a task's updates arrive in order, that a terminal state is final, and
//! that every terminal state is reported once the faults stop.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use tepui_agent_core::checkpoint::State;
use tepui_agent_core::{Exit, Input, RecoveredProcess, TaskKey};
use tepui_proto::v1::{TaskState, TaskStatus};

use crate::rig::{Rig, key};

#[derive(Clone, Debug)]
enum Step {
    Run { task: u8, seq: u64 },
    RunNext { task: u8 },
    Kill { task: u8, grace_ms: i64 },
    Started { nth: usize, fails: bool },
    Exited { nth: usize, status: i32 },
    AcknowledgeOldest { nth: usize },
    Sync { count: usize },
    LinkDown,
    Register,
    Wait { ms: u64 },
    RemoveFramework,
    RaiseEpoch,
    Restart,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        2 => (0u8..4, 0u64..20).prop_map(|(task, seq)| Step::Run { task, seq }),
        6 => (0u8..4).prop_map(|task| Step::RunNext { task }),
        3 => (0u8..4, 0i64..5_000).prop_map(|(task, grace_ms)| Step::Kill { task, grace_ms }),
        6 => (any::<usize>(), prop::bool::weighted(0.1)).prop_map(|(nth, fails)| Step::Started { nth, fails }),
        5 => (any::<usize>(), prop_oneof![Just(0), Just(256), Just(9)])
            .prop_map(|(nth, status)| Step::Exited { nth, status }),
        8 => any::<usize>().prop_map(|nth| Step::AcknowledgeOldest { nth }),
        8 => (1usize..5).prop_map(|count| Step::Sync { count }),
        2 => Just(Step::LinkDown),
        4 => Just(Step::Register),
        3 => (0u64..40_000).prop_map(|ms| Step::Wait { ms }),
        1 => Just(Step::RemoveFramework),
        1 => Just(Step::RaiseEpoch),
        2 => Just(Step::Restart),
    ];
    prop::collection::vec(step, 1..120)
}

/// Model of the real state of the agent's environment.
#[derive(Default)]
struct World {
    /// Launches that were requested but have not started.
    starting: Vec<TaskKey>,
    running: BTreeMap<TaskKey, String>,
    /// Wait status of each container that has exited.
    exited: BTreeMap<String, i32>,
    /// All containers whose launch was ever requested.
    started: BTreeSet<String>,
    next_seq: u64,
    /// Updates by container, in the order in which they were first seen.
    seen: BTreeMap<String, Vec<TaskStatus>>,
    observed: usize,
}

impl World {
    fn observe(&mut self, rig: &mut Rig) {
        for launch in rig.launched.drain(..) {
            assert!(self.started.insert(launch.container_id.clone()), "started twice: {}", launch.task);
            assert!(!self.running.contains_key(&launch.task), "two at once: {}", launch.task);
            self.starting.push(launch.task.clone());
            self.running.insert(launch.task, launch.container_id);
        }
        for status in rig.statuses().drain(..).skip(self.observed) {
            self.observed += 1;
            let Some(container) =
                status.container_status.as_ref().and_then(|status| status.container_id.clone())
            else {
                continue;
            };
            let seen = self.seen.entry(container.value.unwrap()).or_default();
            if seen.iter().any(|known| known.uuid == status.uuid) {
                assert_eq!(seen.last().unwrap().uuid, status.uuid, "an older update was resent");
                continue;
            }
            if let Some(last) = seen.last() {
                assert!(!is_terminal(last.state()), "{:?} after {:?}", status.state(), last.state());
                assert!(
                    rank(last.state()) < rank(status.state()),
                    "{:?} after {:?}",
                    status.state(),
                    last.state()
                );
            }
            seen.push(status);
        }
    }
}

fn is_terminal(state: TaskState) -> bool {
    rank(state) == 4
}

fn rank(state: TaskState) -> u8 {
    match state {
        TaskState::TaskStarting => 1,
        TaskState::TaskRunning => 2,
        TaskState::TaskKilling => 3,
        _ => 4,
    }
}

fn pick<T: Clone>(items: &[T], nth: usize) -> Option<T> {
    items.get(nth.checked_rem(items.len())?).cloned()
}

fn step(rig: &mut Rig, world: &mut World, step: Step) {
    let name = |task: u8| format!("t{task}");
    match step {
        Step::Run { task, seq } => {
            world.next_seq = world.next_seq.max(seq);
            rig.run(&name(task), seq);
        }
        Step::RunNext { task } => {
            // Like a master, reuse an ID only after its terminal update was acknowledged.
            let known = rig.agent.tasks().any(|view| *view.key == key(&name(task)));
            if !known {
                world.next_seq += 1;
                rig.run(&name(task), world.next_seq);
            }
        }
        Step::Kill { task, grace_ms } => rig.kill(&name(task), Some(grace_ms)),
        Step::Started { nth, fails } => {
            if let Some(task) = pick(&world.starting, nth) {
                world.starting.retain(|other| *other != task);
                if fails {
                    world.running.remove(&task);
                    rig.input(Input::LaunchFailed { task, message: "no".to_owned() });
                } else {
                    rig.input(Input::Launched { task, pid: 1 });
                }
            }
        }
        Step::Exited { nth, status } => {
            let running: Vec<_> = world.running.keys().cloned().collect();
            if let Some(task) = pick(&running, nth).filter(|task| !world.starting.contains(task)) {
                if let Some(container) = world.running.remove(&task) {
                    world.exited.insert(container, status);
                }
                rig.input(Input::Exited { task, exit: Exit::Status { status, kill_requested: false } });
            }
        }
        Step::AcknowledgeOldest { nth } => {
            let statuses = rig.statuses();
            if let Some(status) = pick(&statuses, nth) {
                rig.acknowledge(status.task_id.unwrap().value(), status.uuid.unwrap());
            }
        }
        Step::Sync { count } => rig.sync(count),
        Step::LinkDown => rig.input(Input::LinkDown),
        Step::Register => rig.register(),
        Step::Wait { ms } => rig.wait(ms),
        Step::RemoveFramework => {
            rig.event(tepui_proto::tepui::agent_link::event::Type::ShutdownFramework, |event| {
                event.shutdown_framework = crate::rig::framework_id();
            });
        }
        Step::RaiseEpoch => rig.epoch += 1,
        Step::Restart => {
            let mut compacted = State::default();
            rig.disk.records().iter().for_each(|record| compacted.apply(record));
            assert_eq!(compacted, rig.disk, "compaction changed the checkpoint state");
            let starting = std::mem::take(&mut world.starting);
            let mut processes = Vec::new();
            for (task, record) in &rig.disk.tasks {
                let process = if starting.contains(task) {
                    world.running.remove(task);
                    RecoveredProcess::NeverStarted
                } else if world.running.get(task) == Some(&record.container_id) {
                    RecoveredProcess::Running { pid: 1, ran_ms: 0 }
                } else {
                    match world.exited.get(&record.container_id) {
                        Some(status) => {
                            RecoveredProcess::Exited(Exit::Status { status: *status, kill_requested: false })
                        }
                        None => RecoveredProcess::Lost { message: "gone".to_owned() },
                    }
                };
                processes.push((task.clone(), process));
            }
            // The runtime kills containers that are no longer in the checkpoint instead of adopting them.
            world.running.retain(|task, container| {
                rig.disk.tasks.get(task).is_some_and(|record| record.container_id == *container)
            });
            world.observed = 0;
            rig.restart(processes);
        }
    }
    world.observe(rig);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_in_any_history(steps in steps()) {
        let mut rig = Rig::registered();
        rig.slow_disk = true;
        let mut world = World::default();
        for next in steps {
            step(&mut rig, &mut world, next);
        }
        // Stop the faults: every record becomes durable, and every task starts, exits and is acknowledged.
        rig.slow_disk = false;
        rig.sync(usize::MAX);
        rig.register();
        // Tasks that a previous agent run accepted start shortly after the registration.
        rig.wait(1_000);
        world.observe(&mut rig);
        for task in std::mem::take(&mut world.starting) {
            rig.input(Input::Launched { task, pid: 1 });
        }
        for task in std::mem::take(&mut world.running).into_keys() {
            rig.input(Input::Exited { task, exit: Exit::Status { status: 0, kill_requested: false } });
        }
        rig.register();
        rig.acknowledge_all();
        world.observe(&mut rig);
        let left: Vec<_> = rig.agent.tasks().map(|task| (task.key.clone(), task.state)).collect();
        prop_assert!(left.is_empty(), "never reported as terminal: {left:?}");
        prop_assert!(rig.disk.tasks.is_empty());
    }
}
