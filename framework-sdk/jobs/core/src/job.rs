//! One job in memory: its records, what is derived from them, and which of them are unsaved.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tepui_jobs_status::{JobEvent, WaitingCause};
use tepui_proto::discovery::{self, Instance, Service, ServicePort};
use tepui_proto::text::truncate;

use crate::context::{Context, Deadlines, JobName};
use crate::exits::ExitRecord;
use crate::expiry::JobExpiry;
use crate::indexes::IndexTable;
use crate::placement::{Demand, PlacementState, PreparedLaunches};
use crate::service::{ServiceState, StartGate};
use crate::spec::{JobKind, JobSpec, RestartPolicy};
use crate::storage::gaps::ScheduleGaps;
use crate::storage::records::{
    JobRecord, PINS_PER_PAGE, PinRecord, RecordId, TASKS_PER_PAGE, encode, push_bounded,
};
use crate::storage::store::{Change, HISTORY_LIMIT_PERCENT, RecordStore};
use crate::tasks::{Task, format_task_id};
use crate::volumes::transfers::Transfers;

pub(crate) const MAX_MESSAGE_BYTES: usize = 400;
const MAX_EVENTS: usize = 12;
const INSTANCES_PER_PAGE: usize = 64;

#[derive(Default)]
pub(crate) struct Job {
    pub(crate) name: JobName,
    pub(crate) record: JobRecord,
    pub(crate) exits: ExitRecord,
    pub(crate) expiry: JobExpiry,
    /// Every version that a record refers to. Boxed, because a map node has room for eleven.
    pub(crate) specs: BTreeMap<u64, Box<JobSpec>>,
    /// By launch number.
    pub(crate) tasks: BTreeMap<u64, Box<Task>>,
    pub(crate) prepared: PreparedLaunches,
    /// By run, for the active runs and for the latest if it can be rerun.
    pub(crate) index_tables: BTreeMap<u64, IndexTable>,
    /// By index.
    pub(crate) pins: BTreeMap<u32, PinRecord>,
    pub(crate) transfers: Transfers,
    /// While a service restarts, the launch number up to which its tasks are replaced.
    pub(crate) restart_through: Option<u64>,
    pub(crate) service: ServiceState,
    pub(crate) demand: Demand,
    pub(crate) placement: PlacementState,
    /// Why tasks wait, if not for an offer.
    pub(crate) blocked_reason: Option<WaitingReason>,
    pub(crate) next_run_at_ms: Option<u64>,
    pub(crate) gaps: ScheduleGaps,
    pub(crate) unsaved: BTreeSet<RecordId>,
    pub(crate) endpoints_changed: bool,
    /// The DNS pages as this driver last wrote them.
    pub(crate) dns_pages: Vec<Bytes>,
    pub(crate) timer_ms: Option<u64>,
}

/// Why tasks wait: the cause for programs, and the text for people.
#[derive(Clone)]
pub(crate) struct WaitingReason {
    pub(crate) cause: WaitingCause,
    pub(crate) text: Cow<'static, str>,
}

impl WaitingReason {
    pub(crate) fn new(cause: WaitingCause, text: impl Into<Cow<'static, str>>) -> Self {
        Self { cause, text: text.into() }
    }

    pub(crate) fn other(text: impl Into<Cow<'static, str>>) -> Self {
        Self::new(WaitingCause::Other, text)
    }
}

impl Job {
    pub(crate) fn spec(&self) -> &JobSpec {
        &self.specs[&self.record.version]
    }

    pub(crate) fn is_service(&self) -> bool {
        self.spec().kind == JobKind::Service
    }

    pub(crate) fn is_purged(&self) -> bool {
        self.record.purge && self.tasks.is_empty() && self.pins.is_empty() && self.transfers.is_empty()
    }

    /// Returns the job's record for a change that must be saved.
    pub(crate) fn edit(&mut self) -> &mut JobRecord {
        self.unsaved.insert(RecordId::State);
        &mut self.record
    }

    pub(crate) fn log(&mut self, at_ms: u64, message: &str) {
        let message = truncate(message, MAX_MESSAGE_BYTES).into_owned();
        push_bounded(&mut self.edit().events, JobEvent { at_ms, message }, MAX_EVENTS);
    }

    /// Compares the job with its spec: stops tasks, starts and finishes runs, and computes the demand.
    pub(crate) fn advance(&mut self, context: &mut Context) {
        let mut deadlines = Deadlines::new(context.now_ms);
        self.blocked_reason = None;
        let tasks = if self.is_service() {
            self.advance_service(context, &mut deadlines)
        } else {
            self.advance_batch(context, &mut deadlines)
        };

        self.update_demand(context, tasks, &mut deadlines);
        context.set_timer(&self.name, None, &mut self.timer_ms, deadlines.next_ms);
    }

    /// Returns the unsaved changes, in an order in which every prefix can be recovered.
    pub(crate) fn take_changes(&mut self, store: &RecordStore) -> Vec<Change> {
        self.drop_unused_versions();
        if store.used_percent() >= HISTORY_LIMIT_PERCENT && self.unsaved.contains(&RecordId::State) {
            self.record.terminated.clear();
            self.record.events.clear();
        }
        if self.is_purged() {
            self.unsaved.extend([RecordId::State, RecordId::Exits, RecordId::Gaps]);
            self.unsaved.extend(self.specs.keys().map(|&version| RecordId::Spec { version }));
            self.drop_tables(|_| true);
        }

        let may_change_names =
            self.endpoints_changed || !self.unsaved.is_empty() || self.dns_pages.is_empty();
        let unsaved = std::mem::take(&mut self.unsaved);
        let records = unsaved.into_iter().map(|id| (id.key(&self.name), self.encode_record(id)));
        let (puts, deletes): (Vec<_>, Vec<_>) = records.partition(|(_, value)| value.is_some());

        let mut changes = Vec::new();
        if std::mem::take(&mut self.endpoints_changed) {
            changes = self.encode_endpoints(store);
        }
        if may_change_names {
            changes.extend(self.take_dns_changes(store));
        }
        // A record refers only to records with lower IDs, so it is written after them and deleted before them.
        changes.extend(puts);
        changes.extend(deletes.into_iter().rev());
        changes
    }

