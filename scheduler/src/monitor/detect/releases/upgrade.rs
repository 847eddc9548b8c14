//! The problem of an unfinished upgrade. It only counts what is old, because every viewer sees it.

use tepui_proto::release::Release;
use tepui_proto::upgrade::{self, DriverKind, UPGRADE_KEY, UpgradeReport};
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::ids::FrameworkId;
use tepui_std_ext::text::format_count;

use crate::monitor::object::Subject;
use crate::monitor::problem::{self, Cause, Problem};
use crate::monitor::streams;

/// Finds whether anything runs an older release than the newest of the servers. `masters` has their releases.
pub(in crate::monitor) fn find_problem(registry: &Registry, masters: &[Option<Release>]) -> Option<Problem> {
    let reachable = registry.agents.values().filter(|agent| agent.unreachable_ms.is_none());
    let agents = Vec::from_iter(reachable.filter_map(|agent| Release::parse(&agent.version)));
    let newest = *masters.iter().flatten().chain(&agents).max()?;

    let old_masters = masters.iter().filter(|release| **release < Some(newest)).count();
    let old_agents = agents.iter().filter(|release| **release < newest).count();
    let (old_drivers, old_executors) = count_outdated_work(registry, newest);

    let counts = [
        (old_masters, "master"),
        (old_agents, "agent"),
        (old_drivers, "driver"),
        (old_executors, "executor"),
    ];
    let listed =
        counts.iter().filter(|(count, _)| *count > 0).map(|(count, noun)| format_count(*count, noun));
    let listed = Vec::from_iter(listed);
    if listed.is_empty() {
        return None;
    }

    let why = format!("an older release still runs in {}", listed.join(", "));
    let cause = if old_masters + old_agents > 0 {
        let remedy =
            "Install the package on each remaining host in turn, and then run `tepui cluster upgrade`.";
        Cause::new(&why, remedy, "tepui cluster upgrade --dry-run")
    } else {
        Cause::new(&why, "Replace the drivers and executors, one at a time.", "tepui cluster upgrade")
    };
    let predicate = format!("has not finished its upgrade to {newest}");
    Some(Problem::new(problem::UPGRADE_UNFINISHED, Subject::cluster(), &predicate, cause))
}

/// Returns the number of older drivers, and that of the older executors of the others.
fn count_outdated_work(registry: &Registry, newest: Release) -> (usize, usize) {
    let mut drivers = 0;
    let mut executors = 0;
    for driver in registry.drivers.values().filter(|driver| !driver.has_ended()) {
        if !driver.spec.as_ref().is_some_and(|spec| DriverKind::of(spec).follows_agent()) {
            continue;
        }
        let framework = registry.frameworks.get(&FrameworkId::from(driver.framework_id.as_str()));
        let Some(info) = framework.and_then(|framework| framework.info.as_ref()) else { continue };

        if upgrade::find_release(info) < Some(newest) {
            drivers += 1;
        } else {
            executors += streams::read::<UpgradeReport>(registry, driver.name(), UPGRADE_KEY).outdated.len();
        }
    }
    (drivers, executors)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tepui_proto::tepui::operator::{DriverSpec, DriverState};
    use tepui_proto::v1;
    use tepui_scheduler_core::registry::{DriverRecord, FrameworkRecord};

    use super::*;
    use crate::monitor::tests::with_agents;

    fn add_driver(registry: &mut Registry, name: &str, labels: Vec<v1::Label>) {
        let driver = DriverRecord {
            spec: Some(DriverSpec { name: Some(name.to_owned()), ..Default::default() }),
            state: DriverState::DriverQueued as i32,
            framework_id: name.to_owned(),
            ..Default::default()
        };
        registry.drivers.insert(name.into(), Arc::new(driver));

        let info = Some(v1::FrameworkInfo { labels: Some(v1::Labels { labels }), ..Default::default() });
        registry.frameworks.insert(name.into(), Arc::new(FrameworkRecord { info, ..Default::default() }));
    }

    #[test]
    fn an_upgrade_is_unfinished_until_servers_and_drivers_have_the_newest_release() {
        let current = Some(Release::current());
        let mut registry = with_agents(&["cpus:1"]);
        Arc::make_mut(registry.agents.get_mut("a0").unwrap()).version = "0.4.0+no-dns".to_owned();
        add_driver(&mut registry, "tepui-jobs", Vec::new());
        add_driver(&mut registry, "third-party", Vec::new());

        let cause = find_problem(&registry, &[current, None, None]).unwrap().cause;
        assert_eq!(cause.why, "An older release still runs in 2 masters, 1 agent, 1 driver.");
        assert_eq!(cause.command, "tepui cluster upgrade --dry-run");

        Arc::make_mut(registry.agents.get_mut("a0").unwrap()).version = Release::current().to_string();
        assert_eq!(find_problem(&registry, &[current]).unwrap().cause.command, "tepui cluster upgrade");

        add_driver(&mut registry, "tepui-jobs", vec![upgrade::label()]);
        assert!(find_problem(&registry, &[current]).is_none());
    }
}
