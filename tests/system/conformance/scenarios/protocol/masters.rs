//! Scenarios 17, 18, 22: redirects from standbys to the leader, and request handling in the operator API.

use bytes::Bytes;
use tepui_proto::MediaType;
use tepui_proto::v1::master::call::Type;
use tepui_proto::v1::master::{self, Response};
use tepui_proto::wire;

use crate::conformance::Context;
use crate::conformance::wire::SCHEDULER_PATH;
use crate::conformance::wire::messages::{info, subscribe};

/// Paths that only the leading master serves.
const REDIRECTED: [&str; 13] = [
    "/api/v1/scheduler",
    "/api/v1",
    "/state",
    "/master/state?jsonp=x&a=%2F",
    "/slaves",
    "/frameworks?framework_id=x",
    "/tasks?limit=1",
    "/master/api/v1/operator",
    "/state-summary",
    "/roles",
    "/flags",
    "/teardown",
    "/state.json",
];

/// Paths that every master serves.
const LOCAL: [&str; 12] = [
    "/health",
    "/version",
    "/metrics/snapshot",
    "/metrics",
    "/master/health",
    "/master/version",
    "/files/debug",
    "/system/stats.json",
    "/logging/toggle",
    "/registrar(1)/registry",
    "/hierarchical-allocator(1)/offer_constraints_debug",
    "/help",
];

pub(crate) async fn followers(cx: &mut Context) -> anyhow::Result<()> {
    let leader = cx.leader().await?;
    let masters = cx.cluster.masters();
    for follower in masters.iter().filter(|master| **master != leader) {
        for path in REDIRECTED {
            // Some clients probe with an empty POST, so leadership is checked before the request is validated.
            for method in ["GET", "POST"] {
                let response = cx.http.send(method, follower, path, &[], Bytes::new()).await?.expect(307)?;
                let expected = format!("//{leader}{path}");
                anyhow::ensure!(
                    response.header("location") == Some(&expected),
                    "{:?}",
                    response.header("location")
                );
            }
        }
        let call = subscribe(info("astray"));
        let response = cx.http.post(follower, SCHEDULER_PATH, &[], &call).await?.expect(307)?;
        anyhow::ensure!(
            response.header("location") == Some(&format!("//{leader}{SCHEDULER_PATH}")),
            "SUBSCRIBE"
        );
        for path in LOCAL {
            cx.http.get(follower, path).await?.expect(200)?;
        }
    }
    // A standby without a leader responds with 503.
    let survivor = masters.iter().find(|master| **master != leader).cloned().unwrap_or_default();
    for (index, master) in masters.iter().enumerate() {
        if *master != survivor {
            cx.cluster.kill_master(index);
        }
    }
    cx.eventually("503 from a master without a leader", async || {
        let response = cx.http.get(&survivor, "/state").await.ok()?;
        (response.status == 503).then_some(())
    })
    .await?;
    for path in REDIRECTED {
        cx.http.send("POST", &survivor, path, &[], Bytes::new()).await?.expect_error(503)?;
    }
    cx.http.get(&survivor, "/redirect").await?.expect(503)?;
    for path in LOCAL {
        cx.http.get(&survivor, path).await?.expect(200)?;
    }
    Ok(())
}

pub(crate) async fn redirect_endpoint(cx: &mut Context) -> anyhow::Result<()> {
    let leader = cx.leader().await?;
    let expected = format!("//{leader}");
    for master in cx.cluster.masters() {
        for path in ["/redirect", "/master/redirect"] {
            let response = cx.http.get(&master, path).await?.expect(307)?;
            anyhow::ensure!(
                response.header("location") == Some(&expected),
                "{:?}",
                response.header("location")
            );
        }
        cx.http.get(&master, "/redirect/x").await?.expect(404)?;
    }
    Ok(())
}

/// A read call without parameters, and a check that the response has the corresponding field.
type ReadCase = (Type, fn(&Response) -> bool);

const READS: [ReadCase; 14] = [
    (Type::GetHealth, |response| {
        response.get_health.as_ref().is_some_and(master::response::GetHealth::healthy)
    }),
    (Type::GetFlags, |response| response.get_flags.as_ref().is_some_and(|flags| !flags.flags.is_empty())),
    (Type::GetVersion, |response| response.get_version.is_some()),
    (Type::GetMetrics, |response| response.get_metrics.as_ref().is_some_and(|all| !all.metrics.is_empty())),
    (Type::GetLoggingLevel, |response| response.get_logging_level.is_some()),
    (Type::GetState, |response| response.get_state.is_some()),
    (Type::GetAgents, |response| response.get_agents.as_ref().is_some_and(|agents| agents.agents.len() == 2)),
    (Type::GetFrameworks, |response| response.get_frameworks.is_some()),
    (Type::GetExecutors, |response| response.get_executors.is_some()),
    (Type::GetOperations, |response| response.get_operations.is_some()),
    (Type::GetTasks, |response| response.get_tasks.is_some()),
    (Type::GetRoles, |response| response.get_roles.is_some()),
    (Type::GetWeights, |response| response.get_weights.is_some()),
    (Type::GetMaster, |response| {
        response.get_master.as_ref().is_some_and(|master| master.master_info.is_some())
    }),
];

