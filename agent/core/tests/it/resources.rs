//! Tests of reservations and volumes: versioned checkpointing, and destruction only on explicit request.

use tepui_agent_core::{Effect, VolumeName};
use tepui_proto::tepui::agent_link::{ConfirmedVolume, DestroyedVolume, call, event};
use tepui_proto::v1;
use tepui_proto::v1::resource::disk_info::Persistence;
use tepui_proto::v1::resource::{DiskInfo, ReservationInfo};

use crate::rig::Rig;

fn volume(id: &str) -> v1::Resource {
    let role = Some("web/api".to_owned());
    v1::Resource {
        name: Some("disk".to_owned()),
        reservations: vec![ReservationInfo { role, ..Default::default() }],
        disk: Some(Box::new(DiskInfo {
            persistence: Some(Persistence { id: Some(id.to_owned()), principal: None }),
            ..Default::default()
        })),
        ..Default::default()
    }
}

fn name(id: &str) -> VolumeName {
    VolumeName { role: "web/api".to_owned(), id: id.to_owned() }
}

fn update(rig: &mut Rig, version: u64, volumes: &[&str], destroyed: &[(u64, &str)]) {
    let update = event::UpdateResources {
        version: Some(version),
        resources: volumes.iter().map(|id| volume(id)).collect(),
        destroyed: destroyed
            .iter()
            .map(|(version, id)| DestroyedVolume {
                version: Some(*version),
                role: Some("web/api".to_owned()),
                persistence_id: Some((*id).to_owned()),
            })
            .collect(),
        confirmed: Vec::new(),
    };
    rig.event(event::Type::UpdateResources, |event| event.update_resources = Some(update));
}

/// Returns the volume effects since the last call, as (destroyed, created).
fn take_volume_effects(rig: &mut Rig) -> Vec<(Vec<VolumeName>, Vec<VolumeName>)> {
    let effects = std::mem::take(&mut rig.effects);
    let changes = effects.into_iter().filter_map(|effect| match effect {
        Effect::Volumes { destroy, create } => Some((destroy, create)),
        _ => None,
    });
    changes.collect()
}

/// Returns the versions confirmed since the last call.
fn take_confirmed(rig: &mut Rig) -> Vec<u64> {
    let sent = std::mem::take(&mut rig.sent);
    let confirmed = sent.into_iter().filter(|call| call.r#type() == call::Type::ResourcesAccepted);
    confirmed.map(|call| call.resources_version()).collect()
}

#[test]
fn a_version_is_applied_once_and_confirmed_when_durable() {
    let mut rig = Rig::registered();
    rig.slow_disk = true;
    update(&mut rig, 1, &["one", "two"], &[]);
    assert_eq!(take_volume_effects(&mut rig), [(vec![], vec![name("one"), name("two")])]);
    assert_eq!(take_confirmed(&mut rig), [] as [u64; 0]);
    rig.sync(usize::MAX);
    assert_eq!(take_confirmed(&mut rig), [1]);
    update(&mut rig, 1, &["one", "two"], &[(1, "one")]);
    assert_eq!(take_volume_effects(&mut rig), [], "a duplicate version creates and destroys nothing");
    assert_eq!(take_confirmed(&mut rig), [1]);
}

#[test]
fn a_destroyed_and_recreated_volume_is_empty() {
    let mut rig = Rig::registered();
    update(&mut rig, 1, &["one", "two"], &[]);
    take_volume_effects(&mut rig);
    update(&mut rig, 4, &["one", "two"], &[(2, "one"), (1, "two")]);
    assert_eq!(
        take_volume_effects(&mut rig),
        [(vec![name("one")], vec![name("one")])],
        "an old destroy is ignored"
    );
}

#[test]
fn a_volume_unknown_to_the_cluster_is_kept_and_reported_as_orphaned() {
    let mut rig = Rig::registered();
    update(&mut rig, 1, &["one", "two"], &[]);
    take_volume_effects(&mut rig);
    update(&mut rig, 5, &["two"], &[]);
    assert_eq!(take_volume_effects(&mut rig), [], "a volume is removed only on explicit request");
    assert_eq!(rig.agent.orphaned_volumes(), [volume("one")]);
    rig.restart(vec![]);
    rig.register();
    assert_eq!(take_volume_effects(&mut rig), [], "a volume that is missing must stay so");
    let register = rig.last_register();
    assert_eq!(register.orphaned_volumes, [volume("one")]);
    assert_eq!((register.resources, register.resources_version), (vec![volume("two")], Some(5)));
    // A new volume with the same name adopts the orphan with its contents.
    update(&mut rig, 6, &["one", "two"], &[]);
    assert_eq!(take_volume_effects(&mut rig), [(vec![], vec![name("one")])]);
    assert_eq!(rig.agent.orphaned_volumes(), []);
    update(&mut rig, 7, &["two"], &[(7, "one")]);
    assert_eq!(take_volume_effects(&mut rig), [(vec![name("one")], vec![])]);
    assert_eq!(rig.agent.orphaned_volumes(), []);
    let mut compacted = tepui_agent_core::checkpoint::State::default();
    for record in rig.disk.records() {
        compacted.apply(&record);
    }
    assert_eq!(compacted, rig.disk, "the state survives compaction");
}

#[test]
fn unsafe_volume_names_are_ignored() {
    let mut rig = Rig::registered();
    update(&mut rig, 1, &["..", "a/b", "fine"], &[(1, "../../etc")]);
    assert_eq!(take_volume_effects(&mut rig), [(vec![], vec![name("fine")])]);
}

#[test]
fn an_agent_from_an_old_snapshot_does_not_create_a_confirmed_volume_again() {
    let mut rig = Rig::registered();
    let confirmed =
        ConfirmedVolume { role: Some("web/api".to_owned()), persistence_id: Some("old".to_owned()) };
    let update = event::UpdateResources {
        version: Some(2),
        resources: vec![volume("old"), volume("new")],
        confirmed: vec![confirmed],
        ..Default::default()
    };
    rig.event(event::Type::UpdateResources, |event| event.update_resources = Some(update));
    assert_eq!(take_volume_effects(&mut rig), [(vec![], vec![name("new")])]);
}
