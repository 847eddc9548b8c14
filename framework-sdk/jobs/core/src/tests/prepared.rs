//! Tests of prepared launches: the successors of short tasks are stored in advance, and still run once.

use proptest::prelude::{ProptestConfig, proptest};
use proptest::test_runner::RngSeed;
use tepui_proto::sharing::TaskTraits;

use super::*;
use crate::storage::records::{TaskRecord, decode};
use crate::tasks::{format_task_id, parse_task_id};
use TaskState::{TaskFailed, TaskFinished};

const COUNT: u32 = 50;

fn array() -> JobSpec {
    JobSpec { retries: 1, ..job("a", JobKind::Batch, COUNT, 1.0) }
}

/// Returns a cluster with two CPUs on each agent, on which the first task has succeeded at once.
fn after_a_short_task(agents: u32, spec: JobSpec) -> TestCluster {
    let mut cluster = TestCluster::new(agents, 2);
    cluster.send("", Command::Run { spec: Box::new(spec) }).unwrap();
    cluster.advance(50);
    cluster.finish_one_on("h0");
    cluster.writes = 0;
    cluster
}

fn index_of(id: &str) -> u32 {
    parse_task_id(id).unwrap().1
}

impl TestCluster {
    fn finish_one_on(&mut self, agent: &str) {
        let mut tasks = self.tasks.iter();
        let id = tasks.find(|(_, task)| task.agent_id.as_ref().unwrap().value() == agent).unwrap().0.clone();
        self.finish_and_offer(&id);
    }

    fn list_stored_tasks(&self) -> Vec<String> {
        let pages = self.registers.iter().filter(|(key, _)| key.starts_with("job.a.tasks."));
        let records = pages.flat_map(|(_, page)| decode::<Vec<TaskRecord>>(page).unwrap());
        records.map(|record| format_task_id("a", &record)).collect()
    }

    fn count_stored_tasks(&self) -> usize {
        self.list_stored_tasks().len()
    }

    /// Responds to a reconciliation as the masters do if they have no record of the task.
    fn report_unknown(&mut self, id: &str, state: TaskState) {
        self.report_outcome(id, state, "", Some(TaskOutcome::new(Cause::NotInRegistry)));
    }

    fn list_launched_indexes(&self) -> Vec<u32> {
        self.launched.iter().map(|id| index_of(id)).collect()
    }
}

#[test]
fn the_successors_of_short_tasks_need_no_write_until_the_prepared_ones_are_used_up() {
    let mut cluster = after_a_short_task(1, array());
    assert_eq!(cluster.count_stored_tasks(), 8);

    for _ in 0..6 {
        cluster.finish_one_on("h0");
        assert_eq!((cluster.tasks.len(), cluster.writes, cluster.acknowledged.len()), (2, 0, 1));
    }

    cluster.finish_one_on("h0");
    assert_eq!((cluster.tasks.len(), cluster.writes, cluster.acknowledged.len()), (2, 1, 8));
    assert_eq!(cluster.list_launched_indexes(), Vec::from_iter(0..10));
    assert_eq!(cluster.launched_unstored, [""; 0]);
}

#[test]
fn a_prepared_index_counts_as_waiting_and_is_not_listed() {
    let status = after_a_short_task(1, array()).status("a");
    let counts = status.summary.counts;
    assert_eq!((counts.succeeded, counts.active, counts.waiting), (1, 2, COUNT - 3));
    assert_eq!(status.tasks.len(), 3);
}

#[test]
fn the_successor_of_a_short_task_has_a_longer_quiet_start() {
    let cluster = after_a_short_task(1, array());
    let traits = cluster.tasks.values().map(|task| TaskTraits::from_labels(task.labels.as_ref()));
    assert_eq!(Vec::from_iter(traits.map(|traits| traits.quiet_start_ms)), [Some(50), Some(400)]);
}

#[test]
fn nothing_is_prepared_for_a_small_array_for_ports_or_after_a_long_task() {
    let mut with_port = array();
    with_port.task.ports = vec!["http".to_owned()];
    for spec in [JobSpec { count: COUNT - 1, ..array() }, with_port] {
        assert_eq!(after_a_short_task(1, spec).count_stored_tasks(), 2);
    }

    let mut cluster = TestCluster::new(1, 2);
    cluster.run(&array());
    cluster.finish_one_on("h0");
    assert_eq!(cluster.count_stored_tasks(), 2);
}

#[test]
fn nothing_is_prepared_for_tasks_that_must_not_be_repeated_for_free() {
    for spec in [JobSpec { retries: 0, ..array() }, JobSpec { preemptible: Some(false), ..array() }] {
        assert_eq!(after_a_short_task(1, spec).count_stored_tasks(), 2);
    }
}

