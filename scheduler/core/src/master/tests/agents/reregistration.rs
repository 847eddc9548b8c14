//! Tests of re-registration by state digest (ATTACH): a matching digest is sufficient, and otherwise the agent sends
//! its full state, which the master adopts.

use tepui_proto::tepui::agent_link::event::Type as AgentEventType;
use tepui_proto::v1::TaskState;
use tepui_proto::v1::scheduler::event::Type as EventType;

use crate::ids::TaskKey;
use crate::master::tests::running;
use crate::master::{Config, FleetCall, Input, OperatorCall};
use crate::registry::{Operation, decode_envelope};
use crate::testing::{AgentPeer, Harness, equals_resources, uuid};

/// Returns the re-registration entries in the log: the number of agents in each, and whether it carries a full state.
fn reregistration_entries(harness: &Harness) -> Vec<(usize, bool)> {
    let operations = harness.log.iter().filter_map(|bytes| decode_envelope(bytes.clone()).ok()?.operation);
    let entries = operations.filter_map(|operation| match operation {
        Operation::FastReregisterAgents(attach) => Some((attach.agents.len(), false)),
        Operation::ReregisterAgent(_) => Some((1, true)),
        _ => None,
    });
    entries.collect()
}

fn reregister(harness: &mut Harness, agent: &mut AgentPeer) {
    let digest = agent.state_digest();
    harness.send_reregister(agent, digest);
}

#[test]
fn an_agent_with_a_matching_digest_reregisters_without_its_full_state() {
    let (mut harness, mut agent, peer) = running();
    harness.elect();
    let peer = harness.resubscribe(&peer);
    let before = reregistration_entries(&harness);
    reregister(&mut harness, &mut agent);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::Registered]);
    assert_eq!(reregistration_entries(&harness)[before.len()..], [(1, false)]);
    assert!(harness.registry.is_agent_connected(&harness.registry.agents[&agent.id]));
    let offer = harness.offer(&peer);
    assert!(equals_resources(&offer.resources, "cpus:3;mem:960"), "its task is charged, the rest is offered");
    assert_eq!(harness.events(&peer), [], "no spurious update");
    for _ in 0..24 {
        harness.advance(5_000);
        harness.pong(&agent);
    }
    assert!(harness.registry.agents[&agent.id].unreachable_ms.is_none(), "its deadline was canceled");
}

#[test]
fn an_agent_with_a_different_digest_sends_its_full_state_which_is_adopted() {
    let (mut harness, mut agent, peer) = running();
    harness.elect();
    let peer = harness.resubscribe(&peer);
    agent.tasks[0].state = Some(TaskState::TaskKilling as i32);
    reregister(&mut harness, &mut agent);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::TellAll]);
    assert!(!harness.registry.is_agent_connected(&harness.registry.agents[&agent.id]));
    assert_eq!(harness.offers(&peer), [], "an unconfirmed agent is not offered");
    assert_eq!(harness.send_full_state(&agent), 202);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::Registered]);
    assert_eq!(harness.registry.tasks[&TaskKey::new(peer.id.clone(), "t")].state(), TaskState::TaskKilling);
    assert_eq!(harness.send_full_state(&agent), 400, "the full state was not requested");
}

#[test]
fn the_digest_is_compared_again_when_the_entry_is_applied() {
    let (mut harness, mut agent, peer) = running();
    harness.elect();
    harness.hold();
    assert!(harness.operator(OperatorCall::Teardown(peer.id.clone()), None).is_none());
    reregister(&mut harness, &mut agent);
    harness.commit();
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::TellAll], "its framework is gone by now");
    harness.send_full_state(&agent);
    assert_eq!(
        harness.agent_event_types(&agent),
        [AgentEventType::Registered, AgentEventType::ShutdownFramework]
    );
}

#[test]
fn an_unreachable_or_unknown_agent_must_send_its_full_state() {
    let (mut harness, mut agent, peer) = running();
    harness.elect();
    let peer = harness.resubscribe(&peer);
    harness.advance(62_000);
    harness.events(&peer);
    reregister(&mut harness, &mut agent);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::TellAll]);
    harness.send_full_state(&agent);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::Registered]);
    assert_eq!(harness.updates(&peer), [("t".to_owned(), TaskState::TaskRunning)]);
    harness.break_stream(agent.connection);
    agent.id = "stranger-S0".into();
    reregister(&mut harness, &mut agent);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::TellAll]);
}

#[test]
fn closing_a_new_stream_without_sending_the_full_state_disconnects_the_agent() {
    let (mut harness, mut agent, _) = running();
    agent.tasks[0].state = Some(TaskState::TaskKilling as i32);
    reregister(&mut harness, &mut agent);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::TellAll]);
    harness.break_stream(agent.connection);
    assert!(!harness.registry.is_agent_connected(&harness.registry.agents[&agent.id]));
}