pub(crate) async fn operator_calls(cx: &mut Context) -> anyhow::Result<()> {
    let master = cx.leader().await?;
    let (media, path) = (cx.media, "/api/v1");
    for (kind, is_valid) in READS {
        // The response's content type and length are checked when it is decoded.
        let response = cx.http.query(&master, kind).await?;
        let name = kind.as_str_name();
        anyhow::ensure!(is_valid(&response), "{name}: {response:?}");
        anyhow::ensure!(
            response.r#type().as_str_name() == name,
            "{name} got a response of type {:?}",
            response.r#type()
        );
    }
    // A client may request the other encoding.
    let call = master::Call { r#type: Some(Type::GetHealth as i32), ..Default::default() };
    let other = if media == MediaType::Json { MediaType::Protobuf } else { MediaType::Json };
    let headers = [("content-type", media.as_str()), ("accept", other.as_str())];
    let body = wire::encode(media, &call);
    let response = cx.http.send("POST", &master, path, &headers, body.clone()).await?.expect(200)?;
    response.message::<Response>(other)?;
    let headers = [("content-type", media.as_str()), ("accept", "text/html")];
    cx.http.send("POST", &master, path, &headers, body.clone()).await?.expect_error(406)?;
    cx.http
        .send("POST", &master, path, &[("content-type", "text/plain")], body.clone())
        .await?
        .expect_error(415)?;
    cx.http.send("POST", &master, path, &[], body).await?.expect_error(400)?;
    let response = cx.http.get(&master, path).await?.expect(405)?;
    anyhow::ensure!(response.header("allow") == Some("POST"), "Allow: {:?}", response.header("allow"));
    let typeless = master::Call::default();
    cx.http.post(&master, path, &[], &typeless).await?.expect_error(400)?;
    for kind in [
        Type::GetMetrics,
        Type::Teardown,
        Type::MarkAgentGone,
        Type::ReadFile,
        Type::ListFiles,
        Type::UpdateQuota,
        Type::UpdateWeights,
        Type::SetLoggingLevel,
        Type::ReserveResources,
        Type::GrowVolume,
        Type::DrainAgent,
        Type::ReactivateAgent,
        Type::UpdateMaintenanceSchedule,
    ] {
        let without_payload = master::Call { r#type: Some(kind as i32), ..Default::default() };
        cx.http.post(&master, path, &[], &without_payload).await?.expect_error(400)?;
    }
    let unknown = master::Call { r#type: Some(Type::Unknown as i32), ..Default::default() };
    cx.http.post(&master, path, &[], &unknown).await?.expect_error(501)?;
    check_logging_level(cx, &master).await?;
    if media == MediaType::Json {
        let headers = [("content-type", media.as_str())];
        for body in [r#"{"type":"MADE_UP"}"#, r#"{"type":10}"#, "{", "null", "7"] {
            let response = cx.http.send("POST", &master, path, &headers, body).await?;
            let status = if response.status == 501 { 501 } else { 400 };
            response.expect_error(status)?;
        }
    }
    Ok(())
}

/// Checks that a raised logging level reverts after its duration.
async fn check_logging_level(cx: &Context, master: &str) -> anyhow::Result<()> {
    let level = async || {
        let response = cx.http.query(master, Type::GetLoggingLevel).await?;
        anyhow::Ok(response.get_logging_level.unwrap_or_default().level())
    };
    anyhow::ensure!(level().await? == 0, "the initial logging level is not 0");
    let duration = Some(tepui_proto::v1::DurationInfo { nanoseconds: Some(500_000_000) });
    let set = master::call::SetLoggingLevel { level: Some(1), duration };
    let call = master::Call {
        r#type: Some(Type::SetLoggingLevel as i32),
        set_logging_level: Some(set),
        ..Default::default()
    };
    cx.http.post(master, "/api/v1", &[], &call).await?.expect(202)?.expect_empty()?;
    cx.eventually("the original logging level", async || (level().await.ok()? == 0).then_some(())).await
}
