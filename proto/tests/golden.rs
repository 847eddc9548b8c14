//! Golden-file tests of both encodings, with one message per set of files.
//!
//! `x.json` is the exact expected JSON output, apart from whitespace and key order. `x.hex` holds the protobuf bytes,
//! which `golden/make_hex.py` generates with an independent implementation. `x.in.json` is an alternative JSON form of
//! the same message that a peer may send.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tepui_proto::MediaType::{Json, Protobuf};
use tepui_proto::v1::{executor, master, scheduler};
use tepui_proto::wire::{WireMessage, decode, encode, encode_record};

fn golden_dir(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

/// Checks every golden file in a directory and returns the `type` of each message.
fn check<M: WireMessage + PartialEq + std::fmt::Debug>(name: &str) -> BTreeSet<String> {
    let mut types = BTreeSet::new();
    for entry in fs::read_dir(golden_dir(name)).unwrap() {
        let path = entry.unwrap().path();
        let file = path.display();
        if path.extension().is_none_or(|extension| extension != "hex") {
            assert!(
                path.with_extension("").with_extension("hex").exists(),
                "{file} has no matching .hex file"
            );
            continue;
        }
        let bytes = hex::decode(fs::read_to_string(&path).unwrap().replace(char::is_whitespace, "")).unwrap();
        let message: M = decode(Protobuf, &bytes).unwrap();
        assert_eq!(encode(Protobuf, &message), bytes, "{file}: protobuf round trip");

        let expected = fs::read_to_string(path.with_extension("json")).unwrap();
        let expected_value: Value = serde_json::from_str(&expected).unwrap();
        let written = encode(Json, &message);
        assert_eq!(serde_json::from_slice::<Value>(&written).unwrap(), expected_value, "{file}: JSON output");
        assert!(written.is_ascii() && !written.contains(&b'\n'), "{file}: one line of ASCII");

        let mut packed = Vec::new();
        tepui_proto::json::packed::write::<M>(&bytes, &mut packed).unwrap();
        assert_eq!(packed, written, "{file}: transcoded JSON");

        let sent = path.with_extension("in.json");
        let from_json: M = decode(Json, expected.as_bytes()).unwrap();
        if sent.exists() {
            let sent = fs::read(sent).unwrap();
            assert_eq!(decode::<M>(Json, &sent).unwrap(), message, "{file}: JSON as a peer sends it");
        } else {
            assert_eq!(from_json, message, "{file}: both encodings decode to the same message");
        }
        assert_eq!(encode(Json, &from_json), written, "{file}: JSON round trip");

        let record = encode_record(Json, &message);
        assert!(
            record.starts_with(format!("{}\n{{", written.len()).as_bytes()) && record.ends_with(&written)
        );
        types.insert(expected_value["type"].as_str().unwrap().to_owned());
    }
    types
}

fn names(list: &str) -> BTreeSet<String> {
    list.split(' ').map(str::to_owned).collect()
}

#[test]
fn scheduler_calls() {
    let all = "SUBSCRIBE ACCEPT DECLINE KILL ACKNOWLEDGE RECONCILE REVIVE SUPPRESS TEARDOWN MESSAGE SHUTDOWN";
    assert_eq!(check::<scheduler::Call>("scheduler_call"), names(all));
}

#[test]
fn scheduler_events() {
    let all = "SUBSCRIBED HEARTBEAT OFFERS RESCIND UPDATE MESSAGE FAILURE ERROR";
    assert_eq!(check::<scheduler::Event>("scheduler_event"), names(all));
}

#[test]
fn operator_calls() {
    let all = "GET_STATE GET_AGENTS GET_FRAMEWORKS GET_TASKS SUBSCRIBE TEARDOWN";
    assert_eq!(check::<master::Call>("master_call"), names(all));
}

#[test]
fn operator_responses() {
    let all = "GET_STATE GET_AGENTS GET_FRAMEWORKS GET_TASKS GET_HEALTH";
    assert_eq!(check::<master::Response>("master_response"), names(all));
}

#[test]
fn operator_events() {
    let all = "SUBSCRIBED HEARTBEAT TASK_ADDED TASK_UPDATED AGENT_ADDED AGENT_REMOVED FRAMEWORK_ADDED FRAMEWORK_UPDATED \
               FRAMEWORK_REMOVED";
    assert_eq!(check::<master::Event>("master_event"), names(all));
}

#[test]
fn executor_calls_and_events() {
    assert_eq!(check::<executor::Call>("executor_call"), names("SUBSCRIBE"));
    assert_eq!(check::<executor::Event>("executor_event"), names("LAUNCH ACKNOWLEDGED"));
}