/// The agent's offers are rescinded immediately, without waiting for its registration to commit.
#[test]
fn closing_a_new_stream_before_the_commit_disconnects_the_agent() {
    let mut harness = Harness::new();
    let mut agent = harness.agent("cpus:4;mem:1024");
    let peer = harness.framework("f");
    harness.offer(&peer);
    harness.hold();
    reregister(&mut harness, &mut agent);
    harness.break_stream(agent.connection);
    let received: Vec<EventType> = harness.events(&peer).iter().map(|event| event.r#type()).collect();
    assert_eq!(received, [EventType::Rescind]);
    harness.commit();
    assert!(!harness.registry.is_agent_connected(&harness.registry.agents[&agent.id]));
}

/// The agent's deadline passes while its entry is in flight. It disconnects before the entry fails or finds a digest
/// mismatch.
#[test]
fn an_agent_that_disconnects_before_its_entry_fails_becomes_unreachable() {
    for fails in [true, false] {
        let (mut harness, mut agent, peer) = running();
        harness.elect();
        harness.hold();
        if !fails {
            assert!(harness.operator(OperatorCall::Teardown(peer.id.clone()), None).is_none());
        }
        reregister(&mut harness, &mut agent);
        harness.advance(61_000);
        harness.break_stream(agent.connection);
        if fails {
            harness.lose(false);
        } else {
            harness.commit();
        }
        harness.advance(2_000);
        assert!(harness.registry.agents[&agent.id].unreachable_ms.is_some(), "fails: {fails}");
    }
}

#[test]
fn an_agent_marked_gone_during_reregistration_is_shut_down() {
    let (mut harness, mut agent, _) = running();
    harness.elect();
    harness.hold();
    let gone = OperatorCall::Fleet(FleetCall::MarkGone(agent.id.clone()));
    assert!(harness.operator(gone, None).is_none());
    reregister(&mut harness, &mut agent);
    harness.commit();
    assert!(harness.is_closed(agent.connection));
    reregister(&mut harness, &mut agent);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::Shutdown]);
}

#[test]
fn an_agent_that_never_sends_its_full_state_becomes_unreachable() {
    let (mut harness, mut agent, _) = running();
    harness.elect();
    agent.tasks.clear();
    harness.advance(40_000);
    reregister(&mut harness, &mut agent);
    harness.advance(25_000);
    assert!(!harness.is_closed(agent.connection), "connected despite the expired grace period");
    harness.advance(10_000);
    assert!(harness.is_closed(agent.connection));
    harness.advance(2_000);
    assert!(harness.registry.agents[&agent.id].unreachable_ms.is_some());
}

#[test]
fn a_failed_entry_makes_its_agents_reconnect() {
    let (mut harness, mut agent, _) = running();
    harness.elect();
    harness.hold();
    reregister(&mut harness, &mut agent);
    harness.lose(false);
    assert!(harness.is_closed(agent.connection));
    reregister(&mut harness, &mut agent);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::Registered]);
}

#[test]
fn a_reregistration_storm_takes_few_entries_and_bounded_work_per_turn() {
    let mut harness = Harness::new().with_sampled_checks();
    let mut agents: Vec<AgentPeer> = (0..800).map(|_| harness.agent("cpus:1;mem:64")).collect();
    harness.elect();
    let before = reregistration_entries(&harness).len();
    harness.hold();
    for agent in &mut agents {
        reregister(&mut harness, agent);
    }
    let mut registered = 0;
    let mut longest = 0;
    let mut turns = 0;
    while registered < agents.len() {
        turns += 1;
        assert!(turns < 100, "{registered} after {turns} turns");
        match harness.queue.len() {
            0 => harness.advance(1),
            count => harness.commit_first(count),
        }
        let responded = agents.iter().filter(|agent| !harness.agent_event_types(agent).is_empty()).count();
        longest = longest.max(responded);
        registered += responded;
    }
    assert!(longest <= 64, "{longest} in one turn");
    let counts: Vec<usize> =
        reregistration_entries(&harness)[before..].iter().map(|(count, _)| *count).collect();
    assert_eq!(counts.iter().filter(|count| **count == 256).count(), 3, "{counts:?}");
    assert!(counts.len() <= 5 && counts.iter().sum::<usize>() == agents.len(), "{counts:?}");
    harness.master.check_invariants();
}

#[test]
fn entries_and_offers_wait_for_more_agents_while_many_are_missing() {
    let mut harness = Harness::new();
    let mut agents: Vec<AgentPeer> = (0..200).map(|_| harness.agent("cpus:1;mem:64")).collect();
    let peer = harness.framework("f");
    harness.elect();
    let peer = harness.resubscribe(&peer);
    harness.advance(200);
    assert_eq!(harness.events(&peer), []);
    reregister(&mut harness, &mut agents[0]);
    assert_eq!(harness.agent_event_types(&agents[0]), [], "others may share its entry");
    harness.advance(20);
    assert_eq!(harness.agent_event_types(&agents[0]), [AgentEventType::Registered]);
    harness.advance(50);
    assert_eq!(harness.events(&peer), [], "offers wait for more agents");
    harness.advance(150);
    assert_eq!(harness.offers(&peer).len(), 1, "no more agents arrived");
}

