//! Views of roles and frameworks.

use std::collections::{BTreeMap, HashMap};

use tepui_proto::tepui::operator::response::ExplainOffers;
use tepui_scheduler_core::authorization::{Action, Object};
use tepui_scheduler_core::registry::FrameworkRecord;
use tepui_scheduler_core::{OperatorCall, Reply};
use tepui_std_ext::text::format_count;
use tepui_views::roles::{Framework, FrameworkRow, FrameworkState, Role, RoleRow};
use tepui_views::{Detail, Page, Quantities};

use super::agents::{MAX_HOLDINGS, collect_offers, collect_reservations, list_capacity};
use super::scope::{
    Amounts, Scope, get_framework_name, get_webui_url, require_one, select_best, to_display_text,
};
use super::{ViewRequest, ViewResult, drivers};
use crate::view::roles;

pub(super) fn list(scope: &Scope) -> ViewResult<Page<RoleRow>> {
    scope.query.list(collect_roles(scope))
}

fn collect_roles(scope: &Scope) -> Vec<RoleRow> {
    let registry = &scope.registry;
    let agents = registry.agents.values().filter(|agent| agent.unreachable_ms.is_none());
    let capacity = Amounts::from_messages(agents.flat_map(|agent| list_capacity(agent)));
    let to_amounts = |millis: Option<&BTreeMap<String, u64>>| -> Quantities {
        millis.into_iter().flatten().map(|(name, millis)| (name.clone(), *millis as f64 / 1000.0)).collect()
    };

    let all = roles::roles(registry, scope.local.as_deref());
    let rows = all.iter().filter(|(name, _)| scope.sees_role(name)).map(|(name, role)| {
        let allocated = Amounts::from_messages(role.allocated.iter().filter(|item| item.revocable.is_none()));
        let shares = allocated.0.iter().filter_map(|(name, amount)| Some(amount / capacity.0.get(name)?));
        let sees_quota = scope.allows(Action::GetQuotas, &Object::role(name));
        let quota = if sees_quota { registry.quotas.get(name.as_str()) } else { None };
        RoleRow {
            name: name.clone(),
            weight: role.weight,
            share: shares.fold(0.0, f64::max).min(1.0),
            frameworks: role.frameworks.iter().filter_map(|id| scope.get_framework(id)).count(),
            allocated: allocated.to_view(),
            offered: Amounts::from_messages(&role.offered).to_view(),
            reserved: Amounts::from_messages(&role.reserved).to_view(),
            consumed: Amounts::from_messages(role.consumed()).to_view(),
            guarantees: to_amounts(quota.map(|quota| &quota.guarantees)),
            limits: to_amounts(quota.map(|quota| &quota.limits)),
        }
    });
    rows.collect()
}

pub(super) fn describe(scope: &Scope) -> ViewResult<Detail<Role>> {
    let text = scope.query.require_id()?;
    let rows = collect_roles(scope);
    let matches = select_best(text, rows.iter().map(|row| (row.name.as_str(), "", row)));
    let row = require_one("role", text, matches, |row| row.name.clone())?;
    let name = row.name.as_str();

    let is_in_subtree =
        |role: &str| role.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    let reservations = scope.registry.agents.values().flat_map(|agent| collect_reservations(scope, agent));
    let reservations = reservations.filter(|row| is_in_subtree(&row.holding.role));
    let fields = Role {
        row: row.clone(),
        reservations: reservations.take(MAX_HOLDINGS).collect(),
        offers: collect_offers(scope, &|_, _, role| is_in_subtree(role)),
    };
    Ok(scope.to_detail(fields, ("role", name, None), &[]))
}

pub(super) fn list_frameworks(scope: &Scope) -> ViewResult<Page<FrameworkRow>> {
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
) -> FrameworkRow {
    let id = record.id();
    let state = match scope.registry.frameworks.contains_key(&id) {
        false => FrameworkState::Completed,
        true if record.internal => FrameworkState::BuiltIn,
        true if scope.registry.is_framework_connected(record) => FrameworkState::Connected,
        true => FrameworkState::Disconnected,
    };
    FrameworkRow {
        framework_id: id.to_string(),
        name: to_display_text(get_framework_name(record)),
        state,
        roles: record.roles(),
        user: record.info.as_ref().map(|info| info.user().to_owned()),
        webui_url: get_webui_url(record),
        allocated: allocations.get(id.as_str()).unwrap_or(&Amounts::default()).to_view(),
        tasks: scope.list_tasks(&id).filter(|row| !row.state().is_terminal()).count(),
    }
}

fn describe_framework(scope: &Scope) -> ViewResult<Detail<Framework>> {
    let record = scope.find_framework(scope.query.require_id()?)?;
    let id = record.id();
    let info = record.info.as_ref();
    let capabilities = info.iter().flat_map(|info| &info.capabilities);
    let fields = Framework {
        row: to_framework_row(scope, record, &sum_by_framework(scope)),
        principal: info.and_then(|info| info.principal.clone()),
        driver: drivers::find_by_framework(scope, id.as_str()).map(str::to_owned),
        registered_ms: record.registered_wall_ms,
        failover_timeout_ms: info.map(|info| (info.failover_timeout() * 1000.0) as u64),
        capabilities: capabilities.map(|capability| capability.r#type().as_str_name()).collect(),
        offers: collect_offers(scope, &|_, framework, _| framework == id.as_str()),
        explanation: None,
    };

    Ok(scope.to_detail(fields, ("framework", id.as_str(), None), &[]))
}

/// Describes a framework, with the reasons why it gets no offers.
pub(super) async fn explain_framework(request: &ViewRequest<'_>) -> ViewResult<Detail<Framework>> {
    /// An explanation visits every agent for every role on the event loop, which polling must not delay.
    const MAX_EXPLAINED_PAIRS: usize = 1000;

    let mut view = request.scan(describe_framework as fn(&Scope) -> ViewResult<Detail<Framework>>).await?;
    let Framework { row, offers, explanation, .. } = &mut view.object;
    if row.state != FrameworkState::Connected || offers.is_none() {
        return Ok(view);
    }

    let id = row.framework_id.as_str();
    let agents = request.app.applied_state.latest().registry.agents.len();
    if agents * row.roles.len() > MAX_EXPLAINED_PAIRS {
        *explanation = Some(vec![format!("In a cluster of this size, run `tepui explain {id}`")]);
    } else if let Ok(Reply::Operator(response)) =
        Box::pin(request.caller.submit(request.app, OperatorCall::ExplainOffers(id.into()), None)).await
    {
        *explanation = response.explain_offers.as_ref().map(to_sentences);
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
