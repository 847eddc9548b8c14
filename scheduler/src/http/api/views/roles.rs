//! Views of roles and frameworks.

use std::collections::{BTreeMap, HashMap};

use serde_json::{Value, json};
use tepui_proto::tepui::operator::response::ExplainOffers;
use tepui_scheduler_core::authorization::{Action, Object};
use tepui_scheduler_core::registry::FrameworkRecord;
use tepui_scheduler_core::{OperatorCall, Reply};
use tepui_std_ext::text::format_count;

use super::agents::{MAX_HOLDINGS, collect_offers, collect_reservations, list_capacity};
use super::scope::{
    Amounts, Scope, get_framework_name, get_webui_url, require_one, select_best, to_display_text,
};
use super::{ViewRequest, ViewResult, drivers, get_text, merge};
use crate::view::roles;

pub(super) fn list(scope: &Scope) -> ViewResult {
    scope.query.list(collect_roles(scope))
}

fn collect_roles(scope: &Scope) -> Vec<Value> {
    let registry = &scope.registry;
    let agents = registry.agents.values().filter(|agent| agent.unreachable_ms.is_none());
    let capacity = Amounts::from_messages(agents.flat_map(|agent| list_capacity(agent)));
    let to_amounts = |millis: Option<&BTreeMap<String, u64>>| -> Value {
        millis.into_iter().flatten().map(|(name, millis)| (name, *millis as f64 / 1000.0)).collect()
    };

    let all = roles::roles(registry, scope.local.as_deref());
    let rows = all.iter().filter(|(name, _)| scope.sees_role(name)).map(|(name, role)| {
        let allocated = Amounts::from_messages(role.allocated.iter().filter(|item| item.revocable.is_none()));
        let shares = allocated.0.iter().filter_map(|(name, amount)| Some(amount / capacity.0.get(name)?));
        let sees_quota = scope.allows(Action::GetQuotas, &Object::role(name));
        let quota = if sees_quota { registry.quotas.get(name.as_str()) } else { None };
        json!({
            "name": name,
            "weight": role.weight,
            "share": shares.fold(0.0, f64::max).min(1.0),
            "frameworks": role.frameworks.iter().filter_map(|id| scope.get_framework(id)).count(),
            "allocated": allocated.to_json(),
            "offered": Amounts::from_messages(&role.offered).to_json(),
            "reserved": Amounts::from_messages(&role.reserved).to_json(),
            "consumed": Amounts::from_messages(role.consumed()).to_json(),
            "guarantees": to_amounts(quota.map(|quota| &quota.guarantees)),
            "limits": to_amounts(quota.map(|quota| &quota.limits)),
        })
    });
    rows.collect()
}

pub(super) fn describe(scope: &Scope) -> ViewResult {
    let text = scope.query.require_id()?;
    let rows = collect_roles(scope);
    let matches = select_best(text, rows.iter().map(|row| (get_text(row, "name"), "", row)));
    let row = require_one("role", text, matches, |row| get_text(row, "name").to_owned())?;
    let name = get_text(row, "name");

    let is_in_subtree =
        |role: &str| role.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    let reservations = scope.registry.agents.values().flat_map(|agent| collect_reservations(scope, agent));
    let reservations = reservations.filter(|row| is_in_subtree(get_text(row, "role")));
    let fields = json!({
        "reservations": reservations.take(MAX_HOLDINGS).collect::<Value>(),
        "offers": collect_offers(scope, &|_, _, role| is_in_subtree(role)),
    });
    Ok(scope.to_detail(merge(row.clone(), fields), ("role", name, None), &[]))
}

pub(super) fn list_frameworks(scope: &Scope) -> ViewResult {
    let allocations = sum_by_framework(scope);
    scope
        .query
        .list(scope.list_frameworks().map(|record| to_framework_row(scope, record, &allocations)).collect())
}

