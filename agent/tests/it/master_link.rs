//! Tests of the master link: which masters an agent registers with and which it rejects.

use std::time::Duration;

use tepui_agent::Secret;
use tepui_proto::observation::{Observation, ProbeRequest, Subject};
use tepui_proto::tepui::agent_link::{call, event};
use tepui_proto::tepui::masters::News;
use tepui_proto::tepui::observation::probe_request::Peer;
use tepui_proto::v1::TaskState;

use crate::fixture::{TestAgent, wait_for};
use crate::mock_master::{Master, shell};

#[tokio::test]
async fn a_redirect_is_followed_and_the_secret_is_sent() {
    let (standby, leader) = (Master::start().await, Master::start().await);
    standby.redirect_to(&leader.address);
    let masters = vec!["127.0.0.1:1".to_owned(), standby.address.clone()];
    let _agent = TestAgent::start_with(masters, |config| config.secret = Some(Secret::new("hush\n"))).await;
    leader.registration(1).await;
    leader.ping().await;
    assert!(leader.headers().iter().all(|headers| headers["tepui-cluster-secret"] == "hush"));
    assert!(standby.registrations().is_empty());
}

#[tokio::test]
async fn a_broken_stream_leads_to_a_new_registration_with_another_master() {
    let (first, second) = (Master::start().await, Master::start().await);
    let _agent = TestAgent::start_with(vec![first.address.clone(), second.address.clone()], |_| {}).await;
    first.registration(1).await;
    second.set_epoch(2);
    drop(first);
    let register = second.registration(1).await;
    assert_eq!(register.epoch(), 1);
    assert_eq!(register.cluster_id(), "cluster");
}

#[tokio::test]
async fn a_stale_epoch_and_a_foreign_cluster_are_rejected() {
    let (current, stale) = (Master::start().await, Master::start().await);
    current.set_epoch(7);
    let agent = TestAgent::start_with(vec![current.address.clone(), stale.address.clone()], |_| {}).await;
    current.registration(1).await;
    // The agent tries the other master, rejects it, and returns.
    current.close_stream();
    stale.reregistration(1).await;
    assert_eq!(current.registration(2).await.epoch(), 7);
    stale.set_epoch(8);
    stale.set_cluster("elsewhere");
    current.close_stream();
    stale.registration(1).await;
    let again = current.registration(3).await;
    assert_eq!((again.epoch(), again.cluster_id()), (7, "cluster"), "a foreign epoch is not adopted");
    assert_eq!(agent.get_json("/state").await["id"], "master-S0");
}

#[tokio::test]
async fn a_launch_with_a_stale_epoch_on_a_live_stream_starts_nothing() {
    let master = Master::start().await;
    master.set_epoch(5);
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    master.set_epoch(4);
    master.run(shell("t1", "true"), 1).await;
    master.set_epoch(5);
    let again = master.registration(2).await;
    assert!(again.tasks.is_empty());
    assert_eq!(agent.containers(), 0);
}

#[tokio::test]
async fn reregistration_sends_a_digest_and_the_full_state_only_on_request() {
    let (first, second) = (Master::start().await, Master::start().await);
    second.set_epoch(2);
    let _agent = TestAgent::start_with(vec![first.address.clone(), second.address.clone()], |_| {}).await;
    first.registration(1).await;
    drop(first);
    let attach = second.reregistration(1).await;
    assert_eq!((attach.cluster_id(), attach.standing().len()), ("cluster", 32));
    // This master requests the full state.
    assert_eq!(second.registration(1).await.epoch(), 1, "it was only registered with the first master");
    second.accept_digests();
    second.close_stream();
    let again = second.reregistration(2).await;
    assert_eq!((again.epoch(), again.standing()), (2, attach.standing()), "nothing else has changed");
    second.ping().await;
    assert_eq!(second.registrations().len(), 1);
}

#[tokio::test]
async fn an_agent_switches_from_a_frozen_leader_to_a_new_one() {
    let (frozen, next) = (Master::start().await, Master::start().await);
    frozen.become_leader(4);
    next.publish(Default::default());
    let masters = vec![frozen.address.clone(), next.address.clone()];
    let _agent =
        TestAgent::start_with(masters, |config| config.timers.reconnect_max = Duration::from_secs(3_600))
            .await;
    frozen.registration(1).await;
    frozen.ping().await;
    // The old leader's stream stays open, as it would for a frozen process.
    next.become_leader(5);
    assert_eq!(next.reregistration(1).await.epoch(), 4);
}

#[tokio::test]
async fn an_agent_waits_for_a_leader_instead_of_polling() {
    let (first, second) = (Master::start().await, Master::start().await);
    first.become_leader(1);
    second.publish(Default::default());
    let masters = vec![first.address.clone(), second.address.clone()];
    let _agent =
        TestAgent::start_with(masters, |config| config.timers.reconnect_min = Duration::from_millis(1)).await;
    first.registration(1).await;
    drop(first);
    second.become_leader(2);
    second.reregistration(1).await;
    assert_eq!(second.headers().len(), 1, "no registration before it became leader");
}

