//! Tests of the executor accounting.

use TaskState::*;

use super::*;

fn connect(fleet: &mut Fleet, now_ms: u64, executors: &[&str]) {
    fleet.on_connected(now_ms, executors.iter().map(|e| (*e).to_owned()));
}

fn names(targets: Vec<KillTarget>) -> Vec<String> {
    targets.into_iter().map(|(task, _)| task).collect()
}

#[test]
fn an_agent_without_python_is_avoided_and_reported_until_another_takes_over() {
    let mut fleet = Fleet::new("job", 1, 1);
    fleet.on_unfit(0, "a1", "no python3".to_owned());
    assert!(!fleet.may_launch_on(1, "a1") && fleet.known_agents().contains("a1"));
    assert!(fleet.may_launch_on(1, "a2") && fleet.may_launch_on(UNFIT_EXCLUSION_MS, "a1"));
    assert_eq!(fleet.describe_unfit(1), Some("no python3"));

    let task = fleet.launch(1, Some("a2".into()));
    connect(&mut fleet, 2, &[&task]);
    assert_eq!(fleet.describe_unfit(2), None);
}

#[test]
fn a_fleet_is_settled_only_while_all_of_its_executors_work() {
    let mut fleet = Fleet::new("job", 1, 1);
    assert!(!fleet.is_settled(), "missing");

    let task = fleet.launch(0, Some("a1".into()));
    assert!(!fleet.is_settled(), "starting");
    connect(&mut fleet, 10, &[&task]);
    assert!(fleet.is_settled());

    fleet.on_silent(&BTreeSet::from([task.clone()]), Some(1_000));
    assert!(!fleet.is_settled(), "silent");
    fleet.on_silent(&BTreeSet::new(), Some(1_000));
    assert!(fleet.is_settled());

    connect(&mut fleet, 20, &[]);
    assert!(!fleet.is_settled(), "disconnected");
    connect(&mut fleet, 30, &[&task]);
    fleet.on_status(40, "job-x0-1", Some("a2".into()), TaskRunning);
    assert!(!fleet.is_settled(), "another task has yet to connect");
}

#[test]
fn an_executor_that_returns_unreported_is_reconciled_so_that_a_drain_can_kill_it() {
    let mut fleet = Fleet::new("job", 1, 1);
    let task = fleet.launch(0, Some("a1".into()));
    fleet.on_status(10, &task, Some("a1".into()), TaskUnknown);
    assert_eq!(fleet.list_untracked().count(), 0);

    connect(&mut fleet, 20, &[&task]);
    assert_eq!(Vec::from_iter(fleet.list_untracked()), [&task]);

    fleet.on_status(30, &task, Some("a1".into()), TaskRunning);
    assert_eq!(fleet.list_untracked().count(), 0);
    assert_eq!(names(fleet.take_on_agent("a1")), [task]);
}

#[test]
fn a_new_job_waits_until_another_agent_has_found_its_directories() {
    let mut fleet = Fleet::new("job", 1, 2).with_driver_agent(Some("a1".into()));
    let near = fleet.launch(0, Some("a1".into()));
    assert!(!fleet.awaits_sharing(), "there may be no other agent");

    let far = fleet.launch(0, Some("a2".into()));
    connect(&mut fleet, 10, &[&near]);
    assert!(fleet.awaits_sharing());
    connect(&mut fleet, 20, &[&near, &far]);
    assert!(!fleet.awaits_sharing());
}

#[test]
fn an_executor_launched_beside_an_unreconciled_one_makes_room_for_another_agent() {
    let mut fleet = Fleet::new("job", 10, 2);
    let duplicate = fleet.launch(0, Some("a1".into()));
    fleet.on_status(10, "job-x9-1", Some("a1".into()), TaskState::TaskRunning);
    connect(&mut fleet, 20, &[&duplicate, "job-x9-1"]);
    assert_eq!(fleet.missing(20), 0);

    assert_eq!(names(fleet.take_duplicates()), [duplicate]);
    assert_eq!(fleet.missing(20), 1);
    assert!(fleet.take_duplicates().is_empty());
}

#[test]
fn of_two_executors_on_an_agent_the_one_that_was_launched_first_stays() {
    for [older, newer] in [["job-x11-9", "job-x11-10"], ["job-x9-20", "job-x10-1"]] {
        let mut fleet = Fleet::new("job", 11, 2);
        fleet.on_status(0, older, Some("a1".into()), TaskRunning);
        fleet.on_status(0, newer, Some("a1".into()), TaskRunning);
        connect(&mut fleet, 10, &[older, newer]);

        assert_eq!(names(fleet.take_duplicates()), [newer]);
        assert_eq!(names(fleet.list_killed()), [newer], "the kill is repeated after each subscription");
    }
}

