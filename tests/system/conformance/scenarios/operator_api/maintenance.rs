//! Scenario 104: maintenance schedules, inverse offers, and taking machines down and up.

use serde_json::{Value, json};
use tepui_proto::v1;
use tepui_proto::v1::TaskState;
use tepui_proto::v1::allocator::{InverseOfferStatus, inverse_offer_status::Status};
use tepui_proto::v1::maintenance::{ClusterStatus, Schedule, Window};
use tepui_proto::v1::master::Call;
use tepui_proto::v1::master::call::{StartMaintenance, StopMaintenance, Type, UpdateMaintenanceSchedule};
use tepui_proto::v1::scheduler::call;
use tepui_proto::v1::task_status::Reason;

use crate::conformance::Context;
use crate::conformance::context::QUIET_PERIOD;
use crate::conformance::scenarios::agents::partitions::wait_for_agents;
use crate::conformance::wire::Framework;
use crate::conformance::wire::messages::{OptionalId, bare_call, durable, filters, sleeper};

const START_NANOS: i64 = 1_900_000_000_000_000_000;

fn machine(hostname: &str) -> v1::MachineId {
    v1::MachineId { hostname: Some(hostname.to_owned()), ip: None }
}

pub(crate) fn window(machines: &[&str]) -> Window {
    Window {
        machine_ids: machines.iter().map(|name| machine(name)).collect(),
        unavailability: Some(unavailability()),
    }
}

fn unavailability() -> v1::Unavailability {
    v1::Unavailability {
        start: Some(v1::TimeInfo { nanoseconds: Some(START_NANOS) }),
        duration: Some(v1::DurationInfo { nanoseconds: Some(3_600_000_000_000) }),
    }
}

pub(crate) fn schedule_call(windows: Vec<Window>) -> Call {
    let update = UpdateMaintenanceSchedule { schedule: Some(Schedule { windows }) };
    Call {
        r#type: Some(Type::UpdateMaintenanceSchedule as i32),
        update_maintenance_schedule: Some(update),
        ..Default::default()
    }
}

fn start_call(machines: &[&str]) -> Call {
    let machines = machines.iter().map(|name| machine(name)).collect();
    Call {
        r#type: Some(Type::StartMaintenance as i32),
        start_maintenance: Some(StartMaintenance { machines }),
        ..Default::default()
    }
}

pub(crate) fn stop_call(machines: Vec<v1::MachineId>) -> Call {
    Call {
        r#type: Some(Type::StopMaintenance as i32),
        stop_maintenance: Some(StopMaintenance { machines }),
        ..Default::default()
    }
}

async fn status(cx: &Context) -> anyhow::Result<ClusterStatus> {
    let response = cx.query(Type::GetMaintenanceStatus).await?.get_maintenance_status;
    response.and_then(|response| response.status).ok_or_else(|| anyhow::anyhow!("no get_maintenance_status"))
}

async fn inverse_statuses(cx: &Context) -> anyhow::Result<Vec<InverseOfferStatus>> {
    Ok(status(cx).await?.draining_machines.into_iter().flat_map(|machine| machine.statuses).collect())
}

/// Waits until the maintenance status lists exactly one inverse offer response, with this status.
async fn wait_for_response(cx: &Context, expected: Status) -> anyhow::Result<InverseOfferStatus> {
    cx.eventually(&format!("{} of an inverse offer", expected.as_str_name()), async || {
        let statuses = inverse_statuses(cx).await.ok()?;
        (statuses.len() == 1 && statuses[0].status() == expected).then(|| statuses[0].clone())
    })
    .await
}

pub(crate) async fn schedule(cx: &Context) -> anyhow::Result<Schedule> {
    let response = cx.query(Type::GetMaintenanceSchedule).await?.get_maintenance_schedule;
    response
        .and_then(|response| response.schedule)
        .ok_or_else(|| anyhow::anyhow!("no get_maintenance_schedule"))
}

pub(crate) async fn hostname(cx: &Context, agent: &str) -> anyhow::Result<String> {
    let agents = cx.agents().await?;
    let infos = agents.into_iter().filter_map(|agent| agent.agent_info);
    let info = infos.into_iter().find(|info| info.id.as_str() == agent);
    Ok(info.ok_or_else(|| anyhow::anyhow!("no agent {agent}"))?.hostname().to_owned())
}