#[tokio::test]
async fn an_agent_finds_masters_that_it_was_not_started_with() {
    let (old, new) = (Master::start().await, Master::start().await);
    old.set_masters(vec![new.address.clone()]);
    let mut agent = TestAgent::start(&old).await;
    old.registration(1).await;
    new.set_epoch(2);
    drop(old);
    new.registration(1).await;
    // The pong proves that the agent has processed its registration there.
    new.ping().await;
    // After a restart with the old list, the agent still finds the new master.
    agent.stop_agent().await;
    agent.start_agent(|_| {}).await;
    assert_eq!(new.registration(2).await.epoch(), 2);
}

/// Calls that queue up while a request is in flight are batched, if the master supports that.
#[tokio::test]
async fn queued_calls_are_batched() {
    for (max_batch_calls, largest) in [(4, 4), (0, 1)] {
        let master = Master::start().await;
        master.set_max_batch_calls(max_batch_calls);
        let agent = TestAgent::start(&master).await;
        master.registration(1).await;
        master.set_blocked(true);
        for _ in 0..10 {
            master.send(event::Type::Ping, |_| {}).await;
        }
        // Events are handled in order, so once this launch has started, the pongs for the earlier pings are queued.
        master.run(shell("t", "true"), 1).await;
        wait_for("a container", || (agent.containers() == 1).then_some(())).await;
        master.set_blocked(false);
        for _ in 0..10 {
            master.call(call::Type::Pong).await;
        }
        master.update("t", TaskState::TaskFinished).await;
        let sizes = master.batch_sizes();
        assert_eq!(sizes.iter().max(), Some(&largest), "{sizes:?}");
        assert!(sizes.iter().sum::<usize>() >= 12, "{sizes:?}");
    }
}

#[tokio::test]
async fn a_rejected_agent_backs_off() {
    let master = Master::start().await;
    master.reject_agents();
    let start = std::time::Instant::now();
    let _agent = TestAgent::start_with(vec![master.address.clone()], |config| {
        config.timers.reconnect_min = Duration::from_millis(1);
        config.timers.reconnect_max = Duration::from_millis(128);
    })
    .await;
    wait_for("many attempts", || (master.registrations().len() >= 40).then_some(())).await;
    // More than thirty random delays of up to 128 ms add up to 2 ± 0.2 s. A slow machine only adds to that.
    assert!(start.elapsed() > Duration::from_millis(800), "{:?}", start.elapsed());
}

#[tokio::test]
async fn an_agent_rejected_by_a_leader_that_is_not_last_in_its_list_backs_off() {
    let (leader, standby) = (Master::start().await, Master::start().await);
    leader.reject_agents();
    standby.reject_agents();
    leader.become_leader(1);
    let start = std::time::Instant::now();
    let _agent = TestAgent::start_with(vec![leader.address.clone(), standby.address.clone()], |config| {
        config.timers.reconnect_min = Duration::from_millis(1);
        config.timers.reconnect_max = Duration::from_millis(256);
    })
    .await;
    wait_for("many attempts", || (leader.registrations().len() >= 40).then_some(())).await;
    // The expected total is 4 ± 0.4 s.
    assert!(start.elapsed() > Duration::from_millis(2_000), "{:?}", start.elapsed());
}

#[tokio::test]
async fn an_idle_agent_reports_lost_large_packets_to_all_masters_and_probes_on_request() {
    let leader = Master::start().await;
    let standby = Master::start().await;
    let news = News { leader: Some(leader.address.clone()), check_interval_ms: Some(500), ..News::default() };
    leader.publish(News { serving: Some(true), epoch: Some(1), ..news.clone() });
    leader.set_drops_large_checks(true);
    standby.publish(news);
    let agent = TestAgent::start_with(vec![leader.address.clone(), standby.address.clone()], |_| {}).await;

    let waits_for_leader = |observation: &Observation| {
        observation.waits.iter().any(|wait| wait.target == Some(Subject::Leader.to_target()))
    };
    leader.observation(waits_for_leader).await;
    standby.observation(waits_for_leader).await;
    leader.ping().await;

    leader.set_drops_large_checks(false);
    let peer = Peer { agent_id: Some("peer".to_owned()), address: Some(agent.address.clone()) };
    leader.send(event::Type::Ping, |event| event.probe = Some(ProbeRequest { peers: vec![peer] })).await;
    for subject in [Subject::Agent("peer".to_owned()), Subject::Leader, Subject::OwnDisk] {
        leader.observation(|observation| observation.reached.contains(&subject.to_target())).await;
    }
}
