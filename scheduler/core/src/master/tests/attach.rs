//! ATTACH: who stands as he is known is back with next to nothing said; who does not tells everything, and is believed.

use tepui_proto::tepui::agent_link::event::Type as Order;
use tepui_proto::v1::TaskState;
use tepui_proto::v1::scheduler::event::Type as Told;

use super::running;
use crate::ids::TaskKey;
use crate::master::{Config, FleetCall, Input, OperatorCall};
use crate::registry::{Operation, decode_envelope};
use crate::testing::{AgentPeer, Harness, amount_to, uuid};

/// Entries of the log by which agents came back: how many each, and whether with their whole word.
fn returns(harness: &Harness) -> Vec<(usize, bool)> {
    let operations = harness.log.iter().filter_map(|bytes| decode_envelope(bytes.clone()).ok()?.operation);
    let returns = operations.filter_map(|operation| match operation {
        Operation::AttachAgents(attach) => Some((attach.agents.len(), false)),
        Operation::ReregisterAgent(_) => Some((1, true)),
        _ => None,
    });
    returns.collect()
}

fn attach(harness: &mut Harness, agent: &mut AgentPeer) {
    let standing = agent.standing();
    harness.attach(agent, standing);
}

#[test]
fn an_agent_that_stands_as_it_is_known_is_back_without_telling_anything() {
    let (mut harness, mut agent, peer) = running();
    harness.elect();
    let peer = harness.resubscribe(&peer);
    let before = returns(&harness);
    attach(&mut harness, &mut agent);
    assert_eq!(harness.order_types(&agent), [Order::Registered]);
    assert_eq!(returns(&harness)[before.len()..], [(1, false)]);
    assert!(harness.registry.agent_connected(&harness.registry.agents[&agent.id]));
    let offer = harness.offer(&peer);
    assert!(amount_to(&offer.resources, "cpus:3;mem:960"), "its task is charged, the rest is offered");
    assert_eq!(harness.events(&peer), [], "no spurious update");
    for _ in 0..24 {
        harness.advance(5_000);
        harness.pong(&agent);
    }
    assert!(harness.registry.agents[&agent.id].unreachable_ms.is_none(), "it is not awaited any more");
}

#[test]
fn one_that_stands_otherwise_tells_everything_and_is_believed() {
    let (mut harness, mut agent, peer) = running();
    harness.elect();
    let peer = harness.resubscribe(&peer);
    agent.tasks[0].state = Some(TaskState::TaskKilling as i32);
    attach(&mut harness, &mut agent);
    assert_eq!(harness.order_types(&agent), [Order::TellAll]);
    assert!(!harness.registry.agent_connected(&harness.registry.agents[&agent.id]));
    assert_eq!(harness.offers(&peer), [], "nothing is offered of what nobody is sure of");
    assert_eq!(harness.tell(&agent), 202);
    assert_eq!(harness.order_types(&agent), [Order::Registered]);
    assert_eq!(harness.registry.tasks[&TaskKey::new(peer.id.clone(), "t")].state(), TaskState::TaskKilling);
    assert_eq!(harness.tell(&agent), 400, "nobody asked");
}

#[test]
fn what_is_committed_between_the_comparison_and_the_entry_counts() {
    let (mut harness, mut agent, peer) = running();
    harness.elect();
    harness.hold();
    assert!(harness.operator(OperatorCall::Teardown(peer.id.clone()), None).is_none());
    attach(&mut harness, &mut agent);
    harness.commit();
    assert_eq!(harness.order_types(&agent), [Order::TellAll], "its framework is gone by now");
    harness.tell(&agent);
    assert_eq!(harness.order_types(&agent), [Order::Registered, Order::ShutdownFramework]);
}

#[test]
fn one_that_was_given_up_or_never_known_tells_everything() {
    let (mut harness, mut agent, peer) = running();
    harness.elect();
    let peer = harness.resubscribe(&peer);
    harness.advance(62_000);
    harness.events(&peer);
    attach(&mut harness, &mut agent);
    assert_eq!(harness.order_types(&agent), [Order::TellAll]);
    harness.tell(&agent);
    assert_eq!(harness.order_types(&agent), [Order::Registered]);
    assert_eq!(harness.updates(&peer), [("t".to_owned(), TaskState::TaskRunning)]);
    harness.break_stream(agent.connection);
    agent.id = "stranger-S0".into();
    attach(&mut harness, &mut agent);
    assert_eq!(harness.order_types(&agent), [Order::TellAll]);
}

#[test]
fn one_that_comes_on_another_stream_and_leaves_without_a_word_is_away() {
    let (mut harness, mut agent, _) = running();
    agent.tasks[0].state = Some(TaskState::TaskKilling as i32);
    attach(&mut harness, &mut agent);
    assert_eq!(harness.order_types(&agent), [Order::TellAll]);
    harness.break_stream(agent.connection);
    assert!(!harness.registry.agent_connected(&harness.registry.agents[&agent.id]));
}

