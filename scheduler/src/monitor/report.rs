//! What one viewer gets of the monitor's results: JSON for the dashboard and the CLI, and a metric.

use std::sync::Arc;

use serde_json::{Value, json};
use tepui_http::prometheus::{MetricType, write_header, write_sample};
use tepui_proto::v1::TaskState;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::authorization::{Action, Object};
use tepui_scheduler_core::registry::{DismissFailures, DriverRecord};
use tepui_std_ext::clock::unix_time_ms;
use tepui_std_ext::sync::lock;
use tepui_std_ext::text::format_count;

use super::detect::secrets;
use super::history::{EventQuery, MAX_RELATED_OBJECTS};
use super::jobs::{role_of, with_drivers};
use super::object::{ObjectFilter, Subject, abridge};
use super::problem::{self, Cause, KINDS, Problem};
use super::{is_stream, masters, streams};
use crate::http::App;
use crate::view::counts;
use crate::view::viewer::Viewer;

/// Further problems of one kind are only counted.
const MAX_LISTED_PROBLEMS: usize = 20;
const MAX_NAMED_USERS: usize = 10;

/// The monitor's latest results, filtered by a viewer's rights.
pub(crate) struct Report<'a> {
    app: &'a App,
    viewer: &'a Viewer,
    registry: Registry,
    problems: Arc<Vec<Problem>>,
}

impl<'a> Report<'a> {
    pub(crate) fn new(app: &'a App, viewer: &'a Viewer) -> Self {
        let registry = app.applied_state.latest().registry.clone();
        Self { app, viewer, registry, problems: app.stats.monitor.problems() }
    }

    /// Returns the masters and the problems.
    pub(crate) fn cluster(&self, filter: ObjectFilter<'_>) -> Value {
        let app = self.app;
        let registry = &self.registry;
        let status = self.app.replica.status();

        let leader = masters::find_leader(app, &status);
        let no_leader = masters::check_leader(app, &status);
        let (problems, omitted) = self.list_problems(no_leader.as_ref(), filter);

        json!({
            "now_ms": unix_time_ms(), "name": app.info.cluster, "cluster_id": *registry.cluster_id,
            "version": env!("CARGO_PKG_VERSION"), "node_id": app.info.node_id, "leader": leader,
            "epoch": registry.epoch, "elected_ms": registry.leader.as_ref().map(|leader| leader.elected_wall_ms),
            "masters": masters::list(&status, leader), "problems": problems, "problems_omitted": omitted,
        })
    }

    /// Returns counts of the visible objects, and the capacity, which like all cluster totals belongs to no role.
    pub(crate) fn overview(&self) -> Value {
        let visible = self.viewer.filter(&self.registry);
        let counts = counts::count(&visible);
        let is_active =
            |state: &str| TaskState::from_str_name(state).is_some_and(|state| !state.is_terminal());
        let tasks: usize =
            counts.tasks.iter().filter(|(state, _)| is_active(state)).map(|(_, number)| number).sum();

        let local = self.app.applied_state.local();
        let faulty = local
            .iter()
            .flat_map(|local| local.view.disk_faults.keys())
            .filter_map(|id| visible.agents.get(id));
        let active_agents =
            counts.agents_active.saturating_sub(faulty.filter(|agent| !agent.deactivated).count());

        json!({
            "agents": visible.agents.len(), "active_agents": active_agents,
            "frameworks": visible.frameworks.values().filter(|framework| !framework.internal).count(),
            "drivers": visible.drivers.values().filter(|driver| !driver.has_ended()).count(),
            "tasks": tasks, "running_tasks": counts.tasks.get("TASK_RUNNING").unwrap_or(&0),
            "total": counts.total, "allocated": counts.allocated,
            "history": lock(&self.app.stats.monitor.history).render_capacity(),
        })
    }

