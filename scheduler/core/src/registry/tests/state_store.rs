//! Registry tests for compare-and-set writes and deletes of registers, and their fencing.

use bytes::Bytes;
use tepui_proto::registers::{GUARANTEED_SCOPE_BYTES, MAX_SCOPE_BYTES, SHARED_SCOPE_BYTES};
use tepui_proto::tepui::operator::{DriverSpec, RegisterWrite};

use super::*;
use crate::ids::DRIVERS_FRAMEWORK;
use crate::registry::{CasResult, MAX_REGISTER_BYTES, MAX_REGISTERS, MAX_TOMBSTONES, RejectReason};
use crate::testing::driver_spec;

pub(super) fn setup() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.agent("a", "cpus:4");
    fixture.apply(Operation::SubmitDriver(SubmitDriver { spec: Some(driver_spec("d", "cpus:1")) }));
    launch(&mut fixture, 1);
    fixture
}

pub(super) fn launch(fixture: &mut Fixture, generation: u64) {
    let task = format!("d.g{generation}");
    let outcome = fixture.apply(Operation::LaunchDriver(LaunchDriver {
        name: "d".to_owned(),
        generation,
        agent_id: "a".to_owned(),
        token_sha256: token(generation),
        item: Some(item(DRIVERS_FRAMEWORK, "a", &task, "cpus:1")),
        ..Default::default()
    }));
    assert!(matches!(outcome, Outcome::Launched(results) if results[0].is_ok()));
}

fn token(generation: u64) -> Bytes {
    format!("token-{generation}").into()
}

pub(super) fn cas(expected_version: u64, generation: u64, value: &'static str) -> StateCas {
    StateCas {
        scope: "d".to_owned(),
        key: "k".to_owned(),
        expected_version,
        generation,
        token_sha256: token(generation),
        value: value.into(),
    }
}

fn write(fixture: &mut Fixture, cas: StateCas) -> (CasResult, u64) {
    match fixture.apply(Operation::StateCas(cas)) {
        Outcome::Cas { result, version, .. } => (result, version),
        other => panic!("{other:?}"),
    }
}

#[test]
fn versions_count_from_one() {
    let mut fixture = setup();
    assert_eq!(write(&mut fixture, cas(0, 1, "a")), (CasResult::Ok, 1));
    assert_eq!(fixture.changes, [Change::Register { scope: "d".to_owned(), key: "k".to_owned() }]);
    assert_eq!(write(&mut fixture, cas(1, 1, "b")), (CasResult::Ok, 2));
    assert_eq!(fixture.registry.register("d", "k").unwrap().value, "b");
    assert_eq!(write(&mut fixture, cas(0, 1, "c")), (CasResult::Conflict, 2));
    assert_eq!(write(&mut fixture, cas(7, 1, "c")), (CasResult::Conflict, 2));
    assert_eq!(fixture.registry.register("d", "k").unwrap().value, "b");
}

#[test]
fn a_retried_write_is_idempotent() {
    let mut fixture = setup();
    assert_eq!(write(&mut fixture, cas(0, 1, "a")), (CasResult::Ok, 1));
    assert_eq!(write(&mut fixture, cas(0, 1, "a")), (CasResult::Ok, 1));
    assert_eq!(
        write(&mut fixture, cas(0, 1, "other")),
        (CasResult::Conflict, 1),
        "another value is another write"
    );
    write(&mut fixture, cas(1, 1, "b"));
    assert_eq!(write(&mut fixture, cas(0, 1, "a")), (CasResult::Conflict, 2), "too late to be a retry");
}

#[test]
fn an_older_generation_is_fenced_from_the_moment_of_the_next_launch() {
    let mut fixture = setup();
    write(&mut fixture, cas(0, 1, "a"));
    launch(&mut fixture, 2);
    assert_eq!(write(&mut fixture, cas(1, 1, "zombie")), (CasResult::Fenced, 1));
    assert_eq!(write(&mut fixture, cas(0, 1, "a")), (CasResult::Fenced, 1), "not even as a retry");
    assert_eq!(write(&mut fixture, cas(1, 2, "b")), (CasResult::Ok, 2));
    assert_eq!(fixture.registry.register("d", "k").unwrap().generation, 2);
}