#[test]
fn prepared_launches_expire_and_their_indexes_keep_their_turn() {
    let mut cluster = after_a_short_task(1, array());
    cluster.advance(1_000 + crate::scheduler::MAX_COMMIT_DELAY_MS);
    assert_eq!(cluster.count_stored_tasks(), 2);

    cluster.finish_one_on("h0");
    assert_eq!(cluster.running(), ["a.1.2", "a.1.3"]);
}

#[test]
fn the_last_indexes_do_not_wait_for_the_agent_that_they_were_prepared_for() {
    let mut cluster = after_a_short_task(2, array());
    for _ in 3..COUNT {
        cluster.finish_one_on("h0");
    }

    assert_eq!(cluster.agents_of("a"), ["h1", "h1"]);
    assert_eq!(cluster.launched.len(), COUNT as usize);
    assert_eq!(cluster.launched_unstored, [""; 0]);
}

#[test]
fn a_stop_discards_the_prepared_launches() {
    let mut cluster = after_a_short_task(1, array());
    cluster.apply(Command::Stop { name: "a".to_owned(), purge: false });
    assert_eq!((cluster.state("a"), cluster.count_stored_tasks()), (JobState::Stopped, 0));
    assert_eq!(cluster.launched.len(), 3);
}

#[test]
fn a_successor_of_the_driver_counts_no_prepared_launch_as_an_attempt() {
    let mut cluster = after_a_short_task(1, array());
    cluster.restart();

    let counts = cluster.status("a").summary.counts;
    assert_eq!((counts.succeeded, counts.failed, counts.active), (1, 0, 2));
    assert_eq!(cluster.count_stored_tasks(), 2);
}

#[test]
fn no_prepared_index_fails_if_the_driver_is_lost_with_its_agent() {
    for state in [TaskState::TaskUnreachable, TaskState::TaskGoneByOperator, TaskState::TaskUnknown] {
        let mut cluster = after_a_short_task(1, JobSpec { retries: 0, preemptible: Some(true), ..array() });
        let stored = cluster.list_stored_tasks();
        assert_eq!(stored.len(), 8);

        cluster.replace_scheduler();
        for id in &stored {
            if !cluster.launched.contains(id) {
                cluster.report_unknown(id, state);
            }
        }

        let counts = cluster.status("a").summary.counts;
        assert_eq!((counts.failed, counts.active, counts.waiting), (0, 2, COUNT - 3), "{state:?}");
    }
}

#[test]
fn an_unreported_task_on_a_removed_agent_is_an_attempt_unless_its_job_is_preemptible() {
    let mut cluster = TestCluster { starts_quietly: true, ..TestCluster::new(1, 2) };
    cluster.run(&JobSpec { retries: 0, ..array() });
    cluster.replace_scheduler();
    cluster.report_unknown("a.1.0.1", TaskState::TaskGoneByOperator);
    assert_eq!(cluster.status("a").summary.counts.failed, 1);
}

/// Ends tasks, lets time pass and replaces the driver, as the steps say. Then finishes the run.
fn check_run(steps: &[(u8, usize)]) {
    let mut cluster = after_a_short_task(2, array());
    let mut ended: Vec<(String, TaskState)> = Vec::new();
    let mut failed = BTreeSet::new();

    for &(action, choice) in steps {
        let task = cluster.tasks.keys().nth(choice % cluster.tasks.len().max(1)).cloned();
        match (action, task) {
            (0, _) => {
                cluster.replace_scheduler();
                // The masters keep an end until it is acknowledged.
                ended.retain(|(id, _)| !cluster.acknowledged.contains(id));
                for (id, state) in &ended {
                    cluster.report(id, *state, "");
                }
                cluster.settle();
            }
            (1, _) | (_, None) => cluster.advance([50, 100, 250, 1_250][choice]),
            (_, Some(id)) => {
                let fails = action == 2 && failed.insert(index_of(&id));
                let state = if fails { TaskFailed } else { TaskFinished };
                let offer = cluster.end_and_build_offer(&id, state);
                cluster.input(Input::Offers(vec![offer]));
                cluster.settle();
                ended.push((id, state));
            }
        }
    }

    for _ in 0..COUNT {
        cluster.advance(250);
        for id in Vec::from_iter(cluster.tasks.keys().cloned()) {
            cluster.finish_and_offer(&id);
        }
    }

    let mut launched = cluster.list_launched_indexes();
    let mut expected: Vec<u32> = (0..COUNT).chain(failed).collect();
    launched.sort_unstable();
    expected.sort_unstable();
    assert_eq!(launched, expected);
    assert_eq!(cluster.launched_unstored, [""; 0]);
    assert_eq!((cluster.state("a"), cluster.count_stored_tasks()), (JobState::Succeeded, 0));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(32) })]

    #[test]
    fn each_attempt_is_stored_before_its_launch_and_runs_once(
        steps in proptest::collection::vec((0..12u8, 0..4usize), 0..80),
    ) {
        check_run(&steps);
    }
}