    fn drop_unused_versions(&mut self) {
        let record = &self.record;
        let mut used = BTreeSet::from([record.version]);
        if self.is_service() {
            used.extend(record.stable_version.into_iter().chain(record.previous_version));
            used.extend(self.tasks.values().map(|task| task.record.version));
        }
        used.extend(
            record
                .runs
                .iter()
                .filter(|run| self.index_tables.contains_key(&run.status.run))
                .map(|run| run.version),
        );

        for (version, spec) in self.specs.extract_if(.., |version, _| !used.contains(version)) {
            self.unsaved.insert(RecordId::Spec { version });
            self.endpoints_changed |= !spec.routes.is_empty();
        }
    }

    fn encode_record(&self, id: RecordId) -> Option<Bytes> {
        match id {
            _ if self.is_purged() => None,
            RecordId::Spec { version } => Some(encode(&self.specs.get(&version)?.encode())),
            RecordId::Gate => (self.service.gate == StartGate::Closed).then(|| encode(&())),
            RecordId::Exits => (!self.exits.is_empty()).then(|| encode(&self.exits)),
            RecordId::Gaps => (!self.gaps.is_empty()).then(|| encode(&self.gaps)),
            RecordId::Repair => self.service.is_repair.then(|| encode(&())),
            RecordId::State => Some(encode(&self.record)),
            RecordId::Restart => Some(encode(&self.restart_through?)),
            RecordId::Indexes { run, page } => Some(encode(&self.index_tables.get(&run)?.save_page(page)?)),
            RecordId::Pins { page } => {
                let pins: Vec<_> =
                    self.pins.range(page * PINS_PER_PAGE..(page + 1) * PINS_PER_PAGE).collect();
                (!pins.is_empty()).then(|| encode(&pins))
            }
            RecordId::Reservation { index } => Some(encode(&self.placement.owners.get(&index)?.record)),
            RecordId::Transfers => (!self.transfers.is_empty()).then(|| encode(&self.transfers)),
            RecordId::Tasks { page } => {
                let launches = page * TASKS_PER_PAGE..(page + 1) * TASKS_PER_PAGE;
                let launched = self.tasks.range(launches.clone()).map(|(_, task)| &task.record);
                let prepared = self.prepared.records.range(launches).map(|(_, record)| record);
                let tasks: Vec<_> = launched.chain(prepared).collect();
                (!tasks.is_empty()).then(|| encode(&tasks))
            }
        }
    }

    fn encode_endpoints(&self, store: &RecordStore) -> Vec<Change> {
        let listed: Vec<_> =
            self.tasks.values().filter(|task| task.is_listed()).map(|task| &task.record).collect();

        // During a rollout, instances may have ports that the current version lacks.
        let versions: BTreeSet<u64> = listed.iter().map(|task| task.version).collect();
        let mut ports: Vec<ServicePort> = Vec::new();
        for spec in [self.record.version].iter().chain(&versions).map(|version| &self.specs[version]) {
            for name in &spec.task.ports {
                if ports.iter().all(|port| port.name != *name) {
                    ports.push(ServicePort::new(name, spec.routes.get(name).map(String::as_str)));
                }
            }
        }

        // No other role may take the rules that a rollback returns to.
        let rules: BTreeSet<&String> = self.specs.values().flat_map(|spec| spec.routes.values()).collect();
        let is_current = |rule: &String| ports.iter().any(|port| port.traefik_rule.as_ref() == Some(rule));
        let retained: Vec<String> = rules.into_iter().filter(|rule| !is_current(rule)).cloned().collect();

        let mut instances = listed.iter().map(|task| {
            let named = || self.specs[&task.version].task.ports.iter().zip(&task.ports);
            let number = |port: &ServicePort| {
                named().find(|(name, _)| **name == port.name).map_or(0, |(_, n)| (*n).into())
            };
            Instance::new(&format_task_id(&self.name, task), &task.host, ports.iter().map(number).collect())
        });

        let is_published = self.is_service() && !ports.is_empty() && !self.record.stopped;
        let mut changes = Vec::new();
        for page in 0.. {
            let key = format!("{}{}.{page}", discovery::KEY_PREFIX, self.name);
            let instances: Vec<_> = instances.by_ref().take(INSTANCES_PER_PAGE).collect();
            if is_published && (page == 0 || !instances.is_empty()) {
                let service = Service::new(&self.name, ports.clone(), instances);
                let service = if page == 0 { service.retaining(retained.clone()) } else { service };
                changes.push((key, Some(service.to_bytes())));
            } else if store.contains(&key) {
                // The page is left over from a longer list.
                changes.push((key, None));
            } else {
                break;
            }
        }
        changes
    }
}

/// Returns the delay after a failure that followed `failures` others.
pub(crate) fn backoff_ms(policy: RestartPolicy, failures: u16) -> u64 {
    policy.delay_ms.saturating_mul(1 << failures.min(32)).min(policy.max_delay_ms)
}
