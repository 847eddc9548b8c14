//! View of the queue of demands. It is filtered and sorted first, and only the requested page is rendered.

use tepui_http::HttpError;
use tepui_proto::role::is_strict_subrole;
use tepui_std_ext::clock::unix_time_ms;
use tepui_views::Page;
use tepui_views::queue::Demand;

use super::ViewResult;
use super::query::{Query, SortKey};
use super::scope::{Amounts, Scope, to_display_text};
use crate::http::middleware::unknown::refuse_value;
use crate::monitor::{DEMAND_STATES, QueueReport, QueuedDemand, get_state_name};

const KINDS: [&str; 4] = ["job", "stream", "driver", "framework"];

pub(super) fn list(scope: &Scope) -> ViewResult<Page<Demand>> {
    let query = &scope.query;
    check_choice(query, "state", &DEMAND_STATES)?;
    check_choice(query, "kind", &KINDS)?;
    let get_sort_key = select_sort_key(query.get("sort").unwrap_or("position"))?;

    let Some(local) = &scope.local else {
        return Err(HttpError::unavailable("only the leading master knows the queue, and none responds"));
    };
    let report = QueueReport::new(&scope.app.monitor, &scope.registry, &scope.viewer, &local.queue);
    let mut demands = report.list();
    demands.retain(|demand| is_selected(query, demand));

    let keys: Vec<_> = demands.iter().map(get_sort_key).collect();
    let now_ms = unix_time_ms();
    let rows = query.select_page(&keys).into_iter().map(|index| {
        let resources = &*demands[index].entry.resources;
        let ports = resources.filter(|identity| identity.name() == "ports");
        let ports = ports.iter().next().map(|(_, ranges)| to_display_text(&ranges.to_string()));
        report.render(&demands[index], Amounts::default().add(resources).to_view(), ports, now_ms)
    });
    Ok(Page { items: rows.collect(), total: demands.len() })
}

fn check_choice(query: &Query, name: &str, choices: &[&str]) -> Result<(), HttpError> {
    match query.get(name) {
        Some(text) if !choices.contains(&text) => Err(refuse_value(name, text, choices)),
        _ => Ok(()),
    }
}

fn is_selected(query: &Query, demand: &QueuedDemand<'_>) -> bool {
    let entry = demand.entry;
    let state = get_state_name(&entry.state);

    query.get("role").is_none_or(|role| *entry.role == *role || is_strict_subrole(&entry.role, role))
        && query.get("state").is_none_or(|wanted| wanted == state)
        && query.get("kind").is_none_or(|kind| kind == demand.kind())
        && (query.words.is_empty()
            || query.matches(&[demand.kind(), demand.name(), &entry.key.name, &entry.role, state]))
}

type SortKeyFn = for<'a, 'b> fn(&'a QueuedDemand<'b>) -> SortKey<'a>;

fn select_sort_key(field: &str) -> Result<SortKeyFn, HttpError> {
    let get_key: SortKeyFn = match field {
        "position" => |demand| SortKey::Number(demand.position as f64),
        "name" => |demand| SortKey::Text(demand.name()),
        "kind" => |demand| SortKey::Text(demand.kind()),
        "role" => |demand| SortKey::Text(&demand.entry.role),
        "state" => |demand| SortKey::Text(get_state_name(&demand.entry.state)),
        "count" => |demand| SortKey::Number(demand.entry.count.into()),
        "priority" => |demand| SortKey::Number(demand.entry.priority.into()),
        "since_ms" => |demand| SortKey::Number(demand.entry.since_wall_ms as f64),
        "cpus" => |demand| get_amount(demand, "cpus"),
        "mem" => |demand| get_amount(demand, "mem"),
        "disk" => |demand| get_amount(demand, "disk"),
        "gpus" => |demand| get_amount(demand, "gpus"),
        _ => {
            let expected =
                "position, name, kind, role, state, count, priority, since_ms or a standard resource";
            return Err(HttpError::bad_request(format!("cannot sort by {field:?}; expecting {expected}")));
        }
    };
    Ok(get_key)
}

fn get_amount(demand: &QueuedDemand<'_>, name: &str) -> SortKey<'static> {
    SortKey::Number(demand.entry.resources.scalar(name).to_f64())
}
