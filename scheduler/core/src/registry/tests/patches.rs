//! Registry tests for register writes that are logged as deltas.

use bytes::Bytes;
use proptest::prelude::*;

use super::state_store::{cas, launch, setup};
use super::*;
use crate::digest::sha256;
use crate::registry::{DURABILITY_LEVEL, RejectReason, decode_envelope};

fn large_write(expected_version: u64, generation: u64, first_row: u64) -> StateCas {
    let rows: Vec<u64> = (first_row..first_row + 300).collect();
    StateCas { value: format!("{rows:?}").into(), ..cas(expected_version, generation, "") }
}

fn setup_with_base() -> Fixture {
    let mut fixture = setup();
    fixture.registry.feature_level = DURABILITY_LEVEL;
    fixture.apply(Operation::StateCas(large_write(0, 1, 0)));
    fixture
}

#[test]
fn only_a_similar_value_of_the_current_writer_becomes_a_patch() {
    let mut registry = setup_with_base().registry;
    let operation = large_write(1, 1, 1).into_operation(&registry);
    assert!(operation.encoded_len() < 128, "{operation:?}");

    for write in [
        large_write(0, 1, 1),
        large_write(2, 1, 1),
        large_write(1, 2, 1),
        large_write(1, 1, 7_000_000),
        cas(1, 1, "small"),
    ] {
        assert_eq!(write.clone().into_operation(&registry), Operation::StateCas(write));
    }

    registry.feature_level = DURABILITY_LEVEL - 1;
    assert!(!operation.may_be_proposed(registry.feature_level));
    assert!(matches!(large_write(1, 1, 1).into_operation(&registry), Operation::StateCas(_)));
}

#[test]
fn a_patch_is_never_applied_to_another_base() {
    let patch = large_write(1, 1, 1).into_operation(&setup_with_base().registry);
    let mut other = setup();
    other.apply(Operation::StateCas(large_write(0, 1, 50)));

    assert_eq!(other.apply(patch), Outcome::Rejected(RejectReason::Malformed));
    assert_eq!(other.registry.register_version("d", "k"), 1);
}

#[test]
fn a_stored_patch_is_applied() {
    let entry = include_bytes!("../../../../../tests/fixtures/register-patch-1/log-entry");
    let mut fixture = setup();
    fixture.apply(Operation::StateCas(cas(0, 1, "batch 1 is committed")));
    fixture.apply(decode_envelope(Bytes::from_static(entry)).unwrap().operation.unwrap());

    let register = fixture.registry.register("d", "k").unwrap();
    assert_eq!(register.value, "batch 22 is committed.");
    assert_eq!(register.value_sha256, sha256(&register.value));
}

proptest! {
    /// The writes of a round are all proposed before the first is applied, so they include retries and conflicts.
    #[test]
    fn patches_have_the_effect_of_whole_values(
        rounds in prop::collection::vec(prop::collection::vec((0_u64..3, 0_u64..2), 1..5), 1..6),
        relaunch_round in 0_usize..6,
    ) {
        let mut whole = setup_with_base();
        let mut patched = setup_with_base();
        let mut generation = 1;
        for (round, choices) in rounds.into_iter().enumerate() {
            let proposed_on = patched.registry.clone();
            let version = proposed_on.register_version("d", "k");
            let writes: Vec<_> =
                choices.iter().map(|(step, row)| large_write(version + step - 1, generation, *row)).collect();
            if round == relaunch_round {
                generation += 1;
                launch(&mut whole, generation);
                launch(&mut patched, generation);
            }

            for write in writes {
                let outcome = patched.apply(write.clone().into_operation(&proposed_on));
                prop_assert_eq!(outcome, whole.apply(Operation::StateCas(write)));
                prop_assert_eq!(&patched.changes, &whole.changes);
                prop_assert_eq!(patched.registry.register("d", "k"), whole.registry.register("d", "k"));
            }
        }
    }
}
