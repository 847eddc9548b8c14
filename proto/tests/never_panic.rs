//! Robustness tests of the decoders with random, mutated and truncated input.
//!
//! A decoder may reject such input but must not panic, and any message that it accepts must be complete.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::Path;

use proptest::prelude::*;
use proptest::sample::Index;
use tepui_proto::MediaType::{self, Json, Protobuf};
use tepui_proto::resources::Resources;
use tepui_proto::tepui::{agent_link, operator};
use tepui_proto::v1::{self, agent, executor, master, scheduler};
use tepui_proto::wire::{WireMessage, decode, encode};

/// Checks that an accepted message has all required fields and round-trips through both encodings.
fn feed<M: WireMessage + PartialEq>(media: MediaType, bytes: &[u8]) {
    if let Ok(message) = decode::<M>(media, bytes) {
        assert_eq!(message.missing(), None);
        let again: M = decode(Protobuf, &encode(Protobuf, &message)).expect("re-encoded protobuf decodes");
        // Compare the encodings rather than the messages, because NaN is not equal to itself.
        assert_eq!(encode(Protobuf, &again), encode(Protobuf, &message));
        let text = encode(Json, &message);
        assert!(text.is_ascii());
        decode::<M>(Json, &text).expect("re-encoded JSON decodes");
    }
}

fn feed_all(media: MediaType, bytes: &[u8]) {
    feed::<scheduler::Call>(media, bytes);
    feed::<scheduler::Event>(media, bytes);
    feed::<executor::Call>(media, bytes);
    feed::<executor::Event>(media, bytes);
    feed::<master::Call>(media, bytes);
    feed::<master::Response>(media, bytes);
    feed::<master::Event>(media, bytes);
    feed::<agent::Call>(media, bytes);
    feed::<agent::Response>(media, bytes);
    feed::<agent_link::Call>(media, bytes);
    feed::<agent_link::Event>(media, bytes);
    feed::<operator::Call>(media, bytes);
    feed::<operator::Response>(media, bytes);
    if let Ok(resource) = decode::<v1::Resource>(media, bytes) {
        let _ = Resources::from_proto(&[resource]);
    }
}

/// Returns all golden files, as seeds for mutation.
fn samples() -> Vec<(MediaType, Vec<u8>)> {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let mut samples = Vec::new();
    for dir in fs::read_dir(golden).unwrap().filter(|entry| entry.as_ref().unwrap().path().is_dir()) {
        for entry in fs::read_dir(dir.unwrap().path()).unwrap() {
            let path = entry.unwrap().path();
            let text = fs::read_to_string(&path).unwrap();
            if path.extension().is_some_and(|extension| extension == "hex") {
                samples.push((Protobuf, hex::decode(text.replace(char::is_whitespace, "")).unwrap()));
            } else {
                samples.push((Json, text.into_bytes()));
            }
        }
    }
    assert!(samples.len() > 50);
    samples.sort();
    samples
}

#[derive(Debug, Clone)]
enum Corruption {
    Truncate(Index),
    Set(Index, u8),
    Insert(Index, u8),
    Remove(Index),
    Repeat(Index, Index),
}

fn corruption() -> impl Strategy<Value = Corruption> {
    let json = prop::sample::select(b"{}[]\",:0123456789-+.eE\\utfn \xff".to_vec());
    let byte = prop_oneof![any::<u8>(), json];
    prop_oneof![
        any::<Index>().prop_map(Corruption::Truncate),
        (any::<Index>(), byte.clone()).prop_map(|(at, byte)| Corruption::Set(at, byte)),
        (any::<Index>(), byte).prop_map(|(at, byte)| Corruption::Insert(at, byte)),
        any::<Index>().prop_map(Corruption::Remove),
        (any::<Index>(), any::<Index>()).prop_map(|(from, to)| Corruption::Repeat(from, to)),
    ]
}

fn apply(bytes: &mut Vec<u8>, corruption: &Corruption) {
    if bytes.is_empty() {
        return;
    }
    let length = bytes.len();
    match corruption {
        Corruption::Truncate(at) => bytes.truncate(at.index(length)),
        Corruption::Set(at, byte) => bytes[at.index(length)] = *byte,
        Corruption::Insert(at, byte) => bytes.insert(at.index(length), *byte),
        Corruption::Remove(at) => drop(bytes.remove(at.index(length))),
        Corruption::Repeat(from, to) => {
            let (from, to) = (from.index(length), to.index(length));
            let piece = bytes[from.min(to)..from.max(to)].to_vec();
            bytes.extend(piece);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn random_bytes(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        feed_all(Protobuf, &bytes);
        feed_all(Json, &bytes);
    }

    #[test]
    fn random_tags(fields in prop::collection::vec((1u8..20, 0u8..6, prop::collection::vec(any::<u8>(), 0..12)), 0..12)) {
        let mut bytes = Vec::new();
        for (field, wire_type, payload) in fields {
            bytes.push(field << 3 | wire_type);
            if wire_type == 2 {
                bytes.push(u8::try_from(payload.len()).unwrap());
            }
            bytes.extend(payload);
        }
        feed_all(Protobuf, &bytes);
    }

    #[test]
    fn corrupt_messages(start in any::<Index>(), corruptions in prop::collection::vec(corruption(), 1..6)) {
        let samples = samples();
        let (media, mut bytes) = samples[start.index(samples.len())].clone();
        for corruption in &corruptions {
            apply(&mut bytes, corruption);
        }
        feed_all(media, &bytes);
    }
}

#[test]
fn every_truncation_of_every_sample() {
    for (media, bytes) in samples() {
        for length in 0..bytes.len() {
            match media {
                Json => assert!(
                    serde_json::from_slice::<scheduler::Call>(&bytes[..length]).is_err()
                        || bytes[length..].trim_ascii().is_empty()
                ),
                Protobuf => feed::<scheduler::Call>(media, &bytes[..length]),
            }
        }
    }
}
