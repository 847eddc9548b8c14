//! Tests of the views and metrics of the queue and of usage: paging and rights.

use std::sync::Arc;

use serde_json::{Value, json};
use tepui_proto::resources::Resources;
use tepui_scheduler_core::LocalView;
use tepui_scheduler_core::master::{DemandKey, DemandState, QueueEntry, QueueView, WaitReason};
use tepui_scheduler_core::registry::{SHARING_LEVEL, SecurityMode, UsageRecord};

use super::fixture::{Fixture, text};
use super::secure_fixture::{bearer, registry, start};

fn demand(owner: &str, name: &str, state: DemandState) -> QueueEntry {
    QueueEntry {
        key: DemandKey { framework: format!("tepui-driver-{owner}-job").as_str().into(), name: name.into() },
        role: format!("{owner}-role").into(),
        resources: Arc::new(Resources::parse("cpus:2;ports:[80-80]").unwrap()),
        count: 3,
        gang: false,
        priority: 0,
        time_limit_ms: None,
        since_wall_ms: 1_000,
        within_guarantee: false,
        state,
    }
}

/// Starts a leader on which `bob` claims twelve agents, and this many demands of `ana` are behind that claim.
fn start_with_queue(waiting: usize) -> Fixture {
    let agents = (0..12).map(|number| format!("a{number}").as_str().into()).collect();
    let claim = demand("bob", "bob-workers", DemandState::Claiming { agents, start_by_wall_ms: Some(9_000) });
    let behind = DemandState::Waiting(WaitReason::Behind(claim.key.clone()));

    let mut entries = vec![claim];
    entries.extend((0..waiting).map(|number| demand("ana", &format!("d{number}"), behind.clone())));
    let queue = Arc::new(QueueView { entries, preemptions: 7 });

    let master = start(SecurityMode::Strict, false);
    master.applied_state.publish_local(Some(LocalView { serving: true, queue, ..LocalView::default() }));
    master
}

async fn get(master: &Fixture, user: &str, path: &str) -> String {
    let response = master.get_as(&bearer(user), path).await;
    let status = response.status();
    let body = text(response).await;
    assert_eq!(status, 200, "{path}: {body}");
    body
}

async fn view(master: &Fixture, user: &str, path: &str) -> Value {
    get(master, user, &format!("/tepui/v1/view/{path}")).await.parse().unwrap()
}

#[tokio::test]
async fn the_queue_names_only_work_that_the_viewer_may_see() {
    let master = start_with_queue(1);
    let all = view(&master, "reader", "queue").await;
    let claim = &all["items"][0];
    assert_eq!(
        json!([claim["name"], claim["state"], claim["start_by_ms"], claim["agents_omitted"], claim["ports"]]),
        json!(["bob-job", "claiming", 9_000, 2, "[80-80]"])
    );
    assert_eq!(all["items"][1]["behind"]["name"], "bob-job");
    assert_eq!(all["items"][1]["why"], "It is behind stream bob-job, whose claim on agents comes first.");

    let own = view(&master, "ana", "queue").await;
    let row = &own["items"][0];
    assert_eq!(
        json!([
            own["total"],
            row["position"],
            row["reason"],
            row["behind"],
            row["until_ms"],
            row["start_by_ms"]
        ]),
        json!([1, 2, "behind", null, 9_000, null])
    );
    assert!(!own.to_string().contains("bob"), "{own}");
    assert_eq!(view(&master, "ana", "queue?q=bob").await["total"], 0);
}

#[tokio::test]
async fn a_long_queue_is_filtered_sorted_and_paged() {
    let master = start_with_queue(9_999);
    for (query, positions, total) in [
        ("limit=2", json!([1, 2]), 10_000),
        ("offset=9999", json!([10_000]), 10_000),
        ("sort=role&order=desc&limit=2", json!([1, 2]), 10_000),
        ("role=ana-role&order=desc&limit=1", json!([10_000]), 9_999),
        ("state=claiming&kind=stream&sort=cpus", json!([1]), 1),
        ("q=D9998", json!([10_000]), 1),
    ] {
        let page = view(&master, "reader", &format!("queue?{query}")).await;
        let found: Value =
            page["items"].as_array().unwrap().iter().map(|row| row["position"].clone()).collect();
        assert_eq!((found, &page["total"]), (positions, &json!(total)), "{query}");
    }

    for query in ["limit=1001", "sort=color"] {
        let response = master.get_as(&bearer("reader"), &format!("/tepui/v1/view/queue?{query}")).await;
        assert_eq!(response.status(), 400, "{query}");
    }
    for view in ["queue?state=stuck", "queue?kind=task", "tasks?state=stuck"] {
        let response = master.get_as(&bearer("reader"), &format!("/tepui/v1/view/{view}")).await;
        assert_eq!(response.status(), 400, "{view}");
        assert_eq!(response.headers()["tepui-error-class"], "UNKNOWN_VALUE", "{view}");
    }
}

#[tokio::test]
async fn a_master_without_the_queue_does_not_report_an_empty_one() {
    let master = start_with_queue(1);
    let metrics = get(&master, "ana", "/metrics").await;
    for sample in [
        "queue_demands{state=\"waiting\"} 1",
        "queue_demands{state=\"claiming\"} 1",
        "queue_tasks 6",
        "queue_claimed_agents 12",
        "preemptions_total 7",
    ] {
        assert!(metrics.contains(&format!("\ntepui_master_{sample}\n")), "{sample}");
    }

    master.applied_state.publish_local(None);
    assert!(!get(&master, "ana", "/metrics").await.contains("\ntepui_master_queue_"));
    assert_eq!(master.get_as(&bearer("ana"), "/tepui/v1/view/queue").await.status(), 503);
}

#[tokio::test]
async fn usage_is_shown_for_the_roles_that_the_viewer_may_see() {
    let master = start(SecurityMode::Strict, false);
    assert_eq!(view(&master, "reader", "role-usage").await["counted"], false);

    let mut registry = registry(SecurityMode::Strict);
    registry.feature_level = SHARING_LEVEL;
    for (role, hours) in [("ana-role", 1.0), ("bob-role", 2.0)] {
        let seconds = hours * 3600.0;
        let record = UsageRecord {
            role: role.to_owned(),
            cpu_seconds: seconds,
            mem_mib_seconds: 512.0 * seconds,
            gpu_seconds: 4.0 * seconds,
            ..Default::default()
        };
        registry.usage.insert(role.into(), Arc::new(record));
    }
    master.publish(registry);

    let all = view(&master, "reader", "role-usage?sort=cpu_hours&order=desc").await;
    assert_eq!(json!([all["total"], all["items"][0]["role"], all["counted"]]), json!([2, "bob-role", true]));
    assert_eq!(
        view(&master, "ana", "role-usage").await["items"],
        json!([{"role": "ana-role", "cpu_hours": 1.0, "mem_gib_hours": 0.5, "gpu_hours": 4.0, "since_ms": 0}])
    );

    let metrics = get(&master, "ana", "/metrics").await;
    assert!(metrics.contains("\ntepui_role_cpu_seconds_total{role=\"ana-role\"} 3600\n"), "{metrics}");
    assert!(!metrics.contains("bob-"), "{metrics}");
}
