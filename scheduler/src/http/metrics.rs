//! Prometheus endpoint, `GET /metrics`: Tepui's own metrics and the Mesos-compatible ones.
//!
//! Counters are kept here and in `stats/`. Gauges that derive from the registry are computed on each request.

pub(super) mod exposition;
pub(super) mod storage;
pub(super) mod streams;

use bytes::Bytes;
use hyper::StatusCode;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::http::metrics::storage::StorageMetrics;
use crate::http::{App, legacy};
use crate::runtime::read_view::ReadView;
use crate::runtime::timers::wall_ms;
use crate::view::counts;

/// Content type of the response.
pub(crate) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StateLabel {
    state: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CodeLabel {
    code: u16,
}

/// All metrics of one master.
pub(crate) struct Metrics {
    registry: Registry,
    leader: Gauge,
    epoch: Gauge,
    applied_index: Gauge,
    consistency_check: Gauge,
    states_compared: Gauge,
    states_undecided: Gauge,
    state_differs: Gauge,
    offers: Gauge,
    event_subscribers: Gauge,
    agents: Family<StateLabel, Gauge>,
    frameworks: Family<StateLabel, Gauge>,
    tasks: Family<StateLabel, Gauge>,
    drivers: Family<StateLabel, Gauge>,
    responses: Family<CodeLabel, Counter>,
    storage: StorageMetrics,
    pub(crate) connections: Gauge,
    pub(crate) streams_open: Gauge,
    pub(crate) proposals_in_flight: Gauge,
    pub(crate) proposals_failed: Counter,
    pub(crate) elections: Counter,
    /// Time that the core spends on one input, in seconds.
    pub(crate) turn_seconds: Histogram,
    /// Time that a standby spends on one batch of applied entries, in seconds.
    pub(crate) standby_turn_seconds: Histogram,
}

impl Metrics {
    /// Creates and registers all metrics, at zero.
    pub(crate) fn new() -> Metrics {
        // From 4 µs to about one second; one input should take less than 10 ms.
        let turns = || Histogram::new(exponential_buckets(4e-6, 2.0, 19));
        let mut metrics = Metrics {
            registry: Registry::with_prefix("tepui_master"),
            leader: Gauge::default(),
            epoch: Gauge::default(),
            applied_index: Gauge::default(),
            consistency_check: Gauge::default(),
            states_compared: Gauge::default(),
            states_undecided: Gauge::default(),
            state_differs: Gauge::default(),
            offers: Gauge::default(),
            event_subscribers: Gauge::default(),
            agents: Family::default(),
            frameworks: Family::default(),
            tasks: Family::default(),
            drivers: Family::default(),
            responses: Family::default(),
            storage: StorageMetrics::default(),
            connections: Gauge::default(),
            streams_open: Gauge::default(),
            proposals_in_flight: Gauge::default(),
            proposals_failed: Counter::default(),
            elections: Counter::default(),
            turn_seconds: turns(),
            standby_turn_seconds: turns(),
        };
        metrics.register();
        metrics
    }

    fn register(&mut self) {
        let registry = &mut self.registry;
        registry.register("leader", "1 if this master is the leader", self.leader.clone());
        registry.register("epoch", "current leader epoch", self.epoch.clone());
        registry.register("applied_index", "log index of the last applied entry", self.applied_index.clone());
        let checkpoint = "latest consistency check for which this master has a state hash";
        registry.register("checkpoint", checkpoint, self.consistency_check.clone());
        let compared = "consistency checks in which this master agreed with the others";
        registry.register("states_compared", compared, self.states_compared.clone());
        let undecided = "consistency checks in which the masters differed with no majority";
        registry.register("states_undecided", undecided, self.states_undecided.clone());
        let differs = "1 if this master's state differs from the majority's; the master then exits";
        registry.register("state_differs", differs, self.state_differs.clone());
        registry.register("offers_outstanding", "offers not yet accepted or declined", self.offers.clone());
        registry.register(
            "event_subscribers",
            "subscribers to the dashboard event stream",
            self.event_subscribers.clone(),
        );
        registry.register("agents", "agents by state", self.agents.clone());
        registry.register("frameworks", "frameworks by state", self.frameworks.clone());
        registry.register("tasks", "tasks by state, including retained terminal tasks", self.tasks.clone());
        registry.register("drivers", "supervised drivers by state", self.drivers.clone());
        registry.register("http_answers", "HTTP responses by status code", self.responses.clone());
        registry.register("connections", "open client connections", self.connections.clone());
        registry.register("streams", "open streams of frameworks and agents", self.streams_open.clone());
        registry.register(
            "proposals_in_flight",
            "proposals without an outcome",
            self.proposals_in_flight.clone(),
        );
        registry.register("proposals_failed", "proposals that did not commit", self.proposals_failed.clone());
        registry.register("elections", "elections won by this process", self.elections.clone());
        self.storage.register(registry);
        registry.register("turn_seconds", "time the core spends on one input", self.turn_seconds.clone());
        registry.register(
            "standby_turn_seconds",
            "time a standby spends on one batch of applied entries",
            self.standby_turn_seconds.clone(),
        );
    }

    /// Counts one HTTP response.
    pub(crate) fn count_response(&self, status: StatusCode) {
        self.responses.get_or_create(&CodeLabel { code: status.as_u16() }).inc();
    }

    /// Renders the current values of all metrics.
    pub(crate) fn render(&self, app: &App, view: &ReadView) -> Bytes {
        self.sample(app, view);
        let mut text = String::new();
        let written = encode_registry(&mut text, &self.registry).and_then(|()| {
            text.push_str(&streams::render(&view.registry, to_gauge(wall_ms())));
            text.push_str(&exposition::render(&legacy::metrics_snapshot(app, view)));
            encode_eof(&mut text)
        });
        match written {
            Ok(()) => text.into(),
            Err(error) => {
                tracing::warn!(%error, "failed to render the metrics");
                Bytes::new()
            }
        }
    }

    fn sample(&self, app: &App, view: &ReadView) {
        let counts = counts::count(&view.registry);
        self.leader.set(i64::from(app.role.borrow().is_leader()));
        self.storage.sample(&app.replica.storage());
        self.epoch.set(to_gauge(view.registry.epoch));
        self.applied_index.set(to_gauge(view.applied_index));
        let checks = app.consistency_checks.counts();
        self.consistency_check.set(to_gauge(checks.latest));
        self.states_compared.set(to_gauge(checks.compared));
        self.states_undecided.set(to_gauge(checks.undecided));
        self.state_differs.set(i64::from(checks.diverged));
        self.offers.set(to_gauge(view.local.as_ref().map_or(0, |local| local.offers.len() as u64)));
        self.event_subscribers.set(to_gauge(app.events.subscribers() as u64));
        let agents = [
            ("registered", counts.agents_registered),
            ("disconnected", counts.agents_disconnected),
            ("unreachable", counts.agents_unreachable),
        ];
        replace_values(&self.agents, agents);
        let frameworks =
            [("connected", counts.frameworks_connected), ("disconnected", counts.frameworks_disconnected)];
        replace_values(&self.frameworks, frameworks);
        replace_values(&self.tasks, counts.tasks);
        replace_values(&self.drivers, counts.drivers);
    }
}

/// Replaces the family's values, dropping states that no longer occur.
fn replace_values(
    family: &Family<StateLabel, Gauge>,
    values: impl IntoIterator<Item = (&'static str, usize)>,
) {
    family.clear();
    for (state, number) in values {
        family.get_or_create(&StateLabel { state: state.to_owned() }).set(to_gauge(number as u64));
    }
}

fn to_gauge(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