/// Waits for the inverse offer that follows the first `seen` ones.
async fn next_inverse_offer(framework: &mut Framework, seen: usize) -> anyhow::Result<v1::InverseOffer> {
    framework
        .wait("an inverse offer", |this| {
            let events = this.events.iter().filter_map(|event| event.inverse_offers.as_ref());
            events.flat_map(|offers| &offers.inverse_offers).nth(seen).cloned()
        })
        .await
}

async fn respond(
    framework: &Framework,
    offer: &v1::InverseOffer,
    accept: bool,
    seconds: f64,
) -> anyhow::Result<()> {
    let inverse_offer_ids = offer.id.clone().into_iter().collect();
    let filters = Some(filters(seconds));
    let call = if accept {
        let accept = call::AcceptInverseOffers { inverse_offer_ids, filters };
        v1::scheduler::Call {
            accept_inverse_offers: Some(accept),
            ..bare_call(call::Type::AcceptInverseOffers)
        }
    } else {
        let decline = call::DeclineInverseOffers { inverse_offer_ids, filters };
        v1::scheduler::Call {
            decline_inverse_offers: Some(decline),
            ..bare_call(call::Type::DeclineInverseOffers)
        }
    };
    framework.call(call).await
}

pub(crate) async fn maintenance(cx: &mut Context) -> anyhow::Result<()> {
    Box::pin(check_invalid_schedules(cx)).await?;
    let mut framework = cx.subscribe(durable("leaves")).await?;
    let agent = framework.run(vec![sleeper("t")]).await?;
    let host = hostname(cx, &agent).await?;
    check_inverse_offers(cx, &mut framework, &agent, &host).await?;
    check_down_and_up(cx, &mut framework, &agent, &host).await
}

async fn check_invalid_schedules(cx: &Context) -> anyhow::Result<()> {
    let mut negative = window(&["m"]);
    negative.unavailability = Some(v1::Unavailability {
        duration: Some(v1::DurationInfo { nanoseconds: Some(-1) }),
        ..unavailability()
    });
    let nameless = Window { machine_ids: vec![v1::MachineId::default()], ..window(&[]) };
    let bad = [
        (vec![window(&["m", "M"])], "twice"),
        (vec![window(&["m"]), window(&["m"])], "twice"),
        (vec![window(&[])], "empty"),
        (vec![nameless], "hostname"),
        (vec![negative], "duration"),
    ];
    for (windows, word) in bad {
        cx.operator_call(&schedule_call(windows)).await?.expect_error(400)?.containing(word)?;
    }
    for call in [start_call(&[]), start_call(&["m"]), stop_call(Vec::new()), stop_call(vec![machine("m")])] {
        cx.operator_call(&call).await?.expect_error(400)?;
    }
    anyhow::ensure!(schedule(cx).await?.windows.is_empty(), "an invalid schedule was accepted");
    Ok(())
}

/// Schedules the machine for maintenance and checks the offers and inverse offers that its framework receives.
async fn check_inverse_offers(
    cx: &Context,
    framework: &mut Framework,
    agent: &str,
    host: &str,
) -> anyhow::Result<()> {
    framework.call(bare_call(call::Type::Revive)).await?;
    let before = framework.offer_of(agent).await?;
    anyhow::ensure!(before.unavailability.is_none(), "{before:?}");
    cx.operator_call(&schedule_call(vec![window(&[host])])).await?.expect(200)?.expect_empty()?;
    framework
        .wait("a rescinded offer", |this| {
            this.rescinded().contains(&before.id.as_str().to_owned()).then_some(())
        })
        .await?;
    let offer = framework.offer_of(agent).await?;
    anyhow::ensure!(offer.unavailability == Some(unavailability()), "{offer:?}");
    let first = next_inverse_offer(framework, 0).await?;
    anyhow::ensure!(
        first.agent_id.as_str() == agent && first.framework_id.as_str() == framework.id,
        "{first:?}"
    );
    anyhow::ensure!(
        first.unavailability == Some(unavailability()) && first.resources.is_empty(),
        "{first:?}"
    );
    let reported = cx.framework(&framework.id).await?.map(|entry| entry.inverse_offers.len());
    anyhow::ensure!(reported == Some(1), "{reported:?} inverse offers are shown");
    anyhow::ensure!(
        inverse_statuses(cx).await?.is_empty(),
        "a status is listed before the framework responded"
    );
    respond(framework, &first, false, 0.1).await?;
    let entry = wait_for_response(cx, Status::Decline).await?;
    anyhow::ensure!(entry.framework_id.as_str() == framework.id && entry.timestamp.is_some(), "{entry:?}");
    // The decline filter was short, so a second inverse offer arrives, which the framework accepts.
    let second = next_inverse_offer(framework, 1).await?;
    respond(framework, &second, true, 3_600.0).await?;
    wait_for_response(cx, Status::Accept).await?;
    framework.read_for(QUIET_PERIOD).await?;
    let count = framework.events.iter().filter_map(|event| event.inverse_offers.as_ref()).count();
    anyhow::ensure!(count == 2, "{count} inverse offers despite the filter");
    anyhow::ensure!(
        framework.states_of("t").last() == Some(&TaskState::TaskRunning),
        "the task is no longer running"
    );
    let machines = status(cx).await?;
    anyhow::ensure!(
        machines.draining_machines.len() == 1 && machines.down_machines.is_empty(),
        "{machines:?}"
    );
    Ok(())
}

