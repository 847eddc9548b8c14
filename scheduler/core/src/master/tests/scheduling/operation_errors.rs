//! Tests of the warnings and errors for invalid operations and operation acknowledgements.

use tepui_proto::v1::scheduler::{Call, call};
use tepui_proto::v1::{self, OperationState};

use super::operations::{setup, states, statuses};
use crate::testing::{reserve, reserved, uuid, with_id};

#[test]
fn an_unmatched_acknowledgement_gets_a_warning_that_names_the_field() {
    let (mut harness, agent, peer) = setup();
    let offer = harness.offer(&peer);
    harness.accept_with(&peer, &[&offer], vec![with_id("o", reserve(reserved("cpus:1", &["web"])))], None);
    let status = statuses(&mut harness, &peer).remove(0);
    let valid = call::AcknowledgeOperationStatus {
        agent_id: Some(agent.id.to_proto()),
        uuid: status.uuid.as_ref().and_then(|uuid| uuid.value.clone()),
        operation_id: status.operation_id.clone(),
        ..Default::default()
    };
    let other = |id: &str| Some(v1::OperationId { value: Some(id.to_owned()) });
    let elsewhere = Some(v1::AgentId { value: Some("elsewhere".to_owned()) });
    let table = [
        (
            call::AcknowledgeOperationStatus { operation_id: other("p"), ..valid.clone() },
            ".operation_id' is 'p'",
        ),
        (
            call::AcknowledgeOperationStatus { agent_id: elsewhere, ..valid.clone() },
            ".agent_id' is 'elsewhere'",
        ),
        (call::AcknowledgeOperationStatus { uuid: Some(uuid(9)), ..valid.clone() }, ".uuid' is not that"),
        (valid.clone(), ""),
        (valid, ".operation_id' is 'o'"),
    ];
    for (acknowledgement, expected) in table {
        let call = Call {
            r#type: Some(call::Type::AcknowledgeOperationStatus as i32),
            acknowledge_operation_status: Some(acknowledgement),
            ..Default::default()
        };
        match harness.send_call(&peer, call) {
            Some(crate::master::Reply::Accepted) => assert_eq!(expected, ""),
            Some(crate::master::Reply::AcceptedWithWarning(text)) => {
                assert!(!expected.is_empty() && text.contains(expected), "{expected}: {text}");
            }
            other => panic!("no 202: {other:?}"),
        }
        harness.advance(200);
    }
}

#[test]
fn an_oversized_operation_is_rejected_with_or_without_an_id() {
    let (mut harness, _agent, peer) = setup();
    let offer = harness.offer(&peer);
    let long = || {
        let mut list = reserved("cpus:1", &["web"]);
        let label = v1::Label { key: Some("k".to_owned()), value: Some("x".repeat(20 << 20)) };
        list[0].reservations[0].labels = Some(v1::Labels { labels: vec![label] });
        reserve(list)
    };
    let call = Call {
        r#type: Some(call::Type::Accept as i32),
        accept: Some(call::Accept {
            offer_ids: offer.id.clone().into_iter().collect(),
            operations: vec![long(), with_id("o", long())],
            ..Default::default()
        }),
        ..Default::default()
    };
    let Some(crate::master::Reply::AcceptedWithWarning(text)) = harness.send_call(&peer, call) else {
        panic!("no warning")
    };
    assert!(text.contains("larger than"), "{text}");
    assert_eq!(states(&mut harness, &peer), [("o".to_owned(), OperationState::OperationError)]);
}
