//! The monitor's background work: analyzes the latest state about once a second and publishes the results.

use std::collections::BTreeMap;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tepui_http::critical::spawn_blocking;
use tepui_raft_store::Status;
use tepui_std_ext::clock::{MAX_SKEW_MS, unix_time_ms, uptime_ms};
use tepui_std_ext::duration::DurationStyle;
use tepui_std_ext::sync::lock;

use super::detect::clones::CloneWatcher;
use super::detect::offers::OfferWatcher;
use super::detect::tasks::TaskWatcher;
use super::detect::transitions::TransitionWatcher;
use super::detect::{self, Inputs, timing};
use super::history::{self, Event, History};
use super::jobs::{self, JobLists};
use super::known_stalls::{self, KnownStalls};
use super::limits::{self, LimitWatcher};
use super::problem::{KINDS, Problem, Severity};
use super::{Monitor, api_ports, backups, events, master_setup, masters, members, notify};
use crate::view::read_view::ReadView;

const FILE_NAME: &str = "timeline.json";
/// The pause after an analysis is a multiple of its duration, within these bounds.
const PAUSE_FACTOR: u32 = 20;
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(10);
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// A replica that may be further behind than this does not sample the capacity.
const MAX_STALENESS_MS: u64 = 10_000;
const MAX_IMMINENT_DELAY_MS: u64 = 5_000;

/// Runs the monitor until the master stops.
pub(crate) async fn run(monitor: Arc<Monitor>, work_dir: PathBuf) {
    let path = work_dir.join(FILE_NAME);
    *lock(&monitor.history) = History::load(&path);

    tokio::select! {
        () = save_periodically(&monitor, path) => {}
        () = analyze_periodically(&monitor) => {}
        () = masters::watch_leader(&monitor) => {}
        () = Box::pin(api_ports::watch_ports(&monitor)) => {}
        () = known_stalls::poll_leader(&monitor) => {}
        () = master_setup::poll_reports(&monitor) => {}
        () = backups::watch_location(&monitor, &work_dir) => {}
        () = jobs::poll_drivers(&monitor) => {}
        () = limits::poll_certificates(&monitor) => {}
    }
}

async fn analyze_periodically(monitor: &Arc<Monitor>) {
    let mut analyzer = Box::new(Analyzer::new(monitor.clone()));
    loop {
        let status = monitor.node.replica.status();
        let disk_problems = masters::check_disks(monitor, &status).await;

        let analysis = spawn_blocking(move || {
            analyzer.analyze(status, disk_problems);
            analyzer
        });
        let Ok(returned) = analysis.await else { return };
        analyzer = returned;
        tokio::time::sleep(analyzer.pause).await;
    }
}

/// Saves the timeline until the master stops. It is apart from the analysis, which must not wait for the disk.
async fn save_periodically(monitor: &Arc<Monitor>, path: PathBuf) {
    let mut has_failed = false;
    let mut is_stopping = false;
    while !is_stopping {
        is_stopping =
            monitor.node.stop.run_until_cancelled(tokio::time::sleep(SAVE_INTERVAL)).await.is_none();

        let monitor = monitor.clone();
        let path = path.clone();
        has_failed = !spawn_blocking(move || save(&monitor, &path, has_failed)).await.unwrap_or(false);
    }
}

/// Returns whether the file is up to date.
fn save(monitor: &Monitor, path: &Path, is_retry: bool) -> bool {
    let mut history = lock(&monitor.history);
    if !take(&mut history.is_dirty) && !is_retry {
        return true;
    }

    let bytes = serde_json::to_vec(&*history).unwrap_or_default();
    drop(history);

    let Err(error) = history::replace_file(path, &bytes) else { return true };
    if !is_retry {
        tracing::warn!(path = %path.display(), %error, "failed to save the timeline; will retry");
    }
    false
}

struct Analyzer {
    monitor: Arc<Monitor>,
    /// The inputs of the previous analysis.
    view: ReadView,
    status: Status,
    jobs: JobLists,
    tasks: TaskWatcher,
    transitions: TransitionWatcher,
    clones: CloneWatcher,
    offers: OfferWatcher,
    limits: LimitWatcher,
    tracker: ProblemTracker,
    pause: Duration,
}

impl Analyzer {
    fn new(monitor: Arc<Monitor>) -> Self {
        Self {
            view: monitor.node.read_view(),
            status: monitor.node.replica.status(),
            jobs: JobLists::new(),
            tasks: TaskWatcher::default(),
            transitions: TransitionWatcher::default(),
            clones: CloneWatcher::default(),
            offers: OfferWatcher::default(),
            limits: LimitWatcher::default(),
            tracker: ProblemTracker::default(),
            pause: Duration::ZERO,
            monitor,
        }
    }

