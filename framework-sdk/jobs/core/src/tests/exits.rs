//! Tests of exit codes and signals.

use super::*;
use TaskState::{TaskFailed, TaskFinished, TaskGone, TaskKilled};

type Exit = (Option<u32>, Option<u32>);

const UNKNOWN: Exit = (None, None);
const SUCCESS: Exit = (Some(0), None);

fn find_exit(cluster: &mut TestCluster) -> Exit {
    let status = cluster.status("a");
    let run = status.runs.last().unwrap();
    assert_eq!((run.exit_code, run.signal), (status.summary.exit_code, status.summary.signal));
    (run.exit_code, run.signal)
}

#[test]
fn each_attempt_has_its_exit_and_the_job_has_that_of_the_last_across_restarts() {
    let mut cluster = TestCluster::new(1, 8);
    let spec = JobSpec { retries: 2, ..job("a", JobKind::Batch, 1, 1.0) };
    cluster.run(&spec);
    cluster.exit("a", TaskFailed, 9);
    cluster.restart();
    cluster.advance(500);
    cluster.end("a", TaskGone);
    cluster.advance(3_000);
    assert_eq!(find_exit(&mut cluster), UNKNOWN);

    cluster.exit("a", TaskFailed, 3 << 8);
    cluster.restart();
    assert_eq!(find_exit(&mut cluster), (Some(3), None));

    cluster.run(&spec);
    assert_eq!(find_exit(&mut cluster), UNKNOWN);
    cluster.exit("a", TaskFinished, 0);
    assert_eq!(find_exit(&mut cluster), SUCCESS);

    let status = cluster.status("a");
    let attempts = Vec::from_iter(status.tasks.iter().map(|task| (task.exit_code, task.signal)));
    assert_eq!(attempts, [(None, Some(9)), UNKNOWN, (Some(3), None), SUCCESS]);
    assert_eq!(status.runs[0].exit_code, Some(3));

    cluster.apply(Command::Stop { name: "a".to_owned(), purge: true });
    assert_eq!(Vec::from_iter(cluster.registers.keys()), ["job.scheduler"]);
}

#[test]
fn an_array_has_the_first_failure_that_no_rerun_has_repaired() {
    let mut cluster = TestCluster::new(1, 40);
    cluster.run(&job("a", JobKind::Batch, 40, 1.0));
    cluster.exit("a.1.7.", TaskFailed, 4 << 8);
    cluster.exit("a.1.2.", TaskFailed, 5 << 8);
    assert_eq!(find_exit(&mut cluster), UNKNOWN);
    cluster.end("a", TaskFinished);
    assert_eq!(find_exit(&mut cluster), (Some(4), None));

    for (index, expected) in [(7, (Some(5), None)), (2, SUCCESS)] {
        cluster.apply(Command::Rerun { name: "a".to_owned(), indexes: vec![index] });
        cluster.end("a", TaskFinished);
        assert_eq!(find_exit(&mut cluster), expected);
    }
}

#[test]
fn a_killed_task_neither_hides_the_cause_nor_looks_like_a_success() {
    let mut cluster = TestCluster { loses_kills: true, ..TestCluster::new(1, 8) };
    cluster.run(&JobSpec { gang: true, ..job("a", JobKind::Batch, 2, 1.0) });
    cluster.end("a.1.0", TaskGone);
    cluster.exit("a.1.1", TaskKilled, 15);
    assert_eq!((cluster.state("a"), find_exit(&mut cluster)), (JobState::Failed, UNKNOWN));

    for (wait_status, expected) in [(0, UNKNOWN), (15, (None, Some(15)))] {
        cluster.run(&job("a", JobKind::Batch, 1, 1.0));
        cluster.apply(Command::Stop { name: "a".to_owned(), purge: false });
        cluster.exit("a", TaskKilled, wait_status);
        assert_eq!((cluster.state("a"), find_exit(&mut cluster)), (JobState::Stopped, expected));
    }
}

#[test]
fn the_record_of_exits_is_bounded_and_does_not_outlive_a_purge_by_an_earlier_release() {
    let mut cluster = TestCluster::new(1, 8);
    for _ in 0..100 {
        cluster.run(&job("a", JobKind::Batch, 1, 1.0));
        cluster.exit("a", TaskFailed, 1 << 8);
    }
    assert!(cluster.registers["exits.a"].len() < 300);

    cluster.registers.retain(|key, _| !key.starts_with("job.a."));
    cluster.restart();
    assert_eq!(Vec::from_iter(cluster.registers.keys()), ["job.scheduler"]);
}
