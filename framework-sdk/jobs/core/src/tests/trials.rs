//! Tests of which instances get a version on trial while a service is unhealthy, or after its rollout has halted.

use super::availability::{STEP_MS, quorum, start};
use super::services::web;
use super::*;
use crate::BlockedAction;
use crate::spec::HealthCheck;

/// Half of the default `healthy_deadline`.
const TRIAL_MS: u64 = 150_000;
const RECOVERY_MS: u64 = 60_000;

/// Returns a quorum whose tasks are unhealthy until a test says otherwise.
pub(super) fn checked(count: u32, command: &str) -> JobSpec {
    let mut spec = JobSpec { count, ..quorum(command) };
    spec.task.health = Some(HealthCheck::default());
    spec
}

pub(super) fn start_checked(spec: &JobSpec) -> TestCluster {
    let mut cluster = TestCluster::new(spec.count, 4);
    cluster.run(spec);
    cluster.set_all(0..spec.count, true);
    cluster.advance(STEP_MS);
    cluster
}

/// Returns a service that has been healthy, and then unhealthy for a while.
fn start_broken(spec: &JobSpec) -> TestCluster {
    let mut cluster = start_checked(spec);
    cluster.set_all(0..spec.count, false);
    cluster.advance(RECOVERY_MS);
    cluster
}

pub(super) fn without_rollback(mut spec: JobSpec) -> JobSpec {
    spec.update.auto_rollback = false;
    spec.update.healthy_deadline_ms = 20_000;
    spec
}

pub(super) fn with_cpus(mut spec: JobSpec, cpus: f64) -> JobSpec {
    spec.task.resources.insert("cpus".to_owned(), cpus);
    spec
}

impl TestCluster {
    pub(super) fn set_all(&mut self, indexes: std::ops::Range<u32>, healthy: bool) {
        for index in indexes {
            self.set_health(&self.instance(index).0, healthy);
        }
    }
}

#[test]
fn a_bad_version_takes_one_member_of_a_quorum_that_was_only_recovering() {
    let mut cluster = start_broken(&checked(3, "one"));
    cluster.run(&checked(3, "bad"));
    cluster.advance(TRIAL_MS - STEP_MS);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2", "web.2.0"]);
    assert!(cluster.reason("web").contains("instance 1 on h1 keeps running, because max_unavailable is 1"));

    cluster.set_all(1..3, true);
    let peers = [1, 2].map(|index| cluster.instance(index).0);
    cluster.advance(TRIAL_MS + 3 * STEP_MS);
    assert_eq!(cluster.status("web").failed_version, Some(2));
    assert_eq!(cluster.running(), ["web.1.0", "web.1.1", "web.1.2"]);
    assert!(peers.iter().all(|id| cluster.tasks.contains_key(id)));
}

#[test]
fn a_version_that_takes_a_service_down_is_rolled_back_before_it_reaches_a_second_instance() {
    let mut cluster = start_checked(&checked(3, "one"));
    let peers = [1, 2].map(|index| cluster.instance(index).0);
    cluster.run(&checked(3, "bad"));
    cluster.advance(STEP_MS);
    cluster.set_all(1..3, false);
    cluster.advance(STEP_MS);
    cluster.restart();
    cluster.advance(2 * TRIAL_MS + STEP_MS);
    assert_eq!(cluster.status("web").failed_version, Some(2));
    assert!(peers.iter().all(|id| cluster.tasks.contains_key(id)));
}

#[test]
fn a_fix_reaches_the_majority_that_a_quorum_needs_to_be_ready() {
    let mut cluster = start_broken(&checked(7, "one"));
    cluster.run(&checked(7, "fix"));
    let count_fixed =
        |cluster: &TestCluster| cluster.tasks.keys().filter(|id| id.starts_with("web.2")).count();
    for fixed in 1..4 {
        cluster.advance(TRIAL_MS - STEP_MS);
        assert_eq!(count_fixed(&cluster), fixed);
        cluster.advance(STEP_MS + 2_000);
    }

    for fixed in 4..=7 {
        assert_eq!(count_fixed(&cluster), fixed as usize);
        cluster.set_all(0..fixed, true);
        cluster.advance(STEP_MS);
    }
    assert_eq!((cluster.state("web"), cluster.status("web").failed_version), (JobState::Running, None));
}

#[test]
fn a_trial_outlasts_a_restart_of_the_driver() {
    let mut cluster = start_broken(&checked(3, "one"));
    cluster.run(&checked(3, "fix"));
    cluster.advance(STEP_MS);
    cluster.restart();
    cluster.advance(TRIAL_MS - 2 * STEP_MS);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2", "web.2.0"]);

    cluster.advance(2 * STEP_MS);
    assert_eq!(cluster.running(), ["web.1.2", "web.2.0", "web.2.1"]);
}