    fn analyze(&mut self, status: Status, disk_problems: Vec<Problem>) {
        let monitor = &*self.monitor;
        let started = Instant::now();
        let now_ms = unix_time_ms();
        let step_ms = self.tracker.follow_clock(now_ms.cast_signed() - uptime_ms());
        let view = monitor.node.read_view();
        let registry = &view.registry;
        let jobs = lock(&monitor.jobs).clone();

        let mut events = self.tasks.update(registry, now_ms);
        // A standby's time also steps when it first learns the agreed one.
        if self.view.local.is_some() {
            events.extend(step_ms.map(events::describe_time_step));
        }
        events::compare_registries(&self.view.registry, registry, &mut events);
        events::compare_members(&self.status, &status, &mut events);
        events::compare_jobs(registry, &self.jobs, &jobs, &mut events);

        let inputs = Inputs { registry, local: view.local.as_deref(), jobs: &jobs, now_ms };
        self.tasks.note_recoveries(inputs);

        let health = monitor.node.replica.health();
        let rows = members::list(&status, &health, masters::find_leader(monitor, &status));
        let clocks = &monitor.clocks;

        // Of two problems with the same kind and key, the first counts.
        let mut found = lock(&monitor.api_ports).find_problems(&status);
        found.extend(members::check(&rows, now_ms));
        found.extend(members::check_other_disks(&rows, &disk_problems));
        found.extend(disk_problems);
        found.extend(timing::check_timers(&status, &health));
        found.extend(timing::check_clocks(
            registry,
            &status,
            &clocks.wrong_masters(),
            &clocks.wrong_agents(),
        ));
        found.extend(masters::check_leader(monitor, &status));
        found.extend(masters::check_forks(monitor));
        found.extend(master_setup::check(monitor.node.info.node_id, &lock(&monitor.setups)));
        found.extend(masters::check_copies(monitor.node.checkpoints.list_missing()));
        found.extend(backups::check(&lock(&monitor.backups), started));
        found.extend(notify::find_problems(monitor, registry));
        found.extend(detect::find_problems(inputs));
        let addresses = status.members.values().map(|(peer, _)| peer.api_addr.as_str());
        found.extend(detect::host_tokens::find_problems(registry, addresses));
        let releases = Vec::from_iter(lock(&monitor.setups).values().map(|report| report.release));
        found.extend(detect::releases::upgrade::find_problem(registry, &releases));
        found.extend(detect::dns::find_problems(registry, &monitor.node.dns.list_omitted()));
        found.extend(self.tasks.find_problems(inputs));
        found.extend(self.transitions.find_problems(inputs, &monitor.launch_progress, started));
        found.extend(self.clones.find_problems(&self.view.registry, registry, now_ms));
        found.extend(self.offers.find_problems(inputs));
        found.extend(self.limits.find_problems(monitor, inputs));

        detect::verdicts::attribute_shortages(&mut found, inputs);
        if let Some(stall) = members::check_commits(&rows) {
            members::attribute_stalls(&mut found, &stall);
            found.push(stall);
        }

        let (dismissed, found): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|problem| problem.is_dismissed(registry));
        let has_stepped_down = self.view.local.is_some() && view.local.is_none();
        let problem_events = self.tracker.update(found, now_ms, has_stepped_down);
        monitor.problems.store(Arc::new([self.tracker.list_open(), dismissed].concat()));

        let mut history = lock(&monitor.history);
        if !registry.cluster_id.is_empty() && *history.cluster_id != *registry.cluster_id {
            history.cluster_id = registry.cluster_id.to_string();
            history.applied_index = 0;
            history.epoch = 0;
        }
        // A restarted master replays entries whose events the history already has.
        if self.view.applied_index < history.applied_index {
            events.clear();
        }
        history.applied_index = history.applied_index.max(view.applied_index);

        for election in take(&mut lock(&monitor.contact).elections) {
            if election.epoch > history.epoch {
                history.epoch = election.epoch;
                events.push(events::describe_election(&election));
            }
        }

        events.extend(problem_events);
        history.record(events, now_ms);
        if view.age_ms().is_some_and(|age_ms| age_ms < MAX_STALENESS_MS) {
            history.sample_capacity(registry, now_ms);
        }
        drop(history);

