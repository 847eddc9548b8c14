//! Registry tests for framework admission, updates and removal.

use super::*;
use crate::registry::{MAX_COMPLETED_FRAMEWORKS, RejectReason};

fn remove(fixture: &mut Fixture, id: &str) -> Outcome {
    let reason = "test".to_owned();
    fixture.apply(Operation::RemoveFramework(RemoveFramework { framework_id: id.to_owned(), reason }))
}

#[test]
fn a_framework_is_admitted_only_once() {
    let mut fixture = Fixture::new();
    fixture.framework("f");
    assert_eq!(fixture.changes, [Change::Framework("f".into())]);
    let admit = |info| Operation::AdmitFramework(AdmitFramework { info, ..Default::default() });
    let again = fixture.apply(admit(Some(framework("f"))));
    assert_eq!(again, Outcome::Rejected(RejectReason::FrameworkExists));
    assert_eq!(fixture.apply(admit(None)), Outcome::Rejected(RejectReason::Malformed));
    assert_eq!(fixture.apply(admit(Some(framework("")))), Outcome::Rejected(RejectReason::Malformed));
    remove(&mut fixture, "f");
    let again = fixture.apply(admit(Some(framework("f"))));
    assert_eq!(again, Outcome::Rejected(RejectReason::CompletedFramework));
}

#[test]
fn in_place_updates_and_suppression_keep_the_connection_state() {
    let mut fixture = Fixture::new();
    fixture.framework("f");
    let disconnect = DisconnectFramework { framework_id: "f".to_owned(), deadline_ms: 777 };
    fixture.apply(Operation::DisconnectFramework(disconnect));
    let disconnected = fixture.registry.frameworks.get("f").unwrap().clone();
    let update = |name: &str| {
        let info = v1::FrameworkInfo { name: Some(name.to_owned()), ..disconnected.info.clone().unwrap() };
        Operation::UpdateFramework(UpdateFramework { info: Some(info), in_place: true, ..Default::default() })
    };
    let same = update(disconnected.info.as_ref().unwrap().name());
    assert_eq!(fixture.apply(same), Outcome::FrameworkUpdated { info_changed: false });
    assert_eq!(fixture.registry.frameworks.get("f"), Some(&disconnected));
    assert_eq!(fixture.apply(update("renamed")), Outcome::FrameworkUpdated { info_changed: true });
    let suppress = |roles: &[&str], suppressed| {
        let roles = roles.iter().map(|role| (*role).to_owned()).collect();
        Operation::SuppressRoles(SuppressRoles { framework_id: "f".to_owned(), roles, suppressed })
    };
    assert_eq!(fixture.apply(suppress(&["*", "unknown"], true)), Outcome::Done);
    let record = fixture.registry.frameworks.get("f").unwrap().clone();
    assert_eq!(record.suppressed_roles, ["*"]);
    assert_eq!((record.connected_epoch, record.deadline_ms), (0, Some(777)));
    assert_eq!(fixture.apply(suppress(&["*"], false)), Outcome::Done);
    assert_eq!(fixture.registry.frameworks.get("f").unwrap().suppressed_roles, Vec::<String>::new());
    let unknown = SuppressRoles { framework_id: "nobody".to_owned(), ..Default::default() };
    assert_eq!(
        fixture.apply(Operation::SuppressRoles(unknown)),
        Outcome::Rejected(RejectReason::UnknownFramework)
    );
}

#[test]
fn an_update_keeps_user_and_checkpoint() {
    let mut fixture = Fixture::new();
    fixture.framework("f");
    let disconnect = DisconnectFramework { framework_id: "f".to_owned(), deadline_ms: 777 };
    fixture.apply(Operation::DisconnectFramework(disconnect));
    let disconnected = fixture.registry.frameworks.get("f").unwrap().clone();
    assert_eq!(
        (disconnected.connected_epoch, disconnected.disconnected_ms, disconnected.deadline_ms),
        (0, Some(30), Some(777))
    );
    let mut info = framework("f");
    info.user = Some("other".to_owned());
    info.checkpoint = Some(false);
    info.name = Some("renamed".to_owned());
    let update =
        UpdateFramework { info: Some(info), suppressed_roles: vec!["*".to_owned()], ..Default::default() };
    assert_eq!(
        fixture.apply(Operation::UpdateFramework(update)),
        Outcome::FrameworkUpdated { info_changed: true }
    );
    let reconnected = fixture.registry.frameworks.get("f").unwrap().clone();
    let info = reconnected.info.as_ref().unwrap();
    assert_eq!((info.user(), info.checkpoint(), info.name()), ("nobody", true, "renamed"));
    assert_eq!((reconnected.disconnected_ms, reconnected.deadline_ms), (None, None));
    assert!(fixture.registry.is_framework_connected(&reconnected));
    assert_eq!(reconnected.suppressed_roles, ["*"]);
}

#[test]
fn operations_on_unknown_frameworks_are_rejected() {
    let mut fixture = Fixture::new();
    let update = UpdateFramework { info: Some(framework("f")), ..Default::default() };
    let unknown = Outcome::Rejected(RejectReason::UnknownFramework);
    assert_eq!(fixture.apply(Operation::UpdateFramework(update)), unknown);
    let disconnect = DisconnectFramework { framework_id: "f".to_owned(), deadline_ms: 0 };
    assert_eq!(fixture.apply(Operation::DisconnectFramework(disconnect)), unknown);
    assert_eq!(remove(&mut fixture, "f"), unknown);
}

#[test]
fn tasks_of_a_removed_framework_move_to_history_and_stay_charged_while_running() {
    let mut fixture = Fixture::new();
    fixture.agent("a", "cpus:4");
    fixture.framework("f");
    fixture.launch("f", "a", &[("running", "cpus:1"), ("ended", "cpus:1"), ("staging", "cpus:1")]);
    fixture.status("f", "running", TaskState::TaskRunning, b"1");
    fixture.status("f", "ended", TaskState::TaskFinished, b"2");
    assert_eq!(remove(&mut fixture, "f"), Outcome::Done);
    let history = fixture.history("f");
    assert_eq!(history.len(), 3);
    assert!(history.contains(&("ended".to_owned(), TaskState::TaskFinished)), "{history:?}");
    assert!(history.contains(&("running".to_owned(), TaskState::TaskKilled)), "{history:?}");
    assert_eq!(fixture.charged("a"), "cpus:2");
    assert!(fixture.registry.tasks.values().all(|row| !row.undelivered), "never delivered again");
    fixture.status("f", "running", TaskState::TaskKilled, b"3");
    fixture.status("f", "staging", TaskState::TaskDropped, b"4");
    assert_eq!(fixture.charged("a"), "");
    assert!(fixture.registry.tasks.is_empty());
    assert_eq!(fixture.history("f").len(), 3, "nothing is added to what was recorded");
}

#[test]
fn completed_frameworks_are_bounded() {
    let mut fixture = Fixture::new();
    for number in 0..=MAX_COMPLETED_FRAMEWORKS {
        let id = format!("f{number}");
        fixture.framework(&id);
        remove(&mut fixture, &id);
    }
    assert_eq!(fixture.registry.completed_frameworks.len(), MAX_COMPLETED_FRAMEWORKS);
    assert!(fixture.registry.completed_framework(&"f0".into()).is_none());
    assert!(fixture.registry.completed_framework(&"f1".into()).is_some());
}