#[test]
fn an_extra_executor_for_a_dead_disk_is_no_shortage() {
    let mut fleet = Fleet::new("job", 1, 2);
    fleet.set_desired(3);
    connect(&mut fleet, 0, &["a", "b"]);
    assert_eq!(fleet.missing(0), 1, "the disk gets an executor when its host returns");
    assert!(!fleet.has_shortage(0));

    connect(&mut fleet, 0, &["a"]);
    assert!(fleet.has_shortage(0));
}

#[test]
fn an_executor_gets_time_to_download_artifacts() {
    let mut fleet = Fleet::new("job", 1, 1).with_artifacts(true);
    fleet.launch(0, None);
    assert!(fleet.take_surplus(FETCH_TIMEOUT_MS - 1).is_empty());
    assert_eq!(fleet.take_surplus(FETCH_TIMEOUT_MS).len(), 1);
}

#[test]
fn launches_missing_executors_and_never_reuses_a_task_id() {
    let mut fleet = Fleet::new("job", 3, 2);
    assert_eq!(fleet.missing(0), 2);
    assert_eq!(fleet.launch(0, Some("a1".into())), "job-x3-1");
    assert_eq!(fleet.launch(0, Some("a2".into())), "job-x3-2");
    assert_eq!((fleet.missing(1), fleet.count_on_agent("a1")), (0, 1));
    fleet.on_status(5, "job-x3-1", None, TaskFailed);
    assert_eq!(fleet.missing(5), 1);
    assert_eq!(fleet.launch(6, Some("a1".into())), "job-x3-3");
    fleet.on_not_launched("job-x3-3");
    assert_eq!(fleet.missing(7), 1);
    assert_eq!(fleet.launch(8, None), "job-x3-4");
}

#[test]
fn executors_of_older_generations_are_awaited_and_reused() {
    let mut fleet = Fleet::new("job", 2, 2);
    fleet.on_status(0, "job-x1-1", Some("a1".into()), TaskRunning);
    fleet.on_status(0, "job-x1-2", Some("a2".into()), TaskRunning);
    assert_eq!(fleet.missing(RECONNECT_TIMEOUT_MS - 1), 0);
    connect(&mut fleet, 100, &["job-x1-1"]);
    assert!(fleet.take_surplus(RECONNECT_TIMEOUT_MS - 1).is_empty());
    assert_eq!(fleet.missing(RECONNECT_TIMEOUT_MS), 1, "the other executor has not reconnected");
    assert_eq!(names(fleet.take_surplus(RECONNECT_TIMEOUT_MS)), ["job-x1-2"]);
    assert!(fleet.take_surplus(RECONNECT_TIMEOUT_MS).is_empty(), "killed once");
}

#[test]
fn a_disconnect_has_a_grace_period_and_surplus_executors_are_killed() {
    let mut fleet = Fleet::new("job", 1, 1);
    let first = fleet.launch(0, None);
    fleet.on_status(10, &first, Some("a".into()), TaskRunning);
    connect(&mut fleet, 20, &[&first]);
    connect(&mut fleet, 90_000, &[]);
    assert_eq!(fleet.missing(90_001), 0);
    assert_eq!(fleet.missing(90_000 + RECONNECT_TIMEOUT_MS), 1);
    let second = fleet.launch(100_000, None);
    connect(&mut fleet, 100_001, &[&first, &second]);
    assert_eq!(names(fleet.take_surplus(100_002)), [second]);
    assert_eq!(fleet.missing(100_002), 0);
}

#[test]
fn an_agent_without_the_shared_directories_loses_only_its_executor() {
    let mut fleet = Fleet::new("job", 1, 2);
    let first = fleet.launch(0, Some("a1".into()));
    let second = fleet.launch(0, Some("a2".into()));
    for (task, agent) in [(&first, "a1"), (&second, "a2")] {
        fleet.on_status(10, task, Some(agent.into()), TaskRunning);
    }
    assert!(
        fleet.take_surplus(10 + RECONNECT_TIMEOUT_MS).is_empty(),
        "it may still be waiting for the directories"
    );
    connect(&mut fleet, 20, &[&first]);
    fleet.on_unshared(10_000, "a2", SharedDir::Sink);
    fleet.on_status(10_000, &second, None, TaskFailed);
    assert_eq!(fleet.unshared_agents().collect::<Vec<_>>(), [("a2", SharedDir::Sink)]);
    assert_eq!((fleet.missing(10_000), fleet.may_launch_on(10_000, "a1")), (1, true));
    assert!(!fleet.may_launch_on(10_000, "a2") && fleet.may_launch_on(10_000 + EXCLUSION_MS, "a2"));
    connect(&mut fleet, 50_000, &[]);
    assert!(!fleet.has_no_usable_agent(100_000), "one agent has the directories");
    let third = fleet.launch(310_000, Some("a2".into()));
    connect(&mut fleet, 311_000, &[&third]);
    assert_eq!(fleet.unshared_agents().len(), 0, "the agent was fixed");
}