        self.pause = (started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
        let led_epoch = view.local.is_some().then_some(registry.epoch);
        let is_complete = jobs::is_complete(registry, &jobs)
            && !self.tracker.has_imminent()
            && !KnownStalls::load(monitor).has_unlisted(registry, view.local.as_deref());
        lock(&monitor.freshness).record(led_epoch, is_complete, Instant::now(), self.pause);
        if lock(&monitor.freshness).is_settled_leader() {
            KnownStalls::find(registry, view.local.as_deref()).publish(monitor);
        }
        notify::publish(monitor, inputs, &self.tracker);

        self.view = view;
        self.status = status;
        self.jobs = jobs;
    }
}

/// Follows problems over time: opens each after its delay, and resolves it when it is no longer found.
#[derive(Default)]
pub(super) struct ProblemTracker {
    /// By position in `KINDS`, and key.
    tracked: BTreeMap<(Option<usize>, String), TrackedProblem>,
    /// The time that the clock gave to this host's boot at the last analysis.
    origin_ms: Option<i64>,
}

struct TrackedProblem {
    problem: Problem,
    first_seen_ms: u64,
    is_open: bool,
}

impl ProblemTracker {
    /// Returns the clock's step since the last call, if any, and shifts the problems by it so that they keep their age.
    pub(super) fn follow_clock(&mut self, origin_ms: i64) -> Option<i64> {
        let step_ms = origin_ms - self.origin_ms.replace(origin_ms)?;
        if step_ms.unsigned_abs() <= MAX_SKEW_MS {
            return None;
        }

        for known in self.tracked.values_mut() {
            known.first_seen_ms = known.first_seen_ms.saturating_add_signed(step_ms);
            known.problem.since_ms = known.problem.since_ms.map(|ms| ms.saturating_add_signed(step_ms));
        }
        Some(step_ms)
    }

    /// A master that `has_stepped_down` loses sight of problems, which does not resolve them.
    pub(super) fn update(&mut self, found: Vec<Problem>, now_ms: u64, has_stepped_down: bool) -> Vec<Event> {
        let mut before = take(&mut self.tracked);
        let mut events = Vec::new();
        for mut problem in found {
            let kind = problem.kind;
            let key = (KINDS.iter().position(|other| other.name == kind.name), problem.key.clone());
            if self.tracked.contains_key(&key) {
                continue;
            }

            let known = before.remove(&key);
            let first_seen_ms = known.as_ref().map_or(now_ms, |known| known.first_seen_ms.min(now_ms));
            let was_open = known.as_ref().is_some_and(|known| known.is_open);
            problem.since_ms =
                known.and_then(|known| known.problem.since_ms).or(problem.since_ms).or(Some(now_ms));

            let is_open = was_open || now_ms - first_seen_ms >= kind.delay_ms;
            if is_open && !was_open {
                let message = format!("{}. {}", problem.what, problem.cause.without_quota().why);
                events.push(Event::new(kind.name, kind.severity, problem.subject.clone(), &message));
            }
            self.tracked.insert(key, TrackedProblem { problem, first_seen_ms, is_open });
        }

        let ended = before.into_values().filter(|known| known.is_open && !has_stepped_down);
        for TrackedProblem { problem, .. } in ended {
            // It may have turned into another one, as when a disconnected agent becomes unreachable.
            let mut successors =
                (0..KINDS.len()).filter_map(|kind| self.tracked.get(&(Some(kind), problem.key.clone())));
            if !successors.any(|other| other.first_seen_ms == now_ms) {
                let duration_ms = now_ms.saturating_sub(problem.since_ms.unwrap_or(now_ms));
                let message = format!(
                    "Resolved after {}: {}",
                    DurationStyle::Approximate.format_ms(duration_ms),
                    problem.what
                );
                let mut event = Event::new("problem_resolved", Severity::Info, problem.subject, &message);
                event.duration_ms = Some(duration_ms);
                events.push(event);
            }
        }
        events
    }

    /// Returns whether a problem is about to open. After an election, the previous leader may have listed it.
    fn has_imminent(&self) -> bool {
        self.tracked
            .values()
            .any(|known| !known.is_open && known.problem.kind.delay_ms <= MAX_IMMINENT_DELAY_MS)
    }

    /// Returns the problems that have not lasted for their delay yet.
    pub(super) fn iter_delayed(&self) -> impl Iterator<Item = &Problem> {
        self.tracked.values().filter(|known| !known.is_open).map(|known| &known.problem)
    }

    pub(super) fn list_open(&self) -> Vec<Problem> {
        let open = self.tracked.values().filter(|known| known.is_open);
        let mut problems: Vec<_> = open.map(|known| known.problem.clone()).collect();
        // `STREAM_DOWN` is tracked among the warnings.
        problems.sort_by_key(|problem| problem.kind.severity != Severity::Critical);
        problems
    }
}