#[test]
fn offers_and_reconciliation_wait_a_bounded_time_for_reregistering_agents() {
    for commits in [true, false] {
        let (mut harness, mut agent, peer) = running();
        let mut other = harness.agent("cpus:1;mem:64");
        harness.elect();
        let peer = harness.resubscribe(&peer);
        reregister(&mut harness, &mut agent);
        harness.hold();
        reregister(&mut harness, &mut other);
        assert_eq!(harness.reconcile(&peer, &[("t", None)]), 202);
        harness.advance(1_000);
        assert_eq!(harness.events(&peer), []);
        if commits {
            harness.commit();
            harness.advance(100);
        } else {
            harness.advance(5_000);
        }
        let received: Vec<EventType> = harness.events(&peer).iter().map(|event| event.r#type()).collect();
        assert!(
            received.contains(&EventType::Offers) && received.contains(&EventType::Update),
            "{received:?}"
        );
    }
}

/// With the configured delay, zero would make the leader retry in every turn, and a long one would make offers late.
#[test]
fn offers_that_waited_for_agents_follow_soon_whatever_their_usual_delay() {
    for allocation_delay_ms in [0, 4_000] {
        let mut harness = Harness::with(Config { allocation_delay_ms, ..Config::default() });
        let mut agents: Vec<AgentPeer> = (0..2).map(|_| harness.agent("cpus:1;mem:64")).collect();
        let peer = harness.framework("f");
        harness.elect();
        let peer = harness.resubscribe(&peer);
        harness.hold();
        for agent in &mut agents {
            reregister(&mut harness, agent);
        }
        // The first agent is registered, and the second one's entry is in flight.
        harness.commit_first(1);
        assert_eq!(harness.agent_event_types(&agents[0]), [AgentEventType::Registered]);
        harness.advance(allocation_delay_ms + 10);
        harness.input(Input::Tick);
        let next_ms = harness.master.out.timers.next_ms();
        assert!(next_ms > Some(harness.now.cluster_ms), "another turn at once, at {next_ms:?}");
        assert_eq!(harness.events(&peer), []);
        harness.commit();
        harness.advance(30);
        let offers = harness.events(&peer).into_iter().filter_map(|event| event.offers);
        assert_eq!(offers.map(|event| event.offers.len()).sum::<usize>(), 2, "{allocation_delay_ms} ms");
    }
}

#[test]
fn agents_receive_the_master_list_on_registration_and_on_change() {
    let mut harness = Harness::new();
    harness.input(Input::Masters(vec!["a:1".to_owned(), "b:2".to_owned()]));
    let mut agent = harness.agent("cpus:1;mem:64");
    harness.break_stream(agent.connection);
    harness.send_register(&mut agent);
    let received = harness.agent_event(&agent).registered.unwrap().masters;
    assert_eq!(received, ["a:1", "b:2"]);
    harness.input(Input::Masters(vec!["a:1".to_owned(), "b:2".to_owned()]));
    assert_eq!(harness.agent_event_types(&agent), [], "an unchanged list is not sent");
    harness.input(Input::Masters(vec!["b:2".to_owned(), "c:3".to_owned()]));
    let received = harness.agent_event(&agent);
    assert_eq!(received.r#type(), AgentEventType::UpdateMasters);
    assert_eq!(received.update_masters.unwrap().masters, ["b:2", "c:3"]);
    harness.reelect();
    harness.send_register(&mut agent);
    assert_eq!(harness.agent_event(&agent).registered.unwrap().masters, ["b:2", "c:3"]);
}

#[test]
fn a_matching_digest_confirms_a_launch_whose_acceptance_was_not_committed() {
    let mut harness = Harness::new();
    let (mut agent, peer) = crate::master::tests::launched(&mut harness);
    harness.take_launch(&mut agent);
    harness.hold();
    harness.report(&mut agent, "t", TaskState::TaskRunning, uuid(1));
    harness.held = false;
    agent.tasks[0].state = Some(TaskState::TaskStaging as i32);
    agent.tasks[0].latest_status = None;
    harness.elect();
    let _peer = harness.resubscribe(&peer);
    reregister(&mut harness, &mut agent);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::Registered], "it is not sent again");
    harness.advance(200);
    assert!(harness.registry.tasks.values().all(|row| !row.undelivered), "the agent has it");
}

#[test]
fn a_digest_mismatch_in_a_batch_is_detected_when_the_entry_is_applied() {
    let (mut harness, mut agent, peer) = running();
    let mut others: Vec<AgentPeer> = (0..200).map(|_| harness.agent("cpus:1;mem:64")).collect();
    harness.elect();
    let peer = harness.resubscribe(&peer);
    harness.advance(200);
    let before = reregistration_entries(&harness).len();
    agent.tasks[0].state = Some(TaskState::TaskKilling as i32);
    reregister(&mut harness, &mut agent);
    reregister(&mut harness, &mut others[0]);
    harness.advance(20);
    assert_eq!(reregistration_entries(&harness)[before..], [(2, false)]);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::TellAll]);
    assert_eq!(harness.agent_event_types(&others[0]), [AgentEventType::Registered]);
    harness.advance(200);
    let offered: Vec<_> = harness.offers(&peer).into_iter().map(|offer| offer.agent_id).collect();
    assert_eq!(offered, [Some(others[0].id.to_proto())]);
}