/// What was offered of it is taken back at once, not when its registration is committed.
#[test]
fn one_that_comes_on_another_stream_and_leaves_before_it_is_registered_there_is_away() {
    let mut harness = Harness::new();
    let mut agent = harness.agent("cpus:4;mem:1024");
    let peer = harness.framework("f");
    harness.offer(&peer);
    harness.hold();
    attach(&mut harness, &mut agent);
    harness.break_stream(agent.connection);
    let told: Vec<Told> = harness.events(&peer).iter().map(|event| event.r#type()).collect();
    assert_eq!(told, [Told::Rescind]);
    harness.commit();
    assert!(!harness.registry.agent_connected(&harness.registry.agents[&agent.id]));
}

/// Its deadline passes while its entry is on the way, and it leaves before that fails or says that it stands otherwise.
#[test]
fn one_that_leaves_before_its_entry_comes_to_nothing_is_given_up() {
    for fails in [true, false] {
        let (mut harness, mut agent, peer) = running();
        harness.elect();
        harness.hold();
        if !fails {
            assert!(harness.operator(OperatorCall::Teardown(peer.id.clone()), None).is_none());
        }
        attach(&mut harness, &mut agent);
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
fn one_that_is_marked_gone_on_its_way_back_is_sent_away_once() {
    let (mut harness, mut agent, _) = running();
    harness.elect();
    harness.hold();
    let gone = OperatorCall::Fleet(FleetCall::MarkGone(agent.id.clone()));
    assert!(harness.operator(gone, None).is_none());
    attach(&mut harness, &mut agent);
    harness.commit();
    assert!(harness.is_closed(agent.connection));
    attach(&mut harness, &mut agent);
    assert_eq!(harness.order_types(&agent), [Order::Shutdown]);
}

#[test]
fn one_that_is_asked_and_says_nothing_does_not_stay_known_for_ever() {
    let (mut harness, mut agent, _) = running();
    harness.elect();
    agent.tasks.clear();
    harness.advance(40_000);
    attach(&mut harness, &mut agent);
    harness.advance(25_000);
    assert!(!harness.is_closed(agent.connection), "the grace is over, but it is here");
    harness.advance(10_000);
    assert!(harness.is_closed(agent.connection));
    harness.advance(2_000);
    assert!(harness.registry.agents[&agent.id].unreachable_ms.is_some());
}

#[test]
fn an_entry_that_fails_makes_agents_come_again() {
    let (mut harness, mut agent, _) = running();
    harness.elect();
    harness.hold();
    attach(&mut harness, &mut agent);
    harness.lose(false);
    assert!(harness.is_closed(agent.connection));
    attach(&mut harness, &mut agent);
    assert_eq!(harness.order_types(&agent), [Order::Registered]);
}

#[test]
fn a_storm_of_agents_takes_few_entries_and_no_turn_welcomes_many() {
    let mut harness = Harness::new();
    let mut agents: Vec<AgentPeer> = (0..800).map(|_| harness.agent("cpus:1;mem:64")).collect();
    harness.elect();
    let before = returns(&harness).len();
    harness.hold();
    for agent in &mut agents {
        attach(&mut harness, agent);
    }
    let mut welcomed = 0;
    let mut longest = 0;
    let mut turns = 0;
    while welcomed < agents.len() {
        turns += 1;
        assert!(turns < 100, "{welcomed} after {turns} turns");
        match harness.queue.len() {
            0 => harness.advance(1),
            count => harness.commit_first(count),
        }
        let answered = agents.iter().filter(|agent| !harness.order_types(agent).is_empty()).count();
        longest = longest.max(answered);
        welcomed += answered;
    }
    assert!(longest <= 64, "{longest} in one turn");
    let counts: Vec<usize> = returns(&harness)[before..].iter().map(|(count, _)| *count).collect();
    assert_eq!(counts.iter().filter(|count| **count == 256).count(), 3, "{counts:?}");
    assert!(counts.len() <= 5 && counts.iter().sum::<usize>() == agents.len(), "{counts:?}");
}

#[test]
fn where_many_are_missing_the_first_waits_for_others_and_what_can_wait_for_the_next() {
    let mut harness = Harness::new();
    let mut agents: Vec<AgentPeer> = (0..200).map(|_| harness.agent("cpus:1;mem:64")).collect();
    let peer = harness.framework("f");
    harness.elect();
    let peer = harness.resubscribe(&peer);
    harness.advance(200);
    assert_eq!(harness.events(&peer), []);
    attach(&mut harness, &mut agents[0]);
    assert_eq!(harness.order_types(&agents[0]), [], "others may share its entry");
    harness.advance(20);
    assert_eq!(harness.order_types(&agents[0]), [Order::Registered]);
    harness.advance(50);
    assert_eq!(harness.events(&peer), [], "the next ones come first");
    harness.advance(150);
    assert_eq!(harness.offers(&peer).len(), 1, "but none came");
}

#[test]
fn offers_and_answers_wait_for_agents_on_their_way_back_but_not_for_long() {
    for comes in [true, false] {
        let (mut harness, mut agent, peer) = running();
        let mut other = harness.agent("cpus:1;mem:64");
        harness.elect();
        let peer = harness.resubscribe(&peer);
        attach(&mut harness, &mut agent);
        harness.hold();
        attach(&mut harness, &mut other);
        assert_eq!(harness.reconcile(&peer, &[("t", None)]), 202);
        harness.advance(1_000);
        assert_eq!(harness.events(&peer), []);
        if comes {
            harness.commit();
            harness.advance(100);
        } else {
            harness.advance(5_000);
        }
        let told: Vec<Told> = harness.events(&peer).iter().map(|event| event.r#type()).collect();
        assert!(told.contains(&Told::Offers) && told.contains(&Told::Update), "{told:?}");
    }
}

/// Without a delay the leader would ask in every turn, and with a long one its offers would come as much later.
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
            attach(&mut harness, agent);
        }
        // The first is back, the second on its way.
        harness.commit_first(1);
        assert_eq!(harness.order_types(&agents[0]), [Order::Registered]);
        harness.advance(allocation_delay_ms + 10);
        harness.input(Input::Tick);
        let next_ms = harness.master.timers.next_ms();
        assert!(next_ms > Some(harness.now.cluster_ms), "another turn at once, at {next_ms:?}");
        assert_eq!(harness.events(&peer), []);
        harness.commit();
        harness.advance(30);
        let offers = harness.events(&peer).into_iter().filter_map(|event| event.offers);
        assert_eq!(offers.map(|event| event.offers.len()).sum::<usize>(), 2, "{allocation_delay_ms} ms");
    }
}

#[test]
fn agents_hear_where_the_masters_are_when_they_come_and_when_that_changes() {
    let mut harness = Harness::new();
    harness.input(Input::Masters(vec!["a:1".to_owned(), "b:2".to_owned()]));
    let mut agent = harness.agent("cpus:1;mem:64");
    harness.break_stream(agent.connection);
    harness.send_register(&mut agent);
    let told = harness.order(&agent).registered.unwrap().masters;
    assert_eq!(told, ["a:1", "b:2"]);
    harness.input(Input::Masters(vec!["a:1".to_owned(), "b:2".to_owned()]));
    assert_eq!(harness.order_types(&agent), [], "they know");
    harness.input(Input::Masters(vec!["b:2".to_owned(), "c:3".to_owned()]));
    let told = harness.order(&agent);
    assert_eq!(told.r#type(), Order::UpdateMasters);
    assert_eq!(told.update_masters.unwrap().masters, ["b:2", "c:3"]);
    harness.reelect();
    harness.send_register(&mut agent);
    assert_eq!(harness.order(&agent).registered.unwrap().masters, ["b:2", "c:3"]);
}

#[test]
fn a_launch_that_the_agent_took_and_nobody_heard_of_is_settled_by_its_standing() {
    let mut harness = Harness::new();
    let (mut agent, peer) = super::launched(&mut harness);
    harness.take_launch(&mut agent);
    harness.hold();
    harness.report(&mut agent, "t", TaskState::TaskRunning, uuid(1));
    harness.held = false;
    agent.tasks[0].state = Some(TaskState::TaskStaging as i32);
    agent.tasks[0].latest_status = None;
    harness.elect();
    let _peer = harness.resubscribe(&peer);
    attach(&mut harness, &mut agent);
    assert_eq!(harness.order_types(&agent), [Order::Registered], "it is not sent again");
    harness.advance(200);
    assert!(harness.registry.tasks.values().all(|row| !row.undelivered), "the agent has it");
}

#[test]
fn among_many_one_that_stands_otherwise_is_found_out_by_the_log() {
    let (mut harness, mut agent, peer) = running();
    let mut others: Vec<AgentPeer> = (0..200).map(|_| harness.agent("cpus:1;mem:64")).collect();
    harness.elect();
    let peer = harness.resubscribe(&peer);
    harness.advance(200);
    let before = returns(&harness).len();
    agent.tasks[0].state = Some(TaskState::TaskKilling as i32);
    attach(&mut harness, &mut agent);
    attach(&mut harness, &mut others[0]);
    harness.advance(20);
    assert_eq!(returns(&harness)[before..], [(2, false)]);
    assert_eq!(harness.order_types(&agent), [Order::TellAll]);
    assert_eq!(harness.order_types(&others[0]), [Order::Registered]);
    harness.advance(200);
    let offered: Vec<_> = harness.offers(&peer).into_iter().map(|offer| offer.agent_id).collect();
    assert_eq!(offered, [Some(others[0].id.to_proto())]);
}