    /// Returns a page of the timeline.
    ///
    /// # Errors
    /// A message about an invalid parameter.
    pub(crate) fn events(&self, query: &EventQuery<'_>) -> Result<Value, String> {
        lock(&self.app.stats.monitor.history).query(query, &|subject| self.sees(subject))
    }

    pub(crate) fn streams(&self) -> Vec<Value> {
        let drivers = self.registry.drivers.values().filter(|driver| self.sees_stream(driver));
        drivers.map(|driver| streams::render_row(&self.registry, driver, unix_time_ms())).collect()
    }

    pub(crate) fn stream(&self, name: &str) -> Option<Value> {
        let driver = self.registry.driver(name).filter(|driver| self.sees_stream(driver))?;
        let sees_records = self.viewer.allows_on_driver(&self.registry, Action::ManageDrivers, name);
        let mut detail = streams::render_detail(&self.registry, driver, sees_records, unix_time_ms());
        detail["markers"] = streams::list_markers(driver, &lock(&self.app.stats.monitor.history));
        detail["problems"] = self.problems_of("stream", name, None);
        Some(detail)
    }

    /// Returns the jobs as of the last poll of their drivers. Only the leader has any.
    pub(crate) fn jobs(&self) -> Vec<Value> {
        let lists = lock(&self.app.stats.monitor.jobs).clone();
        let mut rows = Vec::new();
        for (driver, list) in
            with_drivers(&self.registry, &lists).filter(|(driver, _)| self.sees_status(driver))
        {
            rows.extend(list.jobs.iter().map(|job| {
                let reason = match list.error {
                    Some(error) => Some(format!("the job driver's list is out of date: {error}")),
                    None => job.demand.as_ref().and_then(|_| self.waiting_reason("job", &job.name, Some(driver.name()))),
                };
                json!({
                    "name": job.name, "driver": driver.name(), "role": role_of(driver), "owner": driver.principal(),
                    "kind": job.kind, "version": job.version, "state": job.state, "counts": job.counts,
                    "waiting_reason": reason.or_else(|| job.waiting_reason.as_deref().map(abridge)),
                    "next_run_at_ms": job.next_run_at_ms,
                })
            }));
        }
        rows
    }

    /// Returns the problems that concern one object.
    pub(crate) fn problems_of(&self, kind: &str, id: &str, parent: Option<&str>) -> Value {
        self.list_problems(None, ObjectFilter { kind: Some(kind), id: Some(id), parent }).0.into()
    }

    /// Returns the failures of one object. Dismissed ones count, so that a dismissal can be repeated.
    pub(crate) fn find_failures(&self, object: ObjectFilter<'_>) -> Option<DismissFailures> {
        let mut dismissal: Option<DismissFailures> = None;
        for problem in self.problems.iter() {
            if let Some(id) = &problem.failure_id
                && object.matches_object(&problem.subject.object)
                && self.sees(&problem.subject)
            {
                let dismissal = dismissal.get_or_insert_default();
                problem.driver_name().clone_into(&mut dismissal.name);
                dismissal.failures.push(id.clone());
            }
        }
        dismissal
    }

    /// Returns why a driver or a job cannot start.
    pub(crate) fn waiting_reason(&self, kind: &str, id: &str, parent: Option<&str>) -> Option<String> {
        let filter = ObjectFilter { kind: Some(kind), id: Some(id), parent };
        let problem = self.problems.iter().find(|problem| {
            [problem::DRIVER_WAITING.name, problem::JOB_WAITING.name].contains(&problem.kind.name)
                && filter.matches_object(&problem.subject.object)
                && self.sees(&problem.subject)
        })?;
        Some(self.visible_cause(problem).why)
    }

