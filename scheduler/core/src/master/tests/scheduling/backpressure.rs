//! Tests of the launch window: what fills and frees it, and whose offers it pauses.

use tepui_proto::v1::TaskState;

use crate::master::Config;
use crate::testing::{AgentPeer, FrameworkPeer, Harness, launch, task, uuid};

/// Less than four tasks take.
const WINDOW_BYTES: usize = 16_000;

/// Proposes four tasks on each agent, without committing them.
fn fill_window(agents: usize) -> (Harness, Vec<AgentPeer>, FrameworkPeer) {
    let mut harness = Harness::with(Config { launch_window_bytes: WINDOW_BYTES, ..Config::default() });
    let agents = (0..agents).map(|_| harness.agent("cpus:8;mem:1024")).collect();
    let greedy = harness.framework("greedy");
    let offers = harness.offers(&greedy);
    harness.hold();
    for (index, offer) in offers.iter().enumerate() {
        let mut tasks: Vec<_> = (0..4).map(|number| task(&format!("t{index}-{number}"), "cpus:1")).collect();
        tasks.iter_mut().for_each(|task| task.agent_id.clone_from(&offer.agent_id));
        harness.accept_with(&greedy, &[offer], vec![launch(tasks)], Some(0.0));
    }
    assert_eq!((harness.master.launch_capacity(), count_offers(&mut harness, &greedy)), (0, 0));
    (harness, agents, greedy)
}

fn count_offers(harness: &mut Harness, peer: &FrameworkPeer) -> usize {
    harness.advance(100);
    harness.events(peer).into_iter().filter_map(|event| event.offers).map(|event| event.offers.len()).sum()
}

#[test]
fn offers_resume_when_half_of_the_window_is_confirmed() {
    let (mut harness, mut agents, greedy) = fill_window(4);
    harness.commit();
    for (agent, expected) in agents.iter_mut().zip([0, 4]) {
        let launches: Vec<_> = (0..4).map(|_| harness.take_launch(agent)).collect();
        harness.report(agent, launches[3].task.as_ref().unwrap().name(), TaskState::TaskRunning, uuid(1));
        assert_eq!(count_offers(&mut harness, &greedy), expected);
    }
}

#[test]
fn other_frameworks_get_offers_while_the_window_is_full() {
    let (mut harness, _, _) = fill_window(4);
    harness.commit();
    let other = harness.framework("other");
    assert_eq!((count_offers(&mut harness, &other), harness.master.launch_capacity()), (4, 0));
}

#[test]
fn a_silent_agent_holds_a_quarter_of_the_window_until_a_timeout() {
    let (mut harness, _, greedy) = fill_window(1);
    harness.commit();
    assert_eq!(count_offers(&mut harness, &greedy), 1);
    assert_eq!(harness.master.launch_capacity(), WINDOW_BYTES * 3 / 4);
    harness.advance(3_000);
    assert_eq!(harness.master.launch_capacity(), WINDOW_BYTES);
}

#[test]
fn a_failed_proposal_frees_the_window() {
    for unknown in [false, true] {
        let (mut harness, _, greedy) = fill_window(1);
        harness.fail(unknown);
        assert_eq!(
            (harness.master.launch_capacity(), count_offers(&mut harness, &greedy)),
            (WINDOW_BYTES, 1)
        );
    }
}

#[test]
fn a_new_leadership_starts_with_an_empty_window() {
    let (mut harness, mut agents, greedy) = fill_window(4);
    harness.commit();
    harness.reelect();
    agents.iter_mut().for_each(|agent| harness.register(agent));
    let greedy = harness.resubscribe(&greedy);
    assert_eq!((harness.master.launch_capacity(), count_offers(&mut harness, &greedy)), (WINDOW_BYTES, 4));
}