#[test]
fn the_job_fails_if_no_agent_has_the_shared_directories() {
    let mut fleet = Fleet::new("job", 1, 2);
    let first = fleet.launch(0, Some("a1".into()));
    let second = fleet.launch(0, Some("a2".into()));
    fleet.on_unshared(100, "a1", SharedDir::Checkpoint);
    fleet.on_status(100, &first, None, TaskFailed);
    assert!(
        !fleet.has_no_usable_agent(100 + SHARED_DIR_TIMEOUT_MS),
        "the other agent may have the directories"
    );
    fleet.on_unshared(20_000, "a2", SharedDir::Checkpoint);
    fleet.on_status(20_000, &second, None, TaskFailed);
    assert!(
        !fleet.has_no_usable_agent(19_999 + SHARED_DIR_TIMEOUT_MS)
            && fleet.has_no_usable_agent(20_000 + SHARED_DIR_TIMEOUT_MS)
    );
}

#[test]
fn a_new_job_fails_if_only_its_drivers_agent_has_the_directories() {
    for (working, fails) in [("home", true), ("a3", false)] {
        let mut fleet = Fleet::new("job", 1, 2).with_driver_agent(Some("home".into()));
        let first = fleet.launch(0, Some(working.into()));
        let second = fleet.launch(0, Some("a2".into()));
        connect(&mut fleet, 20, &[&first]);
        assert!(!fleet.has_no_usable_agent(30), "no executor has missed a directory");
        fleet.on_unshared(100, "a2", SharedDir::Checkpoint);
        fleet.on_status(100, &second, None, TaskFailed);
        let third = fleet.launch(3_000, Some("home".into()));
        connect(&mut fleet, 4_000, &[&first, &third]);
        assert_eq!(fleet.has_no_usable_agent(100 + SHARED_DIR_TIMEOUT_MS), fails, "an executor on {working}");
        connect(&mut fleet, STARTUP_PERIOD_MS, &[&first, &third]);
        assert!(!fleet.has_no_usable_agent(STARTUP_PERIOD_MS), "the startup period is over");
    }
}

#[test]
fn a_slow_executor_gets_time_to_hand_over_its_wals() {
    let mut fleet = Fleet::new("job", 1, 1);
    fleet.on_status(0, "job-x0-1", Some("a1".into()), TaskRunning);
    fleet.set_vacated_agents(BTreeSet::from(["a1".to_owned()]));
    assert!(fleet.take_surplus(VACATED_TIMEOUT_MS - 1).is_empty());
    assert_eq!(names(fleet.take_surplus(VACATED_TIMEOUT_MS)), ["job-x0-1"]);
}

/// Returns the fleet of a driver on `a1`, which has just lost all its executors but the `remaining` ones.
fn lose_all_but(remaining: &[&str]) -> Fleet {
    let mut fleet = Fleet::new("job", 1, 3).with_own_agent(Some("a1".into()));
    for (task, agent) in [("x1", "a1"), ("x2", "a2"), ("x3", "a3")] {
        fleet.on_status(0, task, Some(agent.into()), TaskRunning);
    }
    connect(&mut fleet, 0, remaining);
    fleet.on_silent(&BTreeSet::new(), Some(1_000));
    fleet
}

#[test]
fn a_driver_that_reaches_no_other_agent_reports_them_and_kills_nobody() {
    let mut fleet = lose_all_but(&["x1"]);
    assert_eq!(fleet.list_peers(ABSENCE_REPORT_MS - 1, false), []);
    let contacts = fleet.list_peers(ABSENCE_REPORT_MS, false).into_iter().map(|peer| peer.contact);
    assert_eq!(Vec::from_iter(contacts), [Contact::Absent; 2]);
    assert!(fleet.take_surplus(ISOLATED_TIMEOUT_MS - 1).is_empty());

    fleet.on_status(5_000, "x2", Some("a2".into()), TaskUnreachable);
    assert_eq!(fleet.list_unresponsive_agents(5_000), BTreeSet::from(["a2", "a3"]));
    assert_eq!(names(lose_all_but(&["x1", "x2"]).take_surplus(RECONNECT_TIMEOUT_MS)), ["x3"]);
}

