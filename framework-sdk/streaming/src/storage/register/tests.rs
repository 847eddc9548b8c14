//! Contract tests between the driver, which writes the registers, and their readers: `StreamStatus` and the dashboard.
//!
//! The readers tolerate missing fields, so without these tests a renamed field would only make a figure disappear.

use std::time::Duration;

use serde_json::Value;
use tepui_proto::stream_status::{
    AwaitedTarget, ChainLinks, PauseCause, StallNote, StreamPauses, StreamStatus,
};
use tepui_proto::tepui::operator::DriverState;

use super::*;
use crate::storage::conditions::{Conditions, StallReason};
use crate::storage::position::FilePosition;
use crate::storage::{Disk, FileRef, StorageLocation};
use crate::tools::local::MemoryRegister;

/// The JSON pointers of the fields that released clients read from a job's register.
const RELEASED_FIELDS: [&str; 32] = [
    "/job",
    "/finished",
    "/guarantee",
    "/trouble",
    "/warning",
    "/notes/0",
    "/source",
    "/source_kind",
    "/unread_bytes",
    "/driver/address",
    "/plan/batch",
    "/plan/records",
    "/totals/records",
    "/committed/batch",
    "/committed/watermark_ms",
    "/committed/position",
    "/committed/position/t-0/offset",
    "/committed/position/t-0/size",
    "/committed/position/t-0/done",
    "/committed/state/shards",
    "/committed/state/shards/0/base/bytes",
    "/committed/state/deltas/0/bytes",
    "/stats/0/batch",
    "/stats/0/records",
    "/stats/0/ms",
    "/stats/0/delay_ms",
    "/stats/0/commit_ms",
    "/stats/0/at",
    "/stats/0/watermark_lag_ms",
    "/stats/0/ahead",
    "/stats/0/ahead_bytes",
    "/stats/0/state_bytes",
];

/// Returns the stored form of a register in which every field is set.
fn encode_full_register() -> Vec<u8> {
    let text = |text: &str| Some(text.to_owned());
    let file = |bytes| FileRef { name: "state".into(), bytes, sha256: "00".into() };
    let partition = FilePosition { offset: 7, records: 6, size: 10, done: true, event_ms: Some(5) };
    let register = Register {
        format: FORMAT,
        job: "clicks".into(),
        topology_hash: "hash".into(),
        run: text("run"),
        source: text("topic ID"),
        source_kind: text("kafka"),
        guarantee: text("exactly once"),
        from: Some("/savepoint".into()),
        generation: 3,
        driver: Some(DriverAddress { address: "host:1".into(), generation: 3, mark: text("sentinel") }),
        trouble: text("an error"),
        warning: text("a warning"),
        finished: true,
        committed: Committed {
            batch: 12,
            position: [("t-0".to_owned(), partition.clone())].into(),
            max_event_ms: Some(5000),
            watermark_ms: Some(4000),
            state: StateRefs {
                shards: vec![Shard { base: Some(file(70)), batch: 11, covers: 0 }],
                deltas: vec![file(5)],
            },
            outputs: Vec::new(),
        },
        published: true,
        plan: Some(Plan {
            batch: 13,
            batch_time_ms: 9100,
            records: 3,
            end_of_input: false,
            slots: Vec::new(),
            after: [("t-0".to_owned(), partition)].into(),
        }),
        unread_bytes: Some(80),
        limit_records: 1000,
        totals: Totals {
            records: 21,
            filtered: 22,
            dropped_late: 23,
            bad_records: 24,
            windows_closed: 25,
            output_rows: 26,
            output_files: 27,
        },
        stats: vec![BatchStats {
            batch: 12,
            records: 31,
            ms: 32,
            delay_ms: 33,
            commit_ms: 34,
            at: 9000,
            generation: 2,
            watermark_lag_ms: Some(35),
            ahead: Some(36),
            ahead_bytes: Some(37),
            state_bytes: Some(38),
        }],
    };
    let dir = tempfile::tempdir().unwrap();
    let mut pauses = StreamPauses::default();
    pauses.add(PauseCause::Driver, 8000, 40);
    let mut step = tepui_proto::stream_status::StepCount::new("filter");
    step.add(Some(41), Some(42));
    let status = super::StatusSection {
        pauses,
        step_counts: vec![step],
        notes: vec!["note".into()],
        problems: vec![tepui_proto::stream_status::StreamProblem::new("kind", "message", "remedy")],
        skipped_files: Some(39),
        senders: vec!["before".into()],
        targets: vec!["after".into()],
        ..Default::default()
    };
    let state = super::JobState::new(register, super::Sections { status, ..Default::default() });
    encode(&state, |part| Disk::VOLATILE.write_new(&StorageLocation::local(dir.path()), "unused", part))
        .unwrap()
}

/// Asserts that every field of `read`, at any depth, is set and equals the same field of `stored`.
fn assert_fields_arrived(read: &Value, stored: &Value, path: &str) {
    if let Some(fields) = read.as_object() {
        assert!(!fields.is_empty(), "{path} is empty");
        for (key, field) in fields {
            assert_fields_arrived(field, &stored[key], &format!("{path}/{key}"));
        }
    } else if let Some(items) = read.as_array() {
        assert!(!items.is_empty(), "{path} is empty");
        for (index, item) in items.iter().enumerate() {
            assert_fields_arrived(item, &stored[index], &format!("{path}/{index}"));
        }
    } else {
        assert!(!stored.is_null(), "the driver does not write {path}");
        assert_eq!(read, stored, "{path}");
    }
}

#[test]
fn the_driver_writes_every_field_of_the_stream_status() {
    let bytes = encode_full_register();
    let status: StreamStatus = serde_json::from_slice(&bytes).unwrap();
    let stored: Value = serde_json::from_slice(&bytes).unwrap();
    assert_fields_arrived(&serde_json::to_value(&status).unwrap(), &stored, "");
    assert_eq!((status.backlog_records(), status.state_bytes()), (Some(3), Some(75)));

    let links: ChainLinks = serde_json::from_slice(&bytes).unwrap();
    assert_eq!([links.senders, links.targets], [["before"], ["after"]]);
}

#[test]
fn the_driver_writes_every_field_that_released_clients_read() {
    let stored: Value = serde_json::from_slice(&encode_full_register()).unwrap();
    for pointer in RELEASED_FIELDS {
        assert!(
            stored.pointer(pointer).is_some_and(|field| !field.is_null()),
            "the driver does not write {pointer}"
        );
    }
    assert_eq!(
        [REGISTER_KEY, HISTORY_KEY, LAGS_KEY, WAITING_KEY],
        ["stream", "history", "history-lags", "waiting"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_reported_stall_reaches_its_readers() {
    let (register, conditions) = (MemoryRegister::default(), Conditions::default());
    let store = register.writer(register.next_generation());
    conditions.set_stall(StallReason::Sink, Some("full"));
    conditions.set_awaited_target(Some("after"));
    tokio::time::timeout(Duration::from_secs(10), conditions.report_stalls(&store, 4)).await.unwrap_err();
    let bytes = store.read_note(WAITING_KEY).await.unwrap();
    let note: StallNote = serde_json::from_slice(&bytes).unwrap();
    assert_eq!(note.current_reason(DriverState::DriverRunning, 4), Some("its sink: full"));
    assert_eq!(serde_json::from_slice::<AwaitedTarget>(&bytes).unwrap().target.unwrap(), "after");
    let stored: Value = serde_json::from_slice(&bytes).unwrap();
    for key in ["generation", "for"] {
        assert!(stored.get(key).is_some(), "{key}");
    }
}