#[test]
fn a_wrong_token_is_fenced() {
    let mut fixture = setup();
    let mut stolen = cas(0, 1, "a");
    stolen.token_sha256 = token(2);
    assert_eq!(write(&mut fixture, stolen), (CasResult::Fenced, 0));
    let mut future = cas(0, 2, "a");
    future.token_sha256 = token(1);
    assert_eq!(write(&mut fixture, future), (CasResult::Fenced, 0));
}

#[test]
fn a_driver_that_was_never_launched_cannot_write() {
    let mut fixture = Fixture::new();
    fixture.apply(Operation::SubmitDriver(SubmitDriver { spec: Some(driver_spec("d", "cpus:1")) }));
    let mut early = cas(0, 0, "a");
    early.token_sha256 = Bytes::new();
    assert_eq!(write(&mut fixture, early), (CasResult::Fenced, 0));
}

#[test]
fn limits_are_checked() {
    let mut fixture = setup();
    let apply_cas = |fixture: &mut Fixture, cas| fixture.apply(Operation::StateCas(cas));
    let unknown = StateCas { scope: "x".to_owned(), ..cas(0, 1, "a") };
    assert_eq!(apply_cas(&mut fixture, unknown), Outcome::Rejected(RejectReason::UnknownDriver));
    let large = StateCas { value: vec![0; MAX_REGISTER_BYTES + 1].into(), ..cas(0, 1, "a") };
    assert_eq!(apply_cas(&mut fixture, large), Outcome::Rejected(RejectReason::Malformed));
    let without_key = StateCas { key: String::new(), ..cas(0, 1, "a") };
    assert_eq!(apply_cas(&mut fixture, without_key), Outcome::Rejected(RejectReason::Malformed));
    for number in 0..MAX_REGISTERS {
        write(&mut fixture, StateCas { key: number.to_string(), ..cas(0, 1, "a") });
    }
    let more = StateCas { key: "more".to_owned(), ..cas(0, 1, "a") };
    assert_eq!(apply_cas(&mut fixture, more), Outcome::Rejected(RejectReason::TooMany));
}