fn sum_by_framework(scope: &Scope) -> HashMap<&str, Amounts<'_>> {
    let mut sums: HashMap<_, Amounts<'_>> = HashMap::new();
    for ((id, _), resources) in scope.registry.charges.values().flat_map(|charges| &charges.by_client) {
        sums.entry(id.as_str()).or_default().add(resources);
    }
    sums
}

fn to_framework_row(
    scope: &Scope,
    record: &FrameworkRecord,
    allocations: &HashMap<&str, Amounts<'_>>,
) -> Value {
    let id = record.id();
    let state = match scope.registry.frameworks.contains_key(&id) {
        false => "completed",
        true if record.internal => "built_in",
        true if scope.registry.is_framework_connected(record) => "connected",
        true => "disconnected",
    };
    json!({
        "framework_id": id.as_str(),
        "name": to_display_text(get_framework_name(record)),
        "state": state,
        "roles": record.roles(),
        "user": record.info.as_ref().map(|info| info.user()),
        "webui_url": get_webui_url(record),
        "allocated": allocations.get(id.as_str()).unwrap_or(&Amounts::default()).to_json(),
        "tasks": scope.list_tasks(&id).filter(|row| !row.state().is_terminal()).count(),
    })
}

fn describe_framework(scope: &Scope) -> ViewResult {
    let record = scope.find_framework(scope.query.require_id()?)?;
    let id = record.id();
    let info = record.info.as_ref();
    let capabilities = info.iter().flat_map(|info| &info.capabilities);
    let fields = json!({
        "principal": info.and_then(|info| info.principal.as_deref()),
        "driver": drivers::find_by_framework(scope, id.as_str()),
        "registered_ms": record.registered_wall_ms,
        "failover_timeout_ms": info.map(|info| (info.failover_timeout() * 1000.0) as u64),
        "capabilities": capabilities.map(|capability| capability.r#type().as_str_name()).collect::<Value>(),
        "offers": collect_offers(scope, &|_, framework, _| framework == id.as_str()),
    });

    let row = to_framework_row(scope, record, &sum_by_framework(scope));
    Ok(scope.to_detail(merge(row, fields), ("framework", id.as_str(), None), &[]))
}

/// Describes a framework, with the reasons why it gets no offers.
pub(super) async fn explain_framework(request: &ViewRequest<'_>) -> ViewResult {
    /// An explanation visits every agent for every role on the event loop, which polling must not delay.
    const MAX_EXPLAINED_PAIRS: usize = 1000;

    let mut view = request.scan(describe_framework as fn(&Scope) -> ViewResult).await?;
    if view["state"] != "connected" || view["offers"].is_null() {
        return Ok(view);
    }

    let id = get_text(&view, "framework_id");
    let agents = request.app.applied_state.latest().registry.agents.len();
    if agents * view["roles"].as_array().map_or(1, Vec::len) > MAX_EXPLAINED_PAIRS {
        view["explanation"] = json!([format!("In a cluster of this size, run `tepui explain {id}`")]);
    } else if let Ok(Reply::Operator(response)) =
        Box::pin(request.caller.submit(request.app, OperatorCall::ExplainOffers(id.into()), None)).await
    {
        view["explanation"] = response.explain_offers.as_ref().map(to_sentences).into();
    }
    Ok(view)
}

fn to_sentences(explanation: &ExplainOffers) -> Vec<String> {
    let mut sentences = Vec::new();
    if explanation.awaits_agents() {
        sentences.push("All offers are paused until most agents have re-registered".to_owned());
    }

    for role in &explanation.roles {
        let name = role.role();
        let made = role.offers_made();
        let declined = role.offers_declined();
        sentences.push(format!("Role {name}: {declined} of {} declined", format_count(made, "offer")));
        sentences.extend(role.blocked.iter().map(|reason| format!("Role {name} gets no offers: {reason}")));
        for obstacle in &role.obstacles {
            let agents = format_count(obstacle.agents(), "agent");
            sentences.push(format!("Role {name}, {agents}: {}", obstacle.text()));
        }
    }
    sentences
}