#[test]
fn a_driver_that_stays_cut_off_keeps_its_executors_until_they_could_reconnect() {
    let mut fleet = lose_all_but(&["x1", "x2", "x3"]);
    connect(&mut fleet, 0, &["x1"]);
    let repaired_ms = 10 * ISOLATED_TIMEOUT_MS;
    assert!(fleet.take_surplus(repaired_ms).is_empty());

    connect(&mut fleet, repaired_ms, &["x1", "x2"]);
    assert!(fleet.take_surplus(repaired_ms + RECONNECT_TIMEOUT_MS - 1).is_empty());
    assert_eq!(names(fleet.take_surplus(repaired_ms + RECONNECT_TIMEOUT_MS)), ["x3"]);
}

#[test]
fn a_driver_that_misses_its_own_executor_too_keeps_the_inherited_ones() {
    let mut fleet = lose_all_but(&["x1"]);
    let own = fleet.launch(0, Some("a4".into()));
    fleet.on_status(0, &own, None, TaskRunning);

    assert!(fleet.take_surplus(ISOLATED_TIMEOUT_MS).is_empty());
    assert!(fleet.take_surplus(10 * ISOLATED_TIMEOUT_MS).is_empty());
}

#[test]
fn inherited_executors_get_time_to_connect_after_a_repair() {
    let mut fleet = lose_all_but(&["x1"]);
    let repaired_ms = ISOLATED_TIMEOUT_MS / 2;
    assert!(fleet.take_surplus(repaired_ms).is_empty());

    connect(&mut fleet, repaired_ms, &["x1", "x2"]);
    assert!(fleet.take_surplus(repaired_ms + RECONNECT_TIMEOUT_MS - 1).is_empty());
    assert_eq!(names(fleet.take_surplus(repaired_ms + RECONNECT_TIMEOUT_MS)), ["x3"]);
}

#[test]
fn receivers_that_are_spared_or_impaired_are_replaced_but_never_killed() {
    let only = |task: &str| BTreeSet::from([task.to_owned()]);
    let mut fleet = lose_all_but(&["x1"]);
    fleet.set_receivers(ReceiverTasks { impaired: only("x1"), spared: only("x2") });

    assert_eq!(names(fleet.take_surplus(ISOLATED_TIMEOUT_MS)), ["x3"]);
    assert!(fleet.take_surplus(100 * ISOLATED_TIMEOUT_MS).is_empty());
    assert_eq!(fleet.missing(100 * ISOLATED_TIMEOUT_MS), 3);
}

const ORIGINAL: &str = "job-x1-1";
const SPARE: &str = "job-x1-2";

/// Returns a fleet whose only executor, on `a2`, is late with a batch.
fn delay_only_executor() -> Fleet {
    let mut fleet = Fleet::new("job", 1, 1).with_own_agent(Some("a1".into()));
    fleet.launch(0, Some("a2".into()));
    connect(&mut fleet, 0, &[ORIGINAL]);
    fleet.on_activity(0, SlotActivity::Late, BTreeSet::new());
    fleet
}

#[test]
fn a_spare_is_wanted_on_another_agent_only_while_the_executor_is_late() {
    let mut fleet = delay_only_executor();
    assert_eq!(fleet.missing(0), 1);
    assert!(!fleet.has_shortage(0));
    assert!(fleet.may_launch_on(0, "a1") && !fleet.may_launch_on(0, "a2"));

    fleet.on_activity(1, SlotActivity::Running, BTreeSet::new());
    assert!(fleet.is_settled());
}

#[test]
fn a_spare_replaces_an_executor_that_fails_but_not_one_that_computes() {
    for (failing, dismissed) in [(BTreeSet::new(), SPARE), (BTreeSet::from([ORIGINAL.to_owned()]), ORIGINAL)]
    {
        let mut fleet = delay_only_executor();
        fleet.launch(0, Some("a3".into()));
        connect(&mut fleet, 1, &[ORIGINAL, SPARE]);
        for activity in [SlotActivity::Late, SlotActivity::Running] {
            fleet.on_activity(3_600_000, activity, failing.clone());
            assert!(fleet.take_surplus(3_600_000).is_empty());
        }

        fleet.on_activity(3_600_001, SlotActivity::Idle, failing);
        assert_eq!(names(fleet.take_surplus(3_600_001)), [dismissed]);
        assert_eq!(fleet.missing(3_600_001), 0);
    }
}