    /// Returns the work that needs a secret, as part of a sentence. What the viewer may not see is only counted.
    pub(crate) fn describe_secret_users(&self, key: &str) -> Option<String> {
        let jobs = lock(&self.app.stats.monitor.jobs).clone();
        let may_run = |driver: &DriverRecord| self.registry.is_driver_pinned(driver);
        let uses = secrets::list_uses(&self.registry, &jobs, &may_run, &|other| other == key);

        let visible = uses.iter().filter(|used| self.sees(&used.subject)).take(MAX_NAMED_USERS);
        let objects = visible.map(|used| &used.subject.object);
        let mut names: Vec<_> = objects.map(|object| format!("{} {}", object.kind, object.name)).collect();
        if uses.len() > names.len() {
            names.push(format_count(uses.len() - names.len(), "other workload"));
        }
        (!names.is_empty()).then(|| names.join(", "))
    }

    /// Appends the use of the bounds and the expiries of credentials.
    pub(crate) fn write_limit_metrics(&self, text: &mut String) {
        self.app.stats.monitor.limits.load().write_metrics(text, &|subject| self.sees(subject));
    }

    /// Appends the number of problems of each kind. Standbys know only some, and leave the metric to the leader.
    pub(crate) fn write_metric(&self, text: &mut String) {
        let name = "tepui_master_problems";
        write_header(text, name, MetricType::Gauge, Some("open problems by kind; only on the leader."));
        if !self.app.role.borrow().is_leader() {
            return;
        }

        for kind in KINDS.iter() {
            let open =
                self.problems.iter().filter(|problem| problem.kind.name == kind.name && self.lists(problem));
            write_sample(text, name, &[("kind", kind.name.to_owned())], open.count() as f64);
        }
    }

    /// Whether there is a leader is decided now rather than by the last analysis, so that a response is consistent.
    fn list_problems(&self, no_leader: Option<&Problem>, filter: ObjectFilter<'_>) -> (Vec<Value>, usize) {
        let others = self.problems.iter().filter(|problem| problem.kind.name != problem::NO_LEADER.name);
        let all = no_leader.into_iter().chain(others);
        let all: Vec<_> =
            all.filter(|problem| filter.matches(&problem.subject) && self.lists(problem)).collect();

        let kinds = all.chunk_by(|left, right| left.kind.name == right.kind.name);
        let listed = kinds.flat_map(|problems| problems.iter().take(MAX_LISTED_PROBLEMS));
        let listed: Vec<_> = listed.map(|problem| self.render_problem(problem)).collect();
        let omitted = all.len() - listed.len();
        (listed, omitted)
    }

    fn render_problem(&self, problem: &Problem) -> Value {
        let Problem { kind, subject, .. } = problem;
        let cause = self.visible_cause(problem);
        let related = &subject.related[..subject.related.len().min(MAX_RELATED_OBJECTS)];
        let mut value = json!({
            "kind": kind.name, "severity": kind.severity, "object": subject.object, "related": related,
            "since_ms": problem.since_ms, "what": problem.what, "why": cause.why, "remedy": cause.remedy,
            "command": cause.command, "anchor": kind.anchor,
        });
        if problem.failure_id.is_some() {
            let driver = problem.driver_name();
            value["dismissible"] =
                self.viewer.allows_on_driver(&self.registry, Action::ManageDrivers, driver).into();
        }
        if let Some(volume) = &problem.volume {
            value["volume"] = volume.as_str().into();
        }
        value
    }

    fn visible_cause(&self, problem: &Problem) -> Cause {
        match &problem.cause.quota_role {
            Some(role) if self.viewer.allows(&self.registry, Action::GetQuotas, &Object::role(role)) => {
                problem.cause.clone()
            }
            _ => problem.cause.without_quota(),
        }
    }

    fn lists(&self, problem: &Problem) -> bool {
        self.sees(&problem.subject) && !problem.is_dismissed(&self.registry)
    }

    fn sees(&self, subject: &Subject) -> bool {
        subject.is_visible(&self.registry, self.viewer)
    }

    fn sees_status(&self, driver: &DriverRecord) -> bool {
        self.sees(&Subject::status(&self.registry, driver))
    }

    fn sees_stream(&self, driver: &DriverRecord) -> bool {
        is_stream(&self.registry, driver.name()) && self.sees_status(driver)
    }
}
