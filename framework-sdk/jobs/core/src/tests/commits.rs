//! Tests of when the scheduler writes: the progress of batch tasks joins a write that is needed anyway.

use super::*;
use crate::scheduler::MAX_COMMIT_DELAY_MS;
use TaskState::{TaskFinished, TaskStarting};

/// Returns a cluster whose two CPUs run tasks of an array, with nothing left to write.
fn running_array(count: u32) -> TestCluster {
    let mut cluster = TestCluster::new(1, 2);
    cluster.run(&job("a", JobKind::Batch, count, 1.0));
    cluster.advance(1_000);
    assert_eq!(cluster.running(), ["a.1.0", "a.1.1"]);
    cluster.writes = 0;
    cluster
}

impl TestCluster {
    fn finish(&mut self, id: &str) {
        self.report(id, TaskFinished, "");
        self.settle();
    }
}

#[test]
fn the_end_of_a_task_and_the_launch_of_its_successor_share_one_write() {
    let mut cluster = running_array(10);
    // The first change after a pause also restates the demand.
    cluster.finish("a.1.0.1");
    cluster.advance(50);
    cluster.writes = 0;
    cluster.acknowledged.clear();

    cluster.finish("a.1.1.2");
    assert_eq!((cluster.writes, cluster.acknowledged.len()), (0, 0));
    cluster.advance(50);
    assert_eq!(cluster.running(), ["a.1.2", "a.1.3"]);
    assert_eq!(cluster.writes, 1);
    assert_eq!(cluster.acknowledged, ["a.1.1.2"]);
}

#[test]
fn progress_is_written_after_a_bounded_delay_and_acknowledged_only_then() {
    let mut cluster = running_array(2);
    cluster.finish("a.1.0.1");
    cluster.advance(MAX_COMMIT_DELAY_MS - 50);
    // A further change does not extend the delay.
    cluster.report("a.1.1.2", TaskStarting, "");
    cluster.settle();
    assert_eq!((cluster.writes, cluster.acknowledged.len()), (0, 0));
    assert_eq!(cluster.scheduler.next_deadline_ms(), Some(cluster.now_ms + 50));

    cluster.advance(50);
    assert_eq!((cluster.writes, cluster.acknowledged.len()), (1, 1));
    cluster.restart();
    assert_eq!(cluster.status("a").summary.counts.succeeded, 1);
}

#[test]
fn a_response_the_end_of_a_run_and_a_step_of_the_clock_do_not_wait() {
    let causes: [fn(&mut TestCluster); 3] = [
        |cluster| assert_eq!(cluster.status("a").summary.counts.succeeded, 1),
        |cluster| cluster.finish("a.1.1.2"),
        |cluster| {
            cluster.now_ms -= 1_000;
            cluster.settle();
        },
    ];
    for cause in causes {
        let mut cluster = running_array(2);
        cluster.finish("a.1.0.1");
        assert_eq!(cluster.writes, 0);

        cause(&mut cluster);
        assert_eq!(cluster.writes, 1);
        assert_eq!(cluster.acknowledged[0], "a.1.0.1");
    }
}

#[test]
fn a_successor_of_the_driver_gets_an_unwritten_end_again_and_repeats_nothing() {
    let mut cluster = running_array(2);
    cluster.finish("a.1.0.1");
    assert_eq!(cluster.acknowledged.len(), 0);

    cluster.restart();
    cluster.finish("a.1.0.1");
    cluster.advance(3_000);
    assert_eq!(cluster.running(), ["a.1.1"]);
    assert_eq!(cluster.acknowledged, ["a.1.0.1"]);
    assert_eq!(cluster.status("a").summary.counts.succeeded, 1);
}

#[test]
fn a_change_of_a_service_is_written_at_once() {
    let mut cluster = TestCluster::new(1, 2);
    cluster.run(&job("web", JobKind::Service, 2, 1.0));
    cluster.advance(1_000);
    cluster.writes = 0;

    let id = cluster.tasks.keys().next().unwrap().clone();
    cluster.report(&id, TaskStarting, "");
    cluster.settle();
    assert_eq!(cluster.writes, 1);
}