#[test]
fn a_version_that_exits_goes_no_further_than_its_first_instance() {
    let slow = |command| {
        let mut spec = checked(3, command);
        spec.restart.delay_ms = 20_000;
        spec
    };
    let mut cluster = start_broken(&slow("one"));
    let peers = [1, 2].map(|index| cluster.instance(index).0);
    cluster.run(&slow("bad"));
    for backoff_ms in [STEP_MS, 20_000, 40_000] {
        cluster.advance(backoff_ms);
        cluster.end("web.2", TaskState::TaskFailed);
    }

    assert_eq!(cluster.status("web").failed_version, Some(2));
    assert!(peers.iter().all(|id| cluster.tasks.contains_key(id)));
}

#[test]
fn a_version_that_stays_unhealthy_beside_an_available_instance_goes_no_further() {
    let mut cluster = start_broken(&checked(3, "one"));
    cluster.run(&checked(3, "bad"));
    cluster.set_all(2..3, true);
    cluster.advance(TRIAL_MS + 2 * STEP_MS);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2", "web.2.0"]);
}

#[test]
fn the_budget_sets_how_many_unhealthy_instances_are_replaced_at_once() {
    for (max_unavailable, replaced) in [(0, 1), (2, 2)] {
        let spec = |command| JobSpec { max_unavailable: Some(max_unavailable), ..checked(3, command) };
        let mut cluster = start_broken(&spec("one"));
        cluster.run(&spec("two"));
        cluster.advance(3 * STEP_MS);
        assert_eq!(cluster.tasks.keys().filter(|id| id.starts_with("web.2")).count(), replaced);
    }
}

#[test]
fn a_restart_of_an_unhealthy_quorum_takes_one_member_at_a_time() {
    let mut cluster = start_broken(&checked(3, "one"));
    cluster.apply(Command::Restart { name: "web".to_owned() });
    cluster.advance(3 * STEP_MS);
    assert_eq!(cluster.scheduler.context.record.last_launch, 4);
}

#[test]
fn unhealthy_instances_are_replaced_together_if_there_is_nothing_to_protect() {
    let mut never_healthy = TestCluster::new(3, 4);
    never_healthy.run(&checked(3, "one"));
    never_healthy.run(&checked(3, "fix"));
    never_healthy.advance(STEP_MS);
    assert_eq!(never_healthy.running(), ["web.2.0", "web.2.1", "web.2.2"]);
    assert!(!never_healthy.registers.contains_key("repair.web"));

    let stateless = |command| {
        let mut spec = checked(3, command);
        spec.task.persistent_volumes.clear();
        spec
    };
    let mut cluster = start_checked(&stateless("one"));
    cluster.set_all(0..3, false);
    cluster.run(&stateless("fix"));
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.2.0", "web.2.1", "web.2.2"]);
}

#[test]
fn a_rollback_replaces_all_unhealthy_instances_of_the_bad_version_together() {
    let mut cluster = start_broken(&checked(3, "one"));
    cluster.run(&checked(3, "bad"));
    cluster.advance(TRIAL_MS + STEP_MS);
    assert_eq!(cluster.running(), ["web.1.2", "web.2.0", "web.2.1"]);

    cluster.apply(Command::Rollback { name: "web".to_owned() });
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.1.0", "web.1.1", "web.1.2"]);
}

#[test]
fn members_that_faltered_just_before_an_update_get_a_minute_or_half_its_deadline() {
    for (deadline_ms, wait_ms) in [(300_000, RECOVERY_MS), (40_000, 20_000)] {
        let mut cluster = start_checked(&checked(3, "one"));
        cluster.advance(RECOVERY_MS);
        cluster.set_all(0..3, false);
        let mut update = checked(3, "two");
        update.update.healthy_deadline_ms = deadline_ms;
        cluster.run(&update);
        cluster.advance(wait_ms - 1_000);
        assert_eq!(cluster.status("web").summary.counts.waiting, 0);
        assert!(cluster.reason("web").ends_with("instance 2 is not healthy"), "{}", cluster.reason("web"));

        cluster.advance(STEP_MS);
        assert_eq!(cluster.running(), ["web.1.1", "web.1.2", "web.2.0"]);
    }
}

