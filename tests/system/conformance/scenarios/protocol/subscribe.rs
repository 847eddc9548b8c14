//! Scenarios 6, 11–14: the first events of a subscription, and its rejection with an ERROR event.

use tepui_proto::v1;
use tepui_proto::v1::framework_info::capability::Type::MultiRole;
use tepui_proto::v1::scheduler::{Event, event};

use crate::conformance::Context;
use crate::conformance::context::HEARTBEAT_INTERVAL;
use crate::conformance::wire::messages::{
    OptionalId, framework_id, in_roles, info, subscribe, with_capabilities,
};
use crate::conformance::wire::{SCHEDULER_PATH, next_with_timeout};

pub(crate) async fn first_events(cx: &mut Context) -> anyhow::Result<()> {
    let master = cx.leader().await?;
    let mut stream = cx.http.open(&master, SCHEDULER_PATH, &[], &subscribe(info("first"))).await?;
    let stream_id = stream.header("mesos-stream-id").unwrap_or_default();
    anyhow::ensure!(uuid::Uuid::parse_str(&stream_id).is_ok(), "stream id {stream_id:?}");
    let mut kinds = Vec::new();
    let mut subscribed = event::Subscribed::default();
    while kinds.iter().filter(|kind| **kind == event::Type::Heartbeat).count() < 3 {
        let event: Event = next_with_timeout(&mut stream)
            .await?
            .ok_or_else(|| anyhow::anyhow!("the stream ended after {kinds:?}"))?;
        kinds.push(event.r#type());
        subscribed = event.subscribed.unwrap_or(subscribed);
    }
    anyhow::ensure!(kinds.starts_with(&[event::Type::Subscribed, event::Type::Heartbeat]), "{kinds:?}");
    let id = subscribed.framework_id.as_str();
    let (uuid, number) = id.rsplit_once('-').unwrap_or_default();
    let well_formed =
        uuid::Uuid::parse_str(uuid).is_ok() && number.len() == 4 && number.parse::<u32>().is_ok();
    anyhow::ensure!(well_formed, "framework id {id:?}");
    let interval = subscribed.heartbeat_interval_seconds();
    anyhow::ensure!(interval == HEARTBEAT_INTERVAL.as_secs_f64(), "heartbeat interval {interval}");
    let leader = subscribed.master_info.unwrap_or_default();
    anyhow::ensure!(leader.id.as_deref() == Some(uuid), "master id {:?}", leader.id);
    let address = leader.address.clone().unwrap_or_default();
    let (host, port) = master.rsplit_once(':').unwrap_or_default();
    anyhow::ensure!(address.ip.as_deref() == Some(host), "{leader:?}");
    anyhow::ensure!(address.port.map(|port| port.to_string()).as_deref() == Some(port), "{leader:?}");
    anyhow::ensure!(leader.port.is_some_and(|reported| reported.to_string() == port), "{leader:?}");
    anyhow::ensure!(leader.pid.as_deref() == Some(&format!("master@{master}")), "{leader:?}");
    // Clients parse the version as numbers.
    let version = leader.version.unwrap_or_default();
    let numeric =
        version.split('.').count() == 3 && version.split('.').all(|part| part.parse::<u32>().is_ok());
    anyhow::ensure!(numeric, "version {version:?}");
    Ok(())
}

pub(crate) async fn invalid_roles(cx: &mut Context) -> anyhow::Result<()> {
    for role in
        ["/x", "x/", "a//b", "..", "a/..", ".", "a/./b", "-x", "a/-b", "a b", "a\tb", "*/a", "a/*", ""]
    {
        let single = v1::FrameworkInfo { role: Some(role.to_owned()), ..info("roles") };
        cx.subscribe_error(&subscribe(single))
            .await
            .map_err(|error| error.context(format!("role {role:?}")))?;
        let several = in_roles(info("roles"), &["good", role]);
        cx.subscribe_error(&subscribe(several))
            .await
            .map_err(|error| error.context(format!("roles {role:?}")))?;
    }
    let frameworks = cx.frameworks().await?;
    anyhow::ensure!(frameworks.is_empty(), "a framework appeared: {frameworks:?}");
    for role in ["*", "a/b/c", "x-y", "x.y", "..."] {
        cx.subscribe(v1::FrameworkInfo { role: Some(role.to_owned()), ..info("roles") })
            .await
            .map_err(|error| error.context(format!("role {role:?}")))?;
    }
    Ok(())
}

pub(crate) async fn contradicting_roles(cx: &mut Context) -> anyhow::Result<()> {
    let role = |info| v1::FrameworkInfo { role: Some("one".to_owned()), ..info };
    let roles = |info| v1::FrameworkInfo { roles: vec!["two".to_owned()], ..info };
    let cases = [
        ("role with MULTI_ROLE", role(with_capabilities(info("x"), &[MultiRole]))),
        ("both role and roles", role(in_roles(info("x"), &["two"]))),
        ("roles without MULTI_ROLE", roles(info("x"))),
        ("a duplicate role", in_roles(info("x"), &["two", "three", "two"])),
    ];
    for (what, info) in cases {
        cx.subscribe_error(&subscribe(info)).await.map_err(|error| error.context(what))?;
    }
    // Suppressed roles must be a subset of the subscribed roles.
    let mut call = subscribe(in_roles(info("x"), &["two"]));
    call.subscribe.get_or_insert_default().suppressed_roles = vec!["three".to_owned()];
    cx.subscribe_error(&call)
        .await
        .map_err(|error| error.context("a suppressed role that is not subscribed"))?;
    let frameworks = cx.frameworks().await?;
    anyhow::ensure!(frameworks.is_empty(), "a framework appeared: {frameworks:?}");
    Ok(())
}

pub(crate) async fn invalid_failover_timeout(cx: &mut Context) -> anyhow::Result<()> {
    let mut bad = vec![1e300, 1e12, f64::INFINITY];
    if cx.media == tepui_proto::MediaType::Protobuf {
        bad.push(f64::NAN);
    }
    for seconds in bad {
        let info = v1::FrameworkInfo { failover_timeout: Some(seconds), ..info("patient") };
        cx.subscribe_error(&subscribe(info))
            .await
            .map_err(|error| error.context(format!("{seconds} seconds")))?;
    }
    let frameworks = cx.frameworks().await?;
    anyhow::ensure!(frameworks.is_empty(), "a framework appeared: {frameworks:?}");
    Ok(())
}

pub(crate) async fn empty_id(cx: &mut Context) -> anyhow::Result<()> {
    let call = subscribe(v1::FrameworkInfo { id: Some(framework_id("")), ..info("new") });
    let first = cx.subscribe_call(&call).await?;
    let second = cx.subscribe_call(&call).await?;
    anyhow::ensure!(!first.id.is_empty() && first.id != second.id, "ids {:?} and {:?}", first.id, second.id);
    anyhow::ensure!(cx.frameworks().await?.len() == 2, "two frameworks were expected");
    Ok(())
}