fn delete(fixture: &mut Fixture, key: &str, expected_version: u64, generation: u64) -> (CasResult, u64) {
    let delete = StateDelete {
        scope: "d".to_owned(),
        key: key.to_owned(),
        expected_version,
        generation,
        token_sha256: token(generation),
    };
    match fixture.apply(Operation::StateDelete(delete)) {
        Outcome::Cas { result, version, .. } => (result, version),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_delete_is_fenced_version_checked_and_repeatable() {
    let mut fixture = setup();
    write(&mut fixture, cas(0, 1, "a"));
    launch(&mut fixture, 2);
    assert_eq!(delete(&mut fixture, "k", 1, 1), (CasResult::Fenced, 1));
    assert_eq!(delete(&mut fixture, "k", 0, 2), (CasResult::Conflict, 1));
    assert_eq!(delete(&mut fixture, "k", 1, 2), (CasResult::Ok, 2));
    assert!(fixture.changes.contains(&Change::Register { scope: "d".to_owned(), key: "k".to_owned() }));
    assert_eq!(delete(&mut fixture, "k", 1, 2), (CasResult::Ok, 2));
    assert_eq!(delete(&mut fixture, "unknown", 0, 2), (CasResult::Ok, 0));
    assert!(fixture.changes.is_empty() && fixture.registry.registers.is_empty());
}

#[test]
fn delayed_retries_neither_restore_a_deleted_key_nor_delete_a_new_one() {
    let mut fixture = setup();
    write(&mut fixture, cas(0, 1, "a"));
    write(&mut fixture, cas(1, 1, "b"));
    assert_eq!(delete(&mut fixture, "k", 2, 1), (CasResult::Ok, 3));
    assert_eq!(write(&mut fixture, cas(0, 1, "a")), (CasResult::Conflict, 3));
    assert_eq!(write(&mut fixture, cas(1, 1, "b")), (CasResult::Conflict, 3));
    assert_eq!(write(&mut fixture, cas(3, 1, "a")), (CasResult::Ok, 4));
    assert_eq!(write(&mut fixture, cas(0, 1, "a")), (CasResult::Conflict, 4));
    assert_eq!(delete(&mut fixture, "k", 2, 1), (CasResult::Conflict, 4));
}

#[test]
fn deleted_keys_take_bounded_space_and_stay_deleted() {
    let mut fixture = setup();
    let (mut creates, mut sizes) = (Vec::new(), Vec::new());
    for number in 0..5 * MAX_TOMBSTONES {
        // Keys recur after their tombstones were evicted.
        let key = format!("{:04}", number % (4 * MAX_TOMBSTONES));
        let create =
            StateCas { key: key.clone(), ..cas(fixture.registry.register_version("d", &key), 1, "a") };
        let (result, version) = write(&mut fixture, create.clone());
        assert_eq!(result, CasResult::Ok);
        assert_eq!(delete(&mut fixture, &key, version, 1).0, CasResult::Ok);
        creates.push(create);
        sizes.push(prost::Message::encoded_len(&*fixture.registry.drivers["d"]));
    }
    assert_eq!(sizes.last(), sizes.get(3 * MAX_TOMBSTONES));
    for create in creates {
        assert_eq!(write(&mut fixture, create).0, CasResult::Conflict);
    }
}

#[test]
fn a_resubmitted_driver_creates_with_version_zero_and_continues_the_versions() {
    let mut fixture = setup();
    write(&mut fixture, cas(0, 1, "a"));
    delete(&mut fixture, "k", 1, 1);
    let state = tepui_proto::tepui::operator::DriverState::DriverFinished as i32;
    fixture.apply(Operation::ObserveDriver(ObserveDriver {
        name: "d".to_owned(),
        generation: 1,
        state,
        ..Default::default()
    }));
    fixture.apply(Operation::SubmitDriver(SubmitDriver { spec: Some(driver_spec("d", "cpus:1")) }));
    launch(&mut fixture, 2);
    assert_eq!(write(&mut fixture, cas(0, 1, "a")), (CasResult::Fenced, 0));
    assert_eq!(write(&mut fixture, cas(0, 2, "b")), (CasResult::Ok, 3));
    assert_eq!(write(&mut fixture, cas(0, 2, "b")), (CasResult::Ok, 3), "a retry");
}

/// Returns a write of a value of this size, or a delete.
pub(super) fn put(key: &str, bytes: Option<usize>) -> RegisterWrite {
    RegisterWrite {
        key: Some(key.to_owned()),
        value: bytes.map(|bytes| vec![7; bytes].into()),
        expected_version: None,
    }
}

/// Applies a batch. Returns `None` if the scope is full.
fn batch(
    fixture: &mut Fixture,
    generation: u64,
    sequence: u64,
    writes: &[RegisterWrite],
) -> Option<(CasResult, u64)> {
    let batch = StateBatch {
        scope: "d".to_owned(),
        generation,
        token_sha256: token(generation),
        sequence,
        writes: writes.to_vec(),
    };
    match fixture.apply(Operation::StateBatch(batch)) {
        Outcome::Cas { result, version, .. } => Some((result, version)),
        Outcome::Rejected(RejectReason::TooMany) => None,
        other => panic!("{other:?}"),
    }
}

fn replace_spec(fixture: &mut Fixture, spec: DriverSpec) {
    let replace =
        Operation::ReplaceDriver(ReplaceDriver { name: "d".to_owned(), spec: Some(spec), grace_ms: None });
    assert_eq!(replace.level(), 8);
    fixture.apply(replace);
}

#[test]
fn a_batch_is_atomic_fenced_and_applied_once() {
    let fixture = &mut setup();
    write(fixture, cas(0, 1, "a"));
    let expecting =
        |version| [put("a", Some(1)), RegisterWrite { expected_version: Some(version), ..put("k", None) }];
    assert_eq!(batch(fixture, 1, 1, &expecting(0)), Some((CasResult::Conflict, 1)));
    assert!(fixture.changes.is_empty() && fixture.registry.register("d", "a").is_none());
    for _ in 0..2 {
        assert_eq!(batch(fixture, 1, 1, &expecting(1)), Some((CasResult::Ok, 2)));
    }
    assert_eq!(write(fixture, cas(0, 1, "a")).0, CasResult::Conflict, "a deleted key must not return");
    assert_eq!(batch(fixture, 1, 2, &[put("a", Some(2))]), Some((CasResult::Ok, 3)));
    assert_eq!(batch(fixture, 1, 3, &[put("a", Some(3))]), Some((CasResult::Ok, 4)));
    for sequence in [2, 3, 5] {
        assert_eq!(batch(fixture, 1, sequence, &[put("a", Some(2))]), Some((CasResult::Conflict, 0)));
    }
    launch(fixture, 2);
    assert_eq!(batch(fixture, 1, 4, &[put("a", None)]), Some((CasResult::Fenced, 0)));
    assert_eq!(fixture.registry.register("d", "a").unwrap().value.len(), 3);
    assert_eq!(batch(fixture, 2, 1, &[put("a", Some(0))]), Some((CasResult::Ok, 5)));
}

#[test]
fn every_kind_of_write_counts_against_the_scopes_limits() {
    let fixture = &mut setup();
    let writes: Vec<_> = (0..99).map(|key| put(&key.to_string(), Some(key))).collect();
    assert_eq!(batch(fixture, 1, 1, &writes), None);
    replace_spec(fixture, DriverSpec { max_registers: Some(100), ..driver_spec("d", "cpus:1") });
    assert_eq!(batch(fixture, 1, 1, &writes), Some((CasResult::Ok, 1)));
    write(fixture, cas(0, 1, "a"));
    assert_eq!(batch(fixture, 1, 2, &[put("x", Some(1))]), None);
    assert_eq!(batch(fixture, 1, 2, &[put("x", Some(1)), put("0", None)]), Some((CasResult::Ok, 2)));
    delete(fixture, "k", 1, 1);

    let mut registry = fixture.registry.clone();
    let driver = registry.driver("d").unwrap().clone();
    let scope = driver.scope.as_ref().unwrap();
    assert_eq!((scope.registers, scope.bytes), (99, registry.measure_scope("d").bytes));
    let fits = |registry: &Registry, bytes| {
        registry.scope_after_writes(&driver, &[("y", Some(&vec![0; bytes].into()))]).is_ok()
    };
    assert!(fits(&registry, MAX_SCOPE_BYTES / 2) && !fits(&registry, MAX_SCOPE_BYTES));
    let mut others = (*driver).clone();
    others.scope.as_mut().unwrap().bytes = (SHARED_SCOPE_BYTES + GUARANTEED_SCOPE_BYTES) as u64;
    registry.drivers.insert("others".into(), others.into());
    assert!(fits(&registry, 4 << 20) && !fits(&registry, GUARANTEED_SCOPE_BYTES));
}

#[test]
fn a_failed_driver_with_registers_outlasts_a_newer_one_without() {
    let submit =
        |name: &str| Operation::SubmitDriver(SubmitDriver { spec: Some(driver_spec(name, "cpus:1")) });
    // Below level 9, the choice must be that of older masters.
    for (level, evicted, kept) in [(8, "d", "newer1"), (9, "newer1", "d")] {
        let fixture = &mut setup();
        fixture.apply(Operation::RaiseLevel(crate::registry::RaiseLevel { level }));
        write(fixture, cas(0, 1, "a"));
        let state = tepui_proto::tepui::operator::DriverState::DriverFailed as i32;
        fixture.apply(Operation::ObserveDriver(ObserveDriver {
            name: "d".to_owned(),
            generation: 1,
            state,
            ..Default::default()
        }));
        for number in 1..crate::registry::MAX_DRIVERS {
            fixture.apply(submit(&format!("newer{number}")));
        }
        fixture.apply(Operation::KillDriver(KillDriver { name: "newer1".to_owned(), grace_ms: None }));

        fixture.apply(submit("last"));
        assert!(fixture.registry.driver(evicted).is_none() && fixture.registry.driver(kept).is_some());
    }
}

#[test]
fn retained_registers_are_never_evicted() {
    let fixture = &mut setup();
    replace_spec(fixture, DriverSpec { retain_registers: Some(true), ..driver_spec("d", "cpus:1") });
    write(fixture, cas(0, 1, "a"));
    let state = tepui_proto::tepui::operator::DriverState::DriverKilled as i32;
    fixture.apply(Operation::ObserveDriver(ObserveDriver {
        name: "d".to_owned(),
        generation: 1,
        state,
        ..Default::default()
    }));
    assert!(fixture.registry.driver("d").unwrap().has_ended());
    let submit =
        |name: &str| Operation::SubmitDriver(SubmitDriver { spec: Some(driver_spec(name, "cpus:1")) });
    for number in 1..crate::registry::MAX_DRIVERS {
        fixture.apply(submit(&number.to_string()));
    }
    assert_eq!(fixture.apply(submit("last")), Outcome::Rejected(RejectReason::TooMany));
    delete(fixture, "k", 1, 1);
    assert!(matches!(fixture.apply(submit("last")), Outcome::Submitted { created: true, .. }));
}
