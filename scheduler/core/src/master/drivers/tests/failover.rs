//! Tests of driver supervision across leader changes and restores from a backup.

use super::*;
use crate::master::Master;
use crate::registry::{Envelope, GENERATION_MARGIN, Operation, Outcome, Refound, Registry};

fn launches(story: &mut Story, agent: &AgentPeer) -> usize {
    story.harness.orders(agent).iter().filter(|order| order.run_task.is_some()).count()
}

/// A leader change alone launches nothing.
#[test]
fn a_leader_change_does_not_affect_a_running_driver() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    let spare = story.harness.agent("cpus:4;mem:1024");
    story.harness.elect();
    let mut spare = spare;
    story.harness.register(&mut spare);
    // The driver's agent has not re-registered yet.
    story.no_launch(&spare, LEASE_MS - 2_000);
    story.harness.register(&mut agent);
    assert!(story.renew(&launched).valid());
    story.no_launch(&spare, LEASE_MS - 2_000);
    assert_eq!((story.state(), story.driver().generation()), (DriverState::DriverRunning, 1));
    assert_eq!(launches(&mut story, &agent), 0);
    assert_eq!(story.kills(&agent), Vec::<String>::new());
}

#[test]
fn a_new_leader_grants_a_full_lease() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    story.quiet(&agent, LEASE_MS - 500);
    story.harness.elect();
    story.harness.register(&mut agent);
    story.no_launch(&agent, LEASE_MS - 1_000);
    assert!(story.renew(&launched).valid());
    assert_eq!(story.state(), DriverState::DriverRunning);
}

#[test]
fn a_driver_whose_agent_does_not_reregister_is_replaced_when_the_lease_expires() {
    let (mut story, _, _) = Story::running(under(Policy::OnFailure));
    story.harness.elect();
    let mut spare = story.harness.agent("cpus:4;mem:1024");
    story.no_launch(&spare, LEASE_MS - 1_000);
    story.quiet(&spare, 2_000);
    assert_eq!(story.take_launch(&mut spare).generation, 2);
    assert!(
        story.harness.registry.driver("d").unwrap().failed_at_ms.is_empty(),
        "a lost agent does not count against the budget"
    );
}

/// The deadline is absolute, so a new leader does not restart the backoff.
#[test]
fn backoff_continues_across_a_leader_change() {
    let spec = DriverSpec {
        supervise: Some(Supervise {
            backoff_initial_ms: Some(20_000),
            backoff_max_ms: Some(60_000),
            ..under(Policy::OnFailure).supervise.unwrap()
        }),
        ..under(Policy::OnFailure)
    };
    let (mut story, mut agent, launched) = Story::running(spec);
    story.report(&mut agent, &launched, TaskState::TaskFailed);
    let deadline_ms = story.harness.registry.driver("d").unwrap().next_launch_ms;
    story.quiet(&agent, 12_000);
    story.harness.elect();
    story.harness.register(&mut agent);
    assert_eq!(story.harness.registry.driver("d").unwrap().next_launch_ms, deadline_ms);
    let left_ms = deadline_ms - story.harness.now.cluster_ms;
    assert!(left_ms < 10_000, "{left_ms}");
    story.no_launch(&agent, left_ms - 200);
    story.quiet(&agent, 300);
    assert_eq!(story.take_launch(&mut agent).generation, 2);
}

#[test]
fn an_uncommitted_driver_failure_is_handled_by_the_next_leader() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    // The leader receives the terminal update but commits nothing.
    story.harness.hold();
    story.harness.report(&mut agent, &launched.task_id, TaskState::TaskFailed, uuid(99));
    story.harness.advance(200);
    story.harness.held = false;
    story.harness.elect();
    assert_eq!(story.state(), DriverState::DriverRunning);
    agent.tasks[0].unacknowledged = agent.tasks[0].latest_status.clone();
    story.harness.register(&mut agent);
    story.report(&mut agent, &launched, TaskState::TaskFailed);
    assert_eq!(story.state(), DriverState::DriverBackoff);
    assert_eq!(story.harness.registry.driver("d").unwrap().failed_at_ms.len(), 1, "counted once");
}

