//! Tests of the metrics for allocation, decline filters and operations.

use tepui_proto::v1::offer::operation::Type;
use tepui_proto::v1::scheduler::call;

use crate::master::OperationMetrics;
use crate::testing::{Harness, create, launch, reserve, reserved, resources, task, unreserve, volume};

#[test]
fn allocation_runs_and_their_latency_are_recorded() {
    let mut harness = Harness::new();
    let before = harness.master.allocation_metrics();
    assert_eq!((before.runs, before.waiting), (0, 0));
    harness.framework("f");
    harness.agent("cpus:4");
    assert_eq!(harness.master.allocation_metrics().waiting, 1, "the agent waits for the run");
    harness.advance(100);
    let after = harness.master.allocation_metrics();
    assert!(after.runs >= 1 && after.slices >= after.runs, "{after:?}");
    assert_eq!(after.latency_ms, harness.config.allocation_delay_ms);
    assert_eq!(after.waiting, 0);
    harness.advance(10_000);
    assert_eq!(harness.master.allocation_metrics().runs, after.runs, "no run without a change");
}

#[test]
fn active_decline_filters_are_counted_by_role() {
    let mut harness = Harness::new();
    harness.agent("cpus:4;mem:64");
    harness.agent("cpus:4;mem:64");
    let peer = harness.framework("f");
    let filters = |harness: &Harness| harness.master.local_view().metrics.filters.get("*").copied();
    assert_eq!(filters(&harness), None);
    for (offer, seconds) in harness.offers(&peer).into_iter().zip([5.0, 1e6]) {
        harness.decline(&peer, &offer, seconds);
    }
    assert_eq!(filters(&harness), Some(2));
    harness.advance(10_000);
    assert_eq!(filters(&harness), Some(1), "one filter has expired");
    harness.bare_call(&peer, call::Type::Revive);
    assert_eq!(filters(&harness), None, "REVIVE clears all filters");
}

#[test]
fn operations_are_counted_by_type_and_result() {
    let mut harness = Harness::new();
    let mut agent = harness.agent("cpus:4;disk:100");
    let mut info = crate::testing::framework_info("f");
    info.role = Some("web".to_owned());
    let peer = harness.framework_with(info);
    let metrics_of = |harness: &Harness, kind: Type| {
        harness.master.local_view().metrics.operations.get(&(kind as i32)).copied().unwrap_or_default()
    };
    let offer = harness.offer(&peer);
    harness.hold();
    let operations = vec![
        reserve(reserved("cpus:1", &["web"])),
        // One operation exceeds the offer, and the other is invalid.
        reserve(reserved("cpus:100", &["web"])),
        create(resources("disk:1")),
    ];
    harness.accept_with(&peer, &[&offer], operations, Some(0.0));
    assert_eq!(
        metrics_of(&harness, Type::Reserve),
        OperationMetrics { total: 2, pending: 1, error: 1, ..Default::default() }
    );
    harness.commit();
    harness.take_resources(&mut agent);
    assert_eq!(
        metrics_of(&harness, Type::Reserve),
        OperationMetrics { total: 2, finished: 1, error: 1, ..Default::default() }
    );
    assert_eq!(
        metrics_of(&harness, Type::Create),
        OperationMetrics { total: 1, error: 1, ..Default::default() }
    );
    // An operation that fails to commit counts as dropped.
    let offer = harness.offer(&peer);
    harness.hold();
    let mut launched = task("t", "cpus:1");
    launched.agent_id = offer.agent_id.clone();
    harness.accept_with(
        &peer,
        &[&offer],
        vec![unreserve(reserved("cpus:1", &["web"])), launch(vec![launched])],
        None,
    );
    harness.lose(false);
    let dropped = OperationMetrics { total: 1, dropped: 1, ..Default::default() };
    assert_eq!(metrics_of(&harness, Type::Unreserve), dropped);
    // A call with a stale offer fails as a whole.
    harness.accept_with(&peer, &[&offer], vec![create(vec![volume(1, "web", "v")])], None);
    assert_eq!(
        metrics_of(&harness, Type::Create),
        OperationMetrics { total: 2, error: 2, ..Default::default() }
    );
    harness.elect();
    assert_eq!(metrics_of(&harness, Type::Reserve), OperationMetrics::default(), "reset by a leader change");
}
