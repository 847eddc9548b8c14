//! Registry tests for the choice of the driver that makes room in a full table.

use serde_json::json;
use tepui_proto::tepui::operator::DriverState::{self, DriverFailed, DriverFinished, DriverKilled};

use super::*;
use crate::registry::{
    DURABILITY_LEVEL, DriverRecord, MAX_DRIVERS, RegisterKey, RegisterRecord, RejectReason,
};
use crate::testing::driver_spec;

/// The variables with which the releases run and stop a stream.
const STREAM: &[&str] = &["TEPUI_JOB"];
const STOPPED: &[&str] = &["TEPUI_JOB", "TEPUI_RESTS"];

fn put_driver(fixture: &mut Fixture, name: &str, state: DriverState, variables: &[&str]) {
    let mut spec = driver_spec(name, "cpus:1");
    let environment = spec.command.get_or_insert_default().environment.get_or_insert_default();
    for name in variables {
        environment
            .variables
            .push(v1::environment::Variable { name: Some((*name).to_owned()), ..Default::default() });
    }

    let record = DriverRecord { spec: Some(spec), state: state as i32, ..Default::default() };
    fixture.registry.drivers.insert(name.into(), record.into());
}

fn put_register(fixture: &mut Fixture, scope: &str, key: &str, value: String) {
    let record = RegisterRecord {
        scope: scope.to_owned(),
        key: key.to_owned(),
        version: 1,
        value: value.into(),
        ..Default::default()
    };
    fixture.registry.registers.insert(RegisterKey { scope: scope.into(), key: key.into() }, record.into());
}

fn position(batch: u64, finished: bool, source_kind: &str) -> String {
    json!({"finished": finished, "committed": {"batch": batch}, "source_kind": source_kind}).to_string()
}

fn submit(fixture: &mut Fixture, name: &str) -> Outcome {
    fixture.apply(Operation::SubmitDriver(SubmitDriver { spec: Some(driver_spec(name, "cpus:1")) }))
}

#[test]
fn only_a_driver_that_cannot_resume_is_evicted() {
    for (state, variables, key, value, is_kept) in [
        (DriverFinished, STOPPED, "stream", position(3, false, "files"), true),
        (DriverFinished, STOPPED, "stream", "of a later release".to_owned(), true),
        (DriverFinished, STOPPED, "stream", position(3, true, "files"), false),
        (DriverFinished, STREAM, "stream", position(3, true, "files"), false),
        (DriverKilled, STREAM, "stream", position(3, false, "kafka"), true),
        (DriverFailed, STREAM, "stream", position(3, true, "files"), true),
        (DriverFailed, STREAM, "stream", position(0, false, "receivers"), true),
        (DriverFailed, STREAM, "stream", position(0, false, "files"), false),
        (DriverFailed, STREAM, "waiting", String::new(), false),
        (DriverKilled, &[], "flink.run.1.checkpoints", String::new(), true),
        (DriverFinished, &[], "flink.job", json!({"state": "STOPPED", "restore": "/s"}).to_string(), true),
        (DriverFailed, &[], "flink.job", json!({"state": "CANCELED", "restore": "/c"}).to_string(), true),
        (DriverFinished, &[], "flink.job", json!({"state": "FINISHED", "restore": "/s"}).to_string(), false),
        (DriverFailed, &[], "flink.job", json!({"state": "FAILED", "restore": null}).to_string(), false),
        (DriverFailed, &[], "tepui.failure", String::new(), false),
        (DriverFinished, &[], "result", String::new(), false),
    ] {
        let fixture = &mut Fixture::new();
        fixture.registry.feature_level = DURABILITY_LEVEL;
        put_driver(fixture, "old", state, variables);
        put_register(fixture, "old", key, value.clone());
        for number in 1..MAX_DRIVERS {
            put_driver(fixture, &format!("active-{number}"), DriverState::DriverQueued, &[]);
        }

        let is_rejected = submit(fixture, "new") == Outcome::Rejected(RejectReason::TooMany);
        let has_register = fixture.registry.register("old", key).is_some();
        assert_eq!((is_rejected, has_register), (is_kept, is_kept), "{state:?} {variables:?} {key} {value}");
    }
}

#[test]
fn finite_imports_evict_each_other_and_not_an_older_stopped_stream() {
    // Below the level, the choice must be that of older masters.
    for (level, is_kept) in [(DURABILITY_LEVEL - 1, false), (DURABILITY_LEVEL, true)] {
        let fixture = &mut Fixture::new();
        fixture.registry.feature_level = level;
        put_driver(fixture, "clicks", DriverFinished, STOPPED);
        put_register(fixture, "clicks", "stream", position(3, false, "files"));

        for hour in 1..MAX_DRIVERS + 5 {
            let name = format!("import-{hour}");
            if hour >= MAX_DRIVERS {
                assert_eq!(submit(fixture, &name), Outcome::Submitted { generation: 0, created: true });
            }
            put_driver(fixture, &name, DriverFinished, STREAM);
            put_register(fixture, &name, "stream", position(1, true, "files"));
        }
        assert_eq!(fixture.registry.register("clicks", "stream").is_some(), is_kept);
    }
}

#[test]
fn a_wal_directory_is_obsolete_only_if_this_cluster_has_removed_its_job() {
    const LATER_MS: u64 = 200_000_000;
    let fixture = &mut Fixture::new();
    fixture.agent("a", "cpus:1");
    put_driver(fixture, "st.opped", DriverFinished, STOPPED);
    put_driver(fixture, "starting", DriverState::DriverQueued, STREAM);
    let roster = json!({"disks": [{"dir": "/w/st.opped.3"}], "absent": [{"disk": {"dir": "/w/st.opped.2"}}]});
    put_register(fixture, "st.opped", "receivers", roster.to_string());

    for (agent, name, modified_ms, expected) in [
        ("a", "removed.1", LATER_MS, true),
        ("a", "st.opped.1", LATER_MS, true),
        ("a", "st.opped.2", LATER_MS, false),
        ("a", "st.opped.3", LATER_MS, false),
        ("a", "starting.1", LATER_MS, false),
        ("a", "removed.1", 1, false),
        ("unknown", "removed.1", LATER_MS, false),
    ] {
        assert_eq!(
            fixture.registry.is_wal_dir_obsolete(&agent.into(), name, modified_ms),
            expected,
            "{name}"
        );
    }

    fixture.cluster_ms = LATER_MS;
    fixture.apply(Operation::Bootstrap(crate::registry::Bootstrap { cluster_id: "new".to_owned() }));
    assert!(!fixture.registry.is_wal_dir_obsolete(&"a".into(), "removed.1", LATER_MS));
}