#[test]
fn an_absent_host_holds_a_turn_and_an_instance_without_room_does_not() {
    let mut drained = start_checked(&checked(3, "one"));
    drained.drain("h0");
    let mut silent = start_checked(&checked(3, "one"));
    silent.silence(&silent.instance(0).0, TaskState::TaskRunning);
    let crowded = start_checked(&checked(3, "one"));

    let mut lost = start_checked(&checked(3, "one"));
    lost.closed.insert("h0".to_owned());
    lost.end("web.1.0", TaskState::TaskGone);

    for (mut cluster, count) in [(drained, 3), (silent, 3), (lost, 3), (crowded, 4)] {
        cluster.advance(STEP_MS);
        cluster.set_all(1..3, false);
        cluster.advance(RECOVERY_MS);
        cluster.run(&checked(count, "fix"));
        if count == 3 {
            cluster.advance(2 * TRIAL_MS + STEP_MS);
            assert!(cluster.running().ends_with(&["web.1.1", "web.1.2"]), "{:?}", cluster.running());
            assert_eq!(cluster.status("web").failed_version, None);
            cluster.run(&JobSpec { max_unavailable: Some(2), ..checked(count, "fix") });
        }

        cluster.advance(3 * STEP_MS);
        let fixed = if count == 3 { "web.3.1" } else { "web.2.1" };
        assert!(cluster.running().ends_with(&["web.1.2", fixed]), "{:?}", cluster.running());
    }
}

#[test]
fn a_successor_that_waits_for_its_offer_keeps_the_turn() {
    let mut cluster = start_broken(&checked(3, "one"));
    cluster.withholds_offers = true;
    cluster.run(&checked(3, "two"));
    cluster.advance(5 * STEP_MS);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2"]);
}

#[test]
fn a_power_cut_during_an_update_moves_no_further_instance_to_the_new_version() {
    let mut cluster = start_checked(&checked(3, "one"));
    cluster.run(&checked(3, "two"));
    cluster.advance(STEP_MS);
    cluster.tasks.keys().cloned().collect::<Vec<_>>().iter().for_each(|id| {
        cluster.report(id, TaskState::TaskGone, "the host has rebooted");
    });
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2", "web.2.0"]);

    for _ in 0..3 {
        cluster.set_all(0..3, true);
        cluster.advance(STEP_MS);
    }
    assert_eq!(cluster.running(), ["web.2.0", "web.2.1", "web.2.2"]);
}

#[test]
fn a_fix_reaches_crashing_instances_in_turn_and_without_their_backoff() {
    let slow = |command| {
        let mut spec = checked(3, command);
        spec.restart.delay_ms = 20_000;
        spec
    };
    let mut cluster = start_checked(&slow("one"));
    cluster.end("web", TaskState::TaskFailed);
    cluster.run(&slow("fix"));
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2", "web.2.0"]);

    cluster.end("web.1", TaskState::TaskFailed);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.2.0"]);

    cluster.set_all(0..1, true);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.2.0", "web.2.1"]);
    assert_eq!(cluster.status("web").failed_version, None);
}

#[test]
fn a_stopped_service_starts_entirely_on_its_new_version() {
    let mut cluster = start_checked(&checked(3, "one"));
    cluster.end("web", TaskState::TaskFailed);
    cluster.apply(Command::Stop { name: "web".to_owned(), purge: false });
    cluster.run(&checked(3, "two"));
    assert_eq!(cluster.running(), ["web.2.0", "web.2.1", "web.2.2"]);
}

#[test]
fn an_instance_returns_on_its_old_version_if_a_rollout_without_rollback_does_not_fit() {
    for spec in [quorum("one"), web(3, "one"), JobSpec { per_agent: true, ..web(1, "one") }] {
        let mut cluster = start(3, &spec);
        cluster.run(&without_rollback(with_cpus(spec, 512.0)));
        cluster.end("web.1.1", TaskState::TaskFailed);
        cluster.advance(5 * STEP_MS);
        assert_eq!(cluster.status("web").failed_version, Some(2));
        assert_eq!(cluster.running(), ["web.1.0", "web.1.1", "web.1.2"]);

        // The demand is that of the old version too, also for a successor of the driver.
        cluster.withholds_offers = true;
        cluster.end("web.1.1", TaskState::TaskFailed);
        cluster.restart();
        let request = &cluster.requests.as_ref().unwrap()[0];
        assert_eq!(Resources::from_proto(&request.resources).unwrap().scalar("cpus").to_f64(), 1.0);

        cluster.withholds_offers = false;
        cluster.advance(STEP_MS);
        assert_eq!(cluster.running(), ["web.1.0", "web.1.1", "web.1.2"]);
    }
}

#[test]
fn after_a_halted_rollout_each_instance_restarts_on_the_version_that_it_had() {
    let mut cluster = start_checked(&checked(3, "one"));
    cluster.run(&without_rollback(checked(3, "bad")));
    cluster.advance(5 * STEP_MS);
    cluster.end("web", TaskState::TaskFailed);
    assert_eq!(cluster.running(), [""; 0]);

    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2", "web.2.0"]);
}

