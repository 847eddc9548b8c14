//! DNS publication: the registers from which the masters derive the names of a service and its instances.
//!
//! They are part of the commit that precedes a launch, so an instance has its name before its task starts. Page 0 has
//! no instances and is written once: its age decides between principals that use the same name in one role.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use tepui_proto::dns::{KEY_PREFIX, PlacedInstance, ServicePage};

use super::store::{Change, RecordStore};
use crate::context::JobName;
use crate::storage::job::StoredJob;
use crate::tasks::{Task, format_task_id};

const INSTANCES_PER_PAGE: usize = 64;

/// Returns the keys of the DNS pages among a driver's registers, each with its job.
pub(super) fn list_keys(records: &[(String, Bytes)]) -> Vec<(JobName, String)> {
    let keys = records.iter().map(|(key, _)| key);
    keys.filter_map(|key| {
        Some((JobName::from(key.strip_prefix(KEY_PREFIX)?.split_once('.')?.0), key.clone()))
    })
    .collect()
}

/// The pages of a job as this driver last wrote them.
#[derive(Default)]
pub(crate) struct DnsPages(Vec<Bytes>);

impl DnsPages {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the pages that differ from those that this driver has written.
    pub(crate) fn take_changes(&mut self, job: &StoredJob, store: &RecordStore) -> Vec<Change> {
        let pages = encode_dns_pages(job);
        let mut changes = Vec::new();
        for number in 0.. {
            let key = format!("{KEY_PREFIX}{}.{number}", job.name);
            let is_stored = store.contains(&key);
            match pages.get(number) {
                Some(_) if number == 0 && is_stored => {}
                Some(page) if self.0.get(number) == Some(page) => {}
                Some(page) => changes.push((key, Some(page.clone()))),
                None if is_stored => changes.push((key, None)),
                None => break,
            }
        }

        self.0 = pages;
        changes
    }
}

fn encode_dns_pages(job: &StoredJob) -> Vec<Bytes> {
    // Instances that are shutting down may still need each other.
    if !job.is_service() || (job.record.stopped && job.tasks.is_empty()) {
        return Vec::new();
    }

    // During a rollout, instances may have ports that the current version lacks.
    let versions: BTreeSet<u64> = job.tasks.values().map(|task| task.record.version).collect();
    let specs = versions.iter().chain([&job.record.version]).map(|version| &job.specs[version]);
    let ports: BTreeSet<&String> = specs.flat_map(|spec| &spec.task.ports).collect();
    let ports: Vec<String> = ports.into_iter().cloned().collect();

    let instances = list_placed_instances(job, &ports);
    let mut pages = vec![ServicePage::new(&job.name, Vec::new(), Vec::new()).to_bytes()];
    for chunk in instances.chunks(INSTANCES_PER_PAGE) {
        pages.push(ServicePage::new(&job.name, ports.clone(), chunk.to_vec()).to_bytes());
    }
    pages
}

/// Returns the instances by index. The first of an index has its name.
fn list_placed_instances(job: &StoredJob, ports: &[String]) -> Vec<PlacedInstance> {
    // A successor needs its name in order to start, while its predecessor is found through the service's name.
    let mut tasks: Vec<&Task> = job.tasks.values().map(|task| &**task).collect();
    tasks.sort_by_key(|task| (task.record.index, task.record.stop.is_some(), Reverse(task.record.launch)));

    let mut indexes = BTreeSet::new();
    let mut instances = Vec::new();
    for task in tasks {
        let record = &task.record;
        let has_name = indexes.insert(record.index);
        let instance = PlacedInstance::new(record.index, &record.agent);
        if task.is_listed() {
            let named = || job.specs[&record.version].task.ports.iter().zip(&record.ports);
            let find_number = |port: &String| {
                named().find(|(name, _)| *name == port).map_or(0, |(_, number)| u32::from(*number))
            };
            let numbers = ports.iter().map(find_number).collect();
            instances.push(instance.ready(format_task_id(&job.name, record), numbers));
        } else if has_name {
            instances.push(instance);
        }
    }

    // Between two tasks, an index with volumes is where they are.
    let is_wanted = |index: u32| !job.record.stopped && (job.spec().per_agent || index < job.record.count);
    for (&index, pin) in &job.pins {
        if is_wanted(index) && !indexes.contains(&index) {
            instances.push(PlacedInstance::new(index, &pin.agent));
        }
    }

    instances.sort_by_key(|instance| instance.index);
    instances
}
