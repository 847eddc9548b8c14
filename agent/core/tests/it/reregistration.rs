//! Tests of re-registration by state digest (ATTACH) and of the stored master addresses.

use tepui_agent_core::{Effect, Input};
use tepui_proto::tepui::agent_link::{call, event};
use tepui_proto::v1;

use crate::rig::Rig;

/// Drops and restores the link. Returns the type of the agent's registration call.
fn reconnect(rig: &mut Rig) -> call::Type {
    rig.input(Input::LinkDown);
    rig.input(Input::LinkUp);
    rig.sent.last().unwrap().r#type()
}

fn sent_digest(rig: &Rig) -> Vec<u8> {
    rig.sent.last().unwrap().attach.as_ref().unwrap().standing().to_vec()
}

#[test]
fn a_known_agent_sends_a_digest_and_its_full_state_on_request() {
    let mut rig = Rig::registered();
    assert_eq!(reconnect(&mut rig), call::Type::Attach);
    rig.epoch = 2;
    let attach = rig.sent.last().unwrap().attach.clone().unwrap();
    assert_eq!((attach.cluster_id(), attach.epoch()), ("c", 1));
    rig.event(event::Type::TellAll, |_| {});
    let call = rig.sent.last().unwrap();
    assert_eq!(call.r#type(), call::Type::Tell);
    assert!(call.register.is_some() && !rig.agent.is_registered());
    assert_eq!(rig.disk.epoch, 1, "the master's cluster is not known yet");
    rig.confirm_registration();
    assert!(rig.agent.is_registered());
    rig.event(event::Type::TellAll, |_| {});
    assert_eq!(rig.sent.last().unwrap().r#type(), call::Type::Tell, "no further call is sent");
    assert_eq!(reconnect(&mut rig), call::Type::Attach);
    rig.confirm_registration();
    assert!(rig.agent.is_registered(), "the digest is sufficient");
}

#[test]
fn a_rejected_attach_falls_back_to_a_full_registration() {
    let mut rig = Rig::registered();
    assert_eq!(reconnect(&mut rig), call::Type::Attach);
    rig.input(Input::ReregisterRejected);
    assert_eq!(reconnect(&mut rig), call::Type::Register);
    rig.confirm_registration();
    assert_eq!(reconnect(&mut rig), call::Type::Attach, "the next master may accept ATTACH");
    rig.restart(vec![]);
    rig.input(Input::LinkUp);
    assert_eq!(
        rig.sent.last().unwrap().r#type(),
        call::Type::Register,
        "this process has not registered yet"
    );
}

#[test]
fn a_full_state_request_of_a_stale_epoch_is_rejected() {
    let mut rig = Rig::registered();
    rig.epoch = 7;
    reconnect(&mut rig);
    rig.confirm_registration();
    reconnect(&mut rig);
    rig.epoch = 6;
    rig.event(event::Type::TellAll, |_| {});
    assert_eq!(rig.sent.last().unwrap().r#type(), call::Type::Attach);
    assert_eq!(rig.reconnects().len(), 1);
}

#[test]
fn the_digest_follows_launches_and_states_that_are_durable() {
    let mut rig = Rig::registered();
    reconnect(&mut rig);
    let empty = sent_digest(&rig);
    rig.confirm_registration();
    rig.run("t", 1);
    reconnect(&mut rig);
    let launched = sent_digest(&rig);
    assert_ne!(launched, empty);
    rig.confirm_registration();
    rig.slow_disk = true;
    rig.input(Input::Launched { task: crate::rig::key("t"), pid: 7 });
    reconnect(&mut rig);
    assert_eq!(sent_digest(&rig), launched, "the digest excludes state that is not durable");
    rig.sync(usize::MAX);
    reconnect(&mut rig);
    assert_ne!(sent_digest(&rig), launched);
    reconnect(&mut rig);
    let again = sent_digest(&rig);
    reconnect(&mut rig);
    assert_eq!(sent_digest(&rig), again);
}

#[test]
fn master_addresses_survive_restarts() {
    let mut rig = Rig::new();
    rig.masters = vec!["a:1".to_owned(), "b:2".to_owned()];
    rig.register();
    let master_lists = |rig: &Rig| {
        let lists = rig.effects.iter().filter_map(|effect| match effect {
            Effect::UpdateMasters(list) => Some(list.clone()),
            _ => None,
        });
        lists.collect::<Vec<_>>()
    };
    assert_eq!(master_lists(&rig), [["a:1", "b:2"]]);
    assert_eq!(rig.disk.masters, ["a:1", "b:2"]);
    rig.event(event::Type::UpdateMasters, |event| {
        let masters = vec!["b:2".to_owned(), String::new(), "c:3".to_owned()];
        event.update_masters = Some(event::UpdateMasters { masters });
    });
    assert_eq!(master_lists(&rig).last().unwrap(), &["b:2", "c:3"]);
    rig.event(event::Type::UpdateMasters, |event| event.update_masters = Some(Default::default()));
    assert_eq!(master_lists(&rig).len(), 2, "an empty list is ignored");
    rig.restart(vec![]);
    assert_eq!(rig.disk.masters, ["b:2", "c:3"]);
    // The addresses also survive compaction.
    let mut state = tepui_agent_core::checkpoint::State::default();
    rig.disk.records().iter().for_each(|record| state.apply(record));
    assert_eq!(state, rig.disk);
}

#[test]
fn an_agent_with_orphaned_volumes_sends_a_full_registration() {
    let mut rig = Rig::registered();
    rig.restart(vec![]);
    let mut disk = rig.disk.clone();
    disk.resources.orphaned = vec![v1::Resource { name: Some("disk".to_owned()), ..Default::default() }];
    rig.disk = disk;
    rig.restart(vec![]);
    rig.register();
    assert_eq!(reconnect(&mut rig), call::Type::Register);
}