#[test]
fn a_drain_that_waits_for_a_failed_version_names_it() {
    let mut cluster = start(2, &web(1, "one"));
    let mut bad = without_rollback(web(1, "bad"));
    bad.task.health = Some(HealthCheck::default());
    cluster.run(&bad);
    cluster.advance(5 * STEP_MS);
    cluster.drain("h0");
    cluster.advance(STEP_MS);
    cluster.drain("h0");

    let [blocked] = &cluster.blocked()[..] else { panic!("one drain") };
    assert_eq!((blocked.action, cluster.declines_drain), (BlockedAction::Drain, true));
    assert!(blocked.reason.contains("version 2, which has failed"), "{blocked:?}");
}

#[test]
fn a_successor_on_a_silent_host_keeps_its_turn() {
    let mut cluster = start_checked(&checked(3, "one"));
    cluster.run(&checked(3, "two"));
    cluster.advance(STEP_MS);
    cluster.silence(&cluster.instance(0).0, TaskState::TaskRunning);
    cluster.set_all(1..3, false);
    cluster.advance(RECOVERY_MS + STEP_MS);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2", "web.2.0"]);
}

#[test]
fn an_old_instance_that_exits_during_a_bad_update_restarts_on_its_version() {
    let mut cluster = start_checked(&checked(3, "one"));
    cluster.run(&checked(3, "bad"));
    cluster.advance(STEP_MS);
    cluster.end("web.1.1", TaskState::TaskFinished);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2", "web.2.0"]);
}

#[test]
fn a_rollback_during_a_restart_leaves_the_unready_members_of_the_stable_version() {
    let mut cluster = start_checked(&checked(3, "one"));
    let peers = [1, 2].map(|index| cluster.instance(index).0);
    cluster.apply(Command::Restart { name: "web".to_owned() });
    cluster.run(&checked(3, "bad"));
    cluster.advance(STEP_MS);
    cluster.set_all(1..3, false);
    cluster.advance(RECOVERY_MS + STEP_MS);

    cluster.apply(Command::Rollback { name: "web".to_owned() });
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.1.0", "web.1.1", "web.1.2"]);
    assert!(peers.iter().all(|id| cluster.tasks.contains_key(id)));
}

#[test]
fn a_rollback_is_an_update_until_its_instances_are_back() {
    let mut cluster = start_checked(&checked(3, "one"));
    cluster.run(&checked(3, "bad"));
    for _ in 0..3 {
        cluster.advance(STEP_MS);
        cluster.end("web.2", TaskState::TaskFailed);
    }
    assert_eq!((cluster.running().len(), cluster.state("web")), (3, JobState::Updating));

    cluster.set_all(0..1, true);
    assert_eq!(cluster.state("web"), JobState::Running);
    cluster.advance(STEP_MS);
    cluster.set_all(0..1, false);
    assert_eq!(cluster.state("web"), JobState::Pending);

    // A file that is run again is no rollback.
    cluster.apply(Command::Scale { name: "web".to_owned(), count: 2 });
    cluster.run(&checked(3, "one"));
    assert_eq!(cluster.state("web"), JobState::Pending);
}

#[test]
fn a_service_that_has_never_served_holds_no_drain() {
    for (serving, tasks) in [(0, 2), (1, 3)] {
        let mut spec = checked(3, "one");
        spec.update.min_healthy_time_ms = RECOVERY_MS;
        let mut cluster = TestCluster::new(3, 4);
        cluster.run(&spec);
        cluster.set_all(0..serving, true);
        cluster.drain("h1");
        cluster.advance(STEP_MS);
        assert_eq!(cluster.tasks.len(), tasks);
    }

    let mut cluster = start_broken(&checked(3, "one"));
    cluster.drain("h1");
    assert!(cluster.declines_drain);
}

#[test]
fn a_restart_lasts_until_its_last_successor_is_proven() {
    let mut cluster = start_checked(&checked(1, "one"));
    cluster.apply(Command::Restart { name: "web".to_owned() });
    cluster.advance(STEP_MS);
    assert_eq!(cluster.state("web"), JobState::Updating);

    cluster.set_all(0..1, true);
    cluster.advance(STEP_MS);
    assert_eq!(cluster.state("web"), JobState::Running);
}

#[test]
fn a_successor_without_a_volume_keeps_its_turn_between_its_tasks() {
    let spec = |command| {
        let mut spec = JobSpec { max_unavailable: Some(1), max_per_agent: None, ..checked(3, command) };
        spec.task.persistent_volumes.clear();
        spec.restart.delay_ms = 30_000;
        spec
    };
    let mut cluster = start_broken(&spec("one"));
    cluster.withholds_offers = true;
    cluster.run(&spec("bad"));
    cluster.advance(STEP_MS);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2"]);

    cluster.withholds_offers = false;
    cluster.advance(1_000);
    cluster.end("web.2", TaskState::TaskFailed);
    cluster.advance(3 * STEP_MS);
    assert_eq!(cluster.running(), ["web.1.1", "web.1.2"]);
}