#[test]
fn a_spare_stays_beside_an_executor_that_is_stuck() {
    let mut fleet = delay_only_executor();
    fleet.launch(0, Some("a3".into()));
    connect(&mut fleet, 1, &[ORIGINAL, SPARE]);
    fleet.on_silent(&BTreeSet::from([ORIGINAL.to_owned()]), Some(1_000));
    fleet.on_activity(2, SlotActivity::Running, BTreeSet::new());

    assert_eq!(fleet.missing(2), 0);
    assert!(fleet.take_surplus(2).is_empty());
}

#[test]
fn a_retired_fleet_launches_nothing() {
    let mut fleet = Fleet::new("job", 1, 2);
    let task = fleet.launch(0, None);
    fleet.retire();
    fleet.on_status(1, &task, None, TaskFinished);
    assert_eq!((fleet.missing(1), fleet.tasks().len()), (0, 0));
}

#[test]
fn unreachable_tasks_do_not_count_until_they_are_back() {
    let mut fleet = Fleet::new("job", 1, 1);
    let task = fleet.launch(0, None);
    fleet.on_status(0, &task, None, TaskRunning);
    fleet.on_status(1, &task, None, TaskUnreachable);
    assert_eq!(fleet.missing(1), 1);
    fleet.on_status(2, &task, None, TaskRunning);
    assert_eq!(fleet.missing(2), 0);
}

#[test]
fn a_silent_executor_is_replaced_elsewhere_and_one_is_dismissed_if_it_returns() {
    let mut fleet = Fleet::new("job", 1, 1);
    let first = fleet.launch(0, Some("a1".into()));
    connect(&mut fleet, 10, &[&first]);
    fleet.on_silent(&BTreeSet::from([first.clone()]), Some(1_000));
    assert_eq!(fleet.missing(20), 1);
    assert!(!fleet.may_launch_on(20, "a1") && fleet.may_launch_on(20, "a2"));

    let second = fleet.launch(20, Some("a2".into()));
    connect(&mut fleet, 30, &[&first, &second]);
    assert!(fleet.take_surplus(30).is_empty());

    fleet.on_silent(&BTreeSet::new(), Some(1_000));
    assert_eq!(names(fleet.take_surplus(40)), [second]);
    assert!(fleet.take_surplus(50).is_empty());
}

#[test]
fn executors_on_the_silent_host_of_the_previous_driver_are_not_awaited() {
    let mut fleet = Fleet::new("job", 2, 2).with_silent_agent(Some("a1".into()));
    fleet.on_status(0, "job-x1-1", Some("a1".into()), TaskRunning);
    fleet.on_status(0, "job-x1-2", Some("a2".into()), TaskRunning);
    assert_eq!((fleet.missing(0), fleet.may_launch_on(0, "a1")), (1, false));

    fleet.on_status(10, "job-x1-1", None, TaskGone);
    assert!(fleet.may_launch_on(10, "a1"), "the host has rebooted");
}

#[test]
fn a_launch_on_a_silent_agent_is_repeated_elsewhere_unless_it_may_be_downloading() {
    for (has_artifacts, missing) in [(false, 1), (true, 0)] {
        let mut fleet = Fleet::new("job", 1, 1).with_artifacts(has_artifacts);
        fleet.on_silent(&BTreeSet::new(), Some(1_000));
        fleet.launch(0, Some("a1".into()));
        assert_eq!((fleet.missing(2_999), fleet.missing(3_000)), (0, missing));
    }
}

#[test]
fn a_fleet_that_wants_no_executor_ends_a_stuck_one_and_forgets_unshared_agents() {
    let mut fleet = Fleet::new("job", 1, 1).with_kind(ExecutorKind::Extra);
    let task = fleet.launch(0, Some("a1".into()));
    fleet.on_connected(0, [task.clone()]);
    fleet.on_silent(&BTreeSet::from([task.clone()]), Some(1000));
    fleet.on_unshared(0, "a2", SharedDir::Checkpoint);
    assert_eq!(fleet.take_surplus(0), []);

    fleet.resize(0);
    assert_eq!(fleet.take_surplus(0), [(task, Some("a1".into()))]);

    fleet.on_connected(EXCLUSION_MS, []);
    assert_eq!(fleet.unshared_agents().len(), 0);
}

#[test]
fn a_job_that_needs_no_executor_is_not_stopped_by_an_unshared_agent() {
    let mut fleet = Fleet::new("job", 2, 0);
    fleet.on_unshared(0, "a2", SharedDir::Checkpoint);
    assert!(!fleet.has_no_usable_agent(SHARED_DIR_TIMEOUT_MS));
}
