//! Tests of the diagnostic endpoints: field names, response shapes and errors.

use std::sync::Arc;

use hyper::StatusCode;
use tepui_scheduler_core::registry::AgentRecord;

use super::fixture::{Fixture, json, text};
use super::legacy::registry;

#[tokio::test]
async fn host_statistics_use_the_legacy_names() {
    for master in [Fixture::leader(), Fixture::standby(Some("b:1"))] {
        let host = json(master.get("/system/stats.json").await).await;
        for name in ["cpus_total", "avg_load_1min", "avg_load_5min", "avg_load_15min", "mem_total_bytes"] {
            assert!(host[name].is_number(), "{name}: {host}");
        }
        assert!(host["mem_free_bytes"].as_f64() <= host["mem_total_bytes"].as_f64());
        assert_eq!(host.as_object().unwrap().len(), 6);
    }
    let master = Fixture::leader();
    let wrapped = text(master.get("/system/stats.json?jsonp=show").await).await;
    assert!(wrapped.starts_with("show("), "{wrapped}");
}

#[tokio::test]
async fn the_log_is_toggled_as_in_mesos() {
    let master = Fixture::standby(None);
    let level = async || text(master.get("/logging/toggle").await).await;
    assert_eq!(level().await, "0\n");
    assert_eq!(master.get("/logging/toggle?level=2&duration=10mins").await.status(), StatusCode::OK);
    assert_eq!(level().await, "2\n");
    for (query, word) in [
        ("level=1", "duration"),
        ("duration=1secs", "level"),
        ("level=-1&duration=1secs", "level"),
        ("level=high&duration=1secs", "level"),
        ("level=1&duration=soon", "duration"),
    ] {
        let rejected = master.get(&format!("/logging/toggle?{query}")).await;
        assert_eq!(rejected.status(), StatusCode::BAD_REQUEST, "{query}");
        assert!(text(rejected).await.contains(word), "{query}");
    }
    assert_eq!(level().await, "2\n", "an invalid request changes nothing");
}

#[tokio::test]
async fn the_registry_has_the_shape_of_mesos() {
    let master = Fixture::leader();
    let mut registry = registry();
    registry.wall_ms = 1_000_000;
    registry.weights.insert("eng".into(), 2.0);
    registry.gone_agents.insert("gone".into(), 0);
    let lost = AgentRecord { unreachable_ms: Some(1), unreachable_wall_ms: 2, ..Default::default() };
    registry.agents.insert("lost".into(), Arc::new(lost));
    master.publish(registry);
    for path in ["/registrar(1)/registry", "/registrar%281%29/registry"] {
        let response = json(master.get(path).await).await;
        let slave = &response["slaves"]["slaves"][0]["info"];
        assert!(slave["hostname"].is_string() && slave["id"]["value"].is_string(), "{response}");
        for list in ["quotas", "quota_configs", "weights", "schedules"] {
            assert!(response[list].is_array(), "{list}");
        }
        assert_eq!(response["slaves"]["slaves"].as_array().unwrap().len(), 1, "{response}");
        assert_eq!(response["weights"][0]["info"]["weight"], 2.0);
        assert!(response["machines"]["machines"].is_array());
        for list in ["unreachable", "gone"] {
            let agents = response[list]["slaves"].as_array().unwrap();
            assert_eq!(agents.len(), 1, "{list}: {response}");
            for agent in agents {
                assert!(
                    agent["id"]["value"].is_string() && agent["timestamp"]["nanoseconds"].is_i64(),
                    "{agent}"
                );
            }
        }
    }
}

#[tokio::test]
async fn offer_constraints_are_reported_for_each_framework_and_role() {
    let master = Fixture::leader();
    let registry = registry();
    master.publish(registry.clone());
    for path in
        ["/hierarchical-allocator(1)/offer_constraints_debug", "/allocator%281%29/offer_constraints_debug"]
    {
        let response = json(master.get(path).await).await;
        let frameworks = response["frameworks"].as_object().unwrap();
        assert_eq!(frameworks.len(), registry.frameworks.len());
        for (id, record) in &registry.frameworks {
            let framework = &frameworks[id.as_str()];
            assert!(framework["suppressed_roles"].is_array());
            for role in record.roles() {
                assert!(framework["excluded_by_attribute_constraints"][&role].is_array(), "{response}");
            }
        }
    }
}

#[tokio::test]
async fn help_is_served_without_a_leader() {
    let master = Fixture::standby(None);
    let all = text(master.get("/help").await).await;
    for path in ["/master/state", "/files/read", "/logging/toggle", "/registrar(1)/registry"] {
        assert!(all.contains(&format!("{path}\n")), "{all}");
    }
    let page = text(master.get("/help/master/state").await).await;
    assert_eq!(page.lines().count(), 2, "{page}");
    assert_eq!(master.get("/help/nothing").await.status(), StatusCode::NOT_FOUND);
}
