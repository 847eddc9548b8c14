//! Tests of expiry, of the clients that wait for a job, and of a driver with very many jobs.

use super::*;
use crate::schedule::Schedule;
use TaskState::{TaskFailed, TaskFinished};

fn expiring(name: &str, after_ms: u64) -> JobSpec {
    JobSpec { expire_after_ms: Some(after_ms), ..job(name, JobKind::Batch, 1, 1.0) }
}

fn to_run(spec: JobSpec) -> Command {
    Command::Run { spec: Box::new(spec) }
}

impl TestCluster {
    fn has_job(&mut self, name: &str) -> bool {
        let exists = self.send("", Command::Status { name: name.to_owned(), index: None }).is_ok();
        assert_eq!(self.registers.keys().any(|key| key.split('.').nth(1) == Some(name)), exists);
        exists
    }

    fn begin_watch(&mut self, name: &str) {
        let command = Box::new(Command::Watch { name: name.to_owned() });
        self.input(Input::Command { id: 0, key: String::new(), command });
        self.settle();
    }

    fn take_watched_state(&mut self) -> Option<JobState> {
        match self.response.take()? {
            Ok(Response::Status(status)) => Some(status.summary.state),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_job_expires_after_its_latest_end_whatever_that_was() {
    let mut cluster = TestCluster::new(1, 1);
    cluster.run(&expiring("a", 20_000));
    cluster.run(&expiring("never-launched", 1_000));
    cluster.apply(Command::Stop { name: "never-launched".to_owned(), purge: false });
    cluster.advance(30_000);
    assert!(!cluster.has_job("never-launched"));

    cluster.exit("a", TaskFailed, 1 << 8);
    cluster.advance(19_000);
    cluster.apply(Command::Rerun { name: "a".to_owned(), indexes: Vec::new() });
    assert_eq!(cluster.status("a").summary.expires_at_ms, None);

    cluster.exit("a", TaskFailed, 1 << 8);
    let due_ms = cluster.status("a").runs[0].finished_at_ms.unwrap() + 20_000;
    cluster.restart();
    assert_eq!(cluster.status("a").summary.expires_at_ms, Some(due_ms));
    cluster.advance(due_ms - cluster.now_ms - 50);
    assert!(cluster.has_job("a"));
    assert_eq!(cluster.scheduler.next_deadline_ms(), Some(due_ms));

    cluster.advance(50);
    assert_eq!(Vec::from_iter(cluster.registers.keys()), ["job.scheduler"]);
}

#[test]
fn a_job_is_kept_while_another_has_yet_to_read_its_result() {
    let mut cluster = TestCluster::new(1, 8);
    for name in ["a", "slow", "setup"] {
        cluster.run(&expiring(name, 1_000));
    }
    cluster.run(&JobSpec { after: vec!["a".to_owned(), "slow".to_owned()], ..expiring("b", 1_000) });
    let schedule = Some(Schedule::new("0 3 29 2 *"));
    cluster.run(&JobSpec {
        after: vec!["setup".to_owned()],
        schedule,
        ..job("cron", JobKind::Batch, 1, 1.0)
    });

    cluster.end("a", TaskFinished);
    cluster.end("setup", TaskFinished);
    cluster.advance(5_000);
    cluster.restart();
    cluster.advance(20_000);
    assert!(cluster.has_job("a") && cluster.has_job("setup"));

    cluster.end("slow", TaskFinished);
    assert_eq!(cluster.running(), ["b.1.0"]);
    assert!(!cluster.has_job("a"));

    cluster.apply(Command::Stop { name: "cron".to_owned(), purge: false });
    assert!(!cluster.has_job("setup"));
}

#[test]
fn a_waiter_gets_the_result_at_once_or_when_it_returns() {
    let mut cluster = TestCluster::new(1, 8);
    for name in ["late", "abandoned", "prompt"] {
        cluster.run(&expiring(name, 1_000));
        cluster.begin_watch(name);
        assert_eq!(cluster.take_watched_state(), None);
        cluster.advance(500);
        assert_eq!(cluster.take_watched_state(), Some(JobState::Running));
    }

    cluster.begin_watch("late");
    assert_eq!(cluster.take_watched_state(), Some(JobState::Running), "only a short run is waited for");

    cluster.begin_watch("prompt");
    cluster.report("prompt.1.0.3", TaskFinished, "");
    cluster.settle();
    assert_eq!(cluster.take_watched_state(), Some(JobState::Succeeded));

    cluster.end("late", TaskFailed);
    cluster.end("abandoned", TaskFailed);
    cluster.advance(16_000);
    assert!(!cluster.has_job("prompt"));
    cluster.begin_watch("late");
    assert_eq!(cluster.take_watched_state(), Some(JobState::Failed));

    cluster.advance(6_000);
    assert!(!cluster.has_job("late") && cluster.has_job("abandoned"));
    cluster.advance(10_000);
    assert!(!cluster.has_job("abandoned"));
}

#[test]
fn a_waiter_whose_only_response_is_lost_gets_the_result_when_it_retries() {
    let mut cluster = TestCluster::new(1, 8);
    cluster.run(&expiring("a", 1_000));
    cluster.begin_watch("a");
    assert_eq!(cluster.take_watched_state(), None);
    cluster.report("a.1.0.1", TaskFinished, "");
    cluster.settle();
    assert_eq!(cluster.take_watched_state(), Some(JobState::Succeeded));

    cluster.advance(5_500);
    cluster.begin_watch("a");
    assert_eq!(cluster.take_watched_state(), Some(JobState::Succeeded));
    cluster.advance(1_000);
    assert!(!cluster.has_job("a"));
}

#[test]
fn nothing_expires_until_clients_can_have_returned_from_an_outage() {
    let mut cluster = TestCluster::new(1, 8);
    cluster.run(&expiring("a", 1_000));
    cluster.end("a", TaskFinished);
    cluster.input(Input::Disconnected);
    cluster.advance(60_000);
    cluster.restart();
    cluster.advance(9_000);
    assert!(cluster.has_job("a"));
    cluster.advance(1_000);
    assert!(!cluster.has_job("a"));
}

#[test]
fn a_retry_starts_nothing_for_five_minutes_after_the_expiry() {
    let mut cluster = TestCluster::new(1, 8);
    let run = to_run(expiring("a", 1_000));
    cluster.send("key", run.clone()).unwrap();
    cluster.advance(500);
    cluster.end("a", TaskFinished);
    cluster.advance(300_000);
    cluster.restart();

    let response = cluster.send("key", run.clone());
    assert!(matches!(response, Ok(Response::Applied(applied)) if applied.run == Some(1)));
    assert!(!cluster.has_job("a"));

    cluster.advance(31_000);
    assert_eq!(Vec::from_iter(cluster.registers.keys()), ["job.scheduler"]);
    cluster.send("key", run).unwrap();
    assert!(cluster.has_job("a"));
}

#[test]
fn a_full_driver_says_so_and_has_room_again_when_a_job_ends() {
    let mut cluster = TestCluster::new(1, 1);
    for number in 0..4_000 {
        let command = Box::new(to_run(expiring(&format!("a{number:04}"), 60_000)));
        cluster.input(Input::Command { id: 0, key: String::new(), command });
    }
    cluster.advance(100);
    assert!(matches!(cluster.send("key", to_run(expiring("b", 1_000))), Err(Rejection::Full(_))));

    // The jobs that are like the first are passed over, but not a smaller one behind them.
    cluster.report("a0000.1.0.1", TaskFinished, "");
    cluster.send("key", to_run(job("b", JobKind::Batch, 1, 0.5))).unwrap();
    *cluster.free.get_mut("h0").unwrap() += &Resources::parse("cpus:0.5").unwrap().allocate("web");
    cluster.advance(400);
    assert_eq!(cluster.running(), ["a0001.1.0", "b.1.0"]);
    assert!(cluster.reason("a3999").starts_with("not enough cpus"));
}

#[test]
fn records_of_exits_and_expired_keys_are_recovered() {
    let lines = include_str!("format-1-expiry.txt").lines().map(|line| line.split_once(' ').unwrap());
    let registers = lines.map(|(key, value)| (key.to_owned(), hex::decode(value).unwrap().into())).collect();
    let mut cluster = TestCluster { registers, now_ms: START_MS + 5_000, ..Default::default() };
    cluster.restart();

    let status = cluster.status("failed");
    assert_eq!((status.summary.exit_code, status.tasks[0].exit_code), (Some(3), Some(3)));
    assert_eq!(status.summary.expire_after_ms, Some(60_000));
    cluster.send("key", to_run(expiring("gone", 1_000))).unwrap();
    assert!(!cluster.has_job("gone"));
}

#[test]
#[ignore = "prints the fixture of a new format"]
fn print_fixture() {
    let mut cluster = TestCluster::new(1, 8);
    cluster.send("key", to_run(expiring("gone", 1_000))).unwrap();
    cluster.run(&expiring("failed", 60_000));
    cluster.end("gone", TaskFinished);
    cluster.exit("failed", TaskFailed, 3 << 8);
    cluster.advance(1_000);
    cluster.registers.iter().for_each(|(key, value)| println!("{key} {}", hex::encode(value)));
}

#[test]
fn a_retried_creation_has_no_effect_after_the_expiry_but_a_new_one_has() {
    let mut cluster = TestCluster::new(1, 1);
    let create = || Command::Create { spec: Box::new(expiring("a", 20_000)) };
    let has_effect = |result: Result<Response, Rejection>| match result {
        Ok(Response::Applied(applied)) => applied.changed,
        other => panic!("{other:?}"),
    };

    assert!(has_effect(cluster.send("first", create())));
    cluster.advance(1_000);
    cluster.end("a", TaskFinished);
    assert!(!has_effect(cluster.send("concurrent", create())));
    assert!(!has_effect(cluster.send("later", Command::Attach { name: "a".to_owned() })));
    assert_eq!(cluster.status("a").runs.len(), 1);

    cluster.advance(30_000);
    cluster.restart();
    for key in ["first", "concurrent", "later"] {
        assert_eq!(has_effect(cluster.send(key, create())), key == "first");
        assert!(!cluster.has_job("a"), "{key}");
    }

    assert!(has_effect(cluster.send("new", create())));
    assert!(cluster.has_job("a"));
}