#[test]
fn a_launch_that_was_committed_and_not_sent_is_delivered_by_the_next_leader() {
    let mut story = Story::new();
    let mut agent = story.harness.agent("cpus:4;mem:1024");
    story.submit(under(Policy::OnFailure));
    story.harness.hold();
    story.harness.advance(50);
    let (_, envelope) = story.harness.queue.pop_front().unwrap();
    story.harness.registry.apply(&envelope);
    story.harness.held = false;
    story.harness.elect();
    assert_eq!((story.state(), story.driver().generation()), (DriverState::DriverStaging, 1));
    story.harness.register(&mut agent);
    let launched = story.take_launch(&mut agent);
    assert_eq!(launched.generation, 1);
    story.report(&mut agent, &launched, TaskState::TaskRunning);
    assert_eq!(story.state(), DriverState::DriverRunning);
    let peer = story.subscribe(&launched);
    assert_eq!(story.harness.event(&peer).r#type(), v1::scheduler::event::Type::Subscribed);
}

/// Attempt history and ended drivers survive a leader change.
#[test]
fn history_survives() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    story.report(&mut agent, &launched, TaskState::TaskFinished);
    let before = story.driver();
    story.harness.elect();
    assert_eq!(story.driver(), before);
    story.harness.register(&mut agent);
    story.no_launch(&agent, 60_000);
    assert_eq!(story.state(), DriverState::DriverFinished);
}

/// Time without a leader does not count against a lease.
#[test]
fn no_lease_expires_while_there_is_no_leader() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    story.harness.now.wall_ms += 3_600_000;
    story.harness.elect();
    story.harness.register(&mut agent);
    assert!(story.renew(&launched).valid());
    story.no_launch(&agent, LEASE_MS - 1_000);
    assert_eq!(story.state(), DriverState::DriverRunning);
}

/// Bootstraps a new cluster from a backup.
fn restore(story: &mut Story, backup: Registry, cluster_id: &str) {
    story.harness.registry = backup;
    let operation = Some(Operation::Refound(Refound { cluster_id: cluster_id.to_owned() }));
    let envelope = Envelope { epoch: story.harness.registry.epoch, operation, ..Envelope::default() };
    assert_eq!(story.harness.registry.apply(&envelope).0, Outcome::Done);
    story.harness.standby = Master::new(story.harness.config.clone());
    story.harness.elect();
}

/// Generations newer than the backup may still be running. The next launch must not reuse any of their numbers.
#[test]
fn no_generation_is_reused_after_a_restore() {
    let (mut story, mut agent, first) = Story::running(under(Policy::OnFailure));
    let backup = story.harness.registry.clone();
    story.report(&mut agent, &first, TaskState::TaskFailed);
    story.quiet(&agent, 1_100);
    let second = story.take_launch(&mut agent);
    assert_eq!(second.generation, 2);
    story.report(&mut agent, &second, TaskState::TaskRunning);

    restore(&mut story, backup, "new");
    story.harness.register(&mut agent);
    // The backup shows the first generation as running, and there is no record of how it ended.
    story.quiet(&agent, LEASE_MS + 1_000);
    let third = story.take_launch(&mut agent);
    assert_eq!(third.generation, 1 + GENERATION_MARGIN + 1);
    assert_eq!(third.task_id, format!("d.g{}", third.generation));
    assert_eq!(crate::master::drivers::restarts(&story.harness.registry.drivers["d"]), 1);
    let killed = story.harness.registry.tasks.iter().find(|(key, _)| key.task.as_str() == second.task_id);
    assert!(
        killed.is_some_and(|(_, task)| task.read().kill.is_some()),
        "a generation newer than the backup is killed"
    );
    assert_eq!(story.write(&second, 0, "late").result(), response::state_cas::Result::Fenced);
    assert_eq!(story.write(&third, 0, "new").result(), response::state_cas::Result::Ok);
}

/// A driver that is missing from the backup may also have run.
#[test]
fn a_driver_resubmitted_after_a_restore_does_not_start_at_generation_one() {
    let mut story = Story::new();
    let mut agent = story.harness.agent("cpus:4;mem:1024");
    let backup = story.harness.registry.clone();
    story.submit(under(Policy::OnFailure));
    let first = story.take_launch(&mut agent);
    restore(&mut story, backup, "new");
    story.harness.register(&mut agent);
    story.submit(under(Policy::OnFailure));
    let next = story.take_launch(&mut agent);
    assert_eq!((first.generation, next.generation), (1, GENERATION_MARGIN + 1));
}

/// Recovery from a surviving master stops no driver: the running one keeps its generation.
#[test]
fn bootstrapping_from_existing_state_does_not_affect_a_running_driver() {
    let (mut story, mut agent, launched) = Story::running(under(Policy::OnFailure));
    let state = story.harness.registry.clone();
    restore(&mut story, state, "new");
    story.harness.register(&mut agent);
    assert!(story.renew(&launched).valid());
    story.no_launch(&agent, LEASE_MS - 1_000);
    assert_eq!(story.write(&launched, 0, "x").result(), response::state_cas::Result::Ok);
    story.report(&mut agent, &launched, TaskState::TaskFailed);
    story.quiet(&agent, 1_100);
    assert_eq!(story.take_launch(&mut agent).generation, GENERATION_MARGIN + 2);
}