async fn check_down_and_up(
    cx: &mut Context,
    framework: &mut Framework,
    agent: &str,
    host: &str,
) -> anyhow::Result<()> {
    let index = cx.agent_index(agent).await?;
    let leader = cx.leader().await?;
    let list = json!([{ "hostname": host }]).to_string();
    cx.http.send("GET", &leader, "/machine/down", &[], "").await?.expect(405)?;
    cx.http.send("POST", &leader, "/machine/down", &[], "{}").await?.expect_error(400)?;
    cx.http.send("POST", &leader, "/machine/down", &[], list.clone()).await?.expect(200)?.expect_empty()?;
    let lost = framework.wait_for_state("t", TaskState::TaskLost).await?;
    anyhow::ensure!(lost.reason() == Reason::AgentRemoved && lost.uuid.is_none(), "{lost:?}");
    framework.wait_for_failure(agent).await?;
    cx.eventually("the agent to exit", async || cx.agent_has_exited(index).then_some(())).await?;
    let status: Value = cx.http.get_json(&leader, "/maintenance/status").await?;
    anyhow::ensure!(status["down_machines"][0]["hostname"] == host, "{status}");
    // While the machine is down, it must stay in the schedule and its agent is rejected.
    cx.operator_call(&start_call(&[host])).await?.expect_error(400)?;
    cx.operator_call(&schedule_call(Vec::new())).await?.expect_error(400)?.containing(host)?;
    cx.cluster.kill_agent(index);
    cx.cluster.start_agent(index)?;
    cx.eventually("the agent to exit", async || cx.agent_has_exited(index).then_some(())).await?;
    wait_for_agents(cx, 1).await?;
    cx.http.send("POST", &leader, "/machine/up", &[], list).await?.expect(200)?.expect_empty()?;
    cx.cluster.kill_agent(index);
    cx.cluster.start_agent(index)?;
    wait_for_agents(cx, 2).await?;
    anyhow::ensure!(cx.agent_index(agent).await? == index, "the agent re-registered with a different ID");
    let schedule: Value = cx.http.get_json(&leader, "/maintenance/schedule").await?;
    anyhow::ensure!(schedule.get("windows").is_none(), "a machine that is up is still scheduled: {schedule}");
    // The `/maintenance/schedule` endpoint round-trips a schedule.
    let start = json!({ "start": { "nanoseconds": START_NANOS } });
    let plan = json!({ "windows": [{ "machine_ids": [{ "hostname": "m", "ip": "10.9.8.7" }], "unavailability": start }] });
    cx.http
        .send("POST", &leader, "/maintenance/schedule", &[], plan.to_string())
        .await?
        .expect(200)?
        .expect_empty()?;
    let reported: Value = cx.http.get_json(&leader, "/maintenance/schedule").await?;
    anyhow::ensure!(reported == plan, "{reported}");
    cx.operator_call(&schedule_call(Vec::new())).await?.expect(200)?.expect_empty()?;
    Ok(())
}
