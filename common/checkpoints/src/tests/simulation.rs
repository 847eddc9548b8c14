//! Seeded simulation of a driver, its clients and two to five masters with lagging registries.
//!
//! The faults are lost, repeated and corrupted requests, kills and power cuts at any call to the disk, read errors,
//! bit rot, and masters that are removed without waiting for repair. None destroys the voters' last copy of a file.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::master::{CommittedState, SimulatedMaster};
use crate::local::{CheckpointLimits, GARBAGE_GRACE, LocalStore, WriteOrigin};
use crate::protocol::MasterView;
use crate::quorum::QuorumTally;
use crate::{Checksum, DEAD_LETTERS, FileId, Refusal, Retention, StoreId, StoreRecord};

const STEPS: usize = 500;
const MAX_REQUESTS: usize = 6;
const DRIVER: &str = "job";
const STATE: &str = "state";

/// The error describes the invariant that was violated.
type Verdict<T = ()> = Result<T, String>;

macro_rules! ensure {
    ($condition:expr, $($message:tt)*) => {
        let holds = $condition;
        if !holds {
            return Err(format!($($message)*));
        }
    };
}

/// Runs one seed, and returns the number of acknowledged writes.
pub(super) fn run(seed: u64) -> Verdict<usize> {
    let mut cluster = SimulatedCluster::new(seed);
    for _ in 0..STEPS {
        cluster.step()?;
    }
    cluster.check_convergence()?;
    Ok(cluster.acknowledged.len())
}

#[derive(Clone, Copy, PartialEq)]
enum RequestKind {
    Write,
    /// Of a file that was acknowledged before.
    Read,
}

struct ClientRequest {
    kind: RequestKind,
    file: FileId,
    tally: QuorumTally,
    stored_on: BTreeSet<u64>,
    /// The latest position in the log of a master that has responded.
    position: usize,
}

struct SimulatedCluster {
    rng: SmallRng,
    now: Duration,
    log: Vec<CommittedState>,
    masters: BTreeMap<u64, SimulatedMaster>,
    requests: Vec<ClientRequest>,
    record: StoreRecord,
    /// Source of file numbers, store IDs and node IDs.
    counter: u64,
    /// The model, which shares no code with the retention rules.
    floor: String,
    live: BTreeSet<FileId>,
    released: BTreeSet<FileId>,
    acknowledged: BTreeSet<FileId>,
    markers: Vec<FileId>,
}

fn content_of(file: &FileId) -> Vec<u8> {
    if file.purged_directory().is_some() { Vec::new() } else { file.to_string().into_bytes() }
}

fn copy_of(file: &FileId) -> Vec<u8> {
    let content = content_of(file);
    [Checksum::of(&content).to_header(), content].concat()
}

fn name_of(number: u64) -> String {
    format!("b{number:05}")
}

impl SimulatedCluster {
    fn new(seed: u64) -> Self {
        let voters = (1..=3).map(|node| (node, String::new())).collect();
        let membership = MasterView { voters, ..MasterView::default() };
        let mut cluster = Self {
            rng: SmallRng::seed_from_u64(seed),
            now: Duration::ZERO,
            log: vec![CommittedState { membership, ..CommittedState::default() }],
            masters: (1..=3).map(|node| (node, SimulatedMaster::new(CheckpointLimits::default()))).collect(),
            requests: Vec::new(),
            record: StoreRecord::new("first".to_owned(), String::new()),
            counter: 10,
            floor: String::new(),
            live: BTreeSet::new(),
            released: BTreeSet::new(),
            acknowledged: BTreeSet::new(),
            markers: Vec::new(),
        };
        cluster.commit_register(cluster.record.encode());
        cluster
    }

    fn step(&mut self) -> Verdict {
        self.now += Duration::from_secs(1);
        self.counter += 1;
        let node = *self.masters.keys().choose(&mut self.rng).unwrap();

        match self.rng.random_range(0..200) {
            0..12 => self.start_write(),
            12..28 => self.start_read(),
            28..34 => self.retain()?,
            34..36 => self.purge(),
            36..48 => self.change_membership(node),
            48..58 => self.corrupt(node),
            58..64 => self.masters.get_mut(&node).unwrap().catch_up(&self.log),
            64..66 => self.pause(node),
            66 => self.commit_register(b"the format of a later release".to_vec()),
            67 if self.rng.random_ratio(1, 3) => self.replace_store(),
            68 => {
                for node in self.list_nodes() {
                    self.masters[&node].local.disk().cut_power(&mut self.rng);
                    self.restart(node)?;
                }
            }
            _ => self.work_under_faults(node)?,
        }
        Ok(())
    }

    fn work_under_faults(&mut self, node: u64) -> Verdict {
        let disk = self.masters[&node].local.disk().clone();
        let is_killed = self.rng.random_ratio(1, 8);
        disk.0.borrow_mut().calls_left = is_killed.then(|| self.rng.random_range(0..12));
        disk.0.borrow_mut().fails_reads = self.rng.random_ratio(1, 6);

        match self.rng.random_range(0..12) {
            0 => self.collect(node)?,
            1 => self.repair(node)?,
            _ => self.deliver(node)?,
        }

        disk.0.borrow_mut().fails_reads = false;
        if !is_killed {
            return Ok(());
        }
        if self.rng.random() {
            disk.cut_power(&mut self.rng);
        }
        self.restart(node)
    }

    fn restart(&mut self, node: u64) -> Verdict {
        let master = self.masters.get_mut(&node).unwrap();
        let disk = master.local.disk().clone();
        if self.rng.random_ratio(1, 4) {
            // The recovery is killed too.
            disk.0.borrow_mut().calls_left = Some(self.rng.random_range(0..25));
            drop(LocalStore::open(disk.clone(), CheckpointLimits::default()));
        }

        disk.0.borrow_mut().calls_left = None;
        master.local = LocalStore::open(disk, CheckpointLimits::default()).unwrap();
        master.applied = self.rng.random_range(0..=master.applied);
        master.has_caught_up = false;
        master.paused_until = Duration::ZERO;
        self.check_promises(node)
    }

    fn start_write(&mut self) {
        let directory = if self.rng.random_ratio(1, 4) { DEAD_LETTERS } else { STATE };
        let file = self.store().join(directory).unwrap().join(&name_of(self.counter)).unwrap();
        self.live.insert(file.clone());
        self.start_request(RequestKind::Write, file);
    }

    fn start_read(&mut self) {
        if let Some(file) = self.live.intersection(&self.acknowledged).choose(&mut self.rng).cloned() {
            self.start_request(RequestKind::Read, file);
        }
    }

    fn start_request(&mut self, kind: RequestKind, file: FileId) {
        if self.requests.len() == MAX_REQUESTS {
            self.requests.remove(0);
        }
        let tally = QuorumTally::default();
        self.requests.push(ClientRequest { kind, file, tally, stored_on: BTreeSet::new(), position: 0 });
    }

    /// Lets a master serve one of the requests in progress.
    fn deliver(&mut self, node: u64) -> Verdict {
        let Some(index) = (0..self.requests.len()).choose(&mut self.rng) else { return Ok(()) };
        let file = self.requests[index].file.clone();
        let Some(record) = self.masters.get_mut(&node).unwrap().find_record(&file, &self.log) else {
            self.requests.remove(index);
            return Ok(());
        };

        let result = match self.requests[index].kind {
            RequestKind::Write => {
                let is_garbled = self.rng.random_ratio(1, 20);
                self.write(node, &file, WriteOrigin::Client(&record), is_garbled)?
            }
            RequestKind::Read => {
                let local = &self.masters[&node].local;
                self.read(node, &file)?.or_else(|refusal| local.ensure_live(&file, &record).and(Err(refusal)))
            }
        };
        if matches!(result, Err(Refusal::Unavailable(_))) || self.rng.random_ratio(1, 10) {
            return Ok(());
        }

        let applied = self.masters[&node].applied;
        let mut request = self.requests.remove(index);
        if result.is_ok() {
            request.stored_on.insert(node);
        }
        request.position = request.position.max(applied);
        request.tally.record(MasterView { node, ..self.log[applied].membership.clone() }, result);
        self.judge(request)
    }

    /// Checks the client's conclusion, or lets the request continue.
    fn judge(&mut self, request: ClientRequest) -> Verdict {
        let outcome = match request.kind {
            RequestKind::Write => request.tally.decide_write(),
            RequestKind::Read if request.stored_on.is_empty() => request.tally.decide_failed_read().map(Err),
            RequestKind::Read => return Ok(()),
        };

        match outcome {
            None => self.requests.push(request),
            Some(Err(refusal)) => {
                ensure!(!self.live.contains(&request.file), "{} is live, but: {refusal}", request.file);
            }
            Some(Ok(())) => {
                let voters = &self.log[request.position].membership.voters;
                let copies = voters.keys().filter(|node| request.stored_on.contains(*node)).count();
                ensure!(2 * copies > voters.len(), "{} was acknowledged without a majority", request.file);
                self.acknowledged.insert(request.file);
            }
        }
        Ok(())
    }

    fn write(
        &mut self,
        node: u64,
        file: &FileId,
        origin: WriteOrigin<'_>,
        is_garbled: bool,
    ) -> Verdict<Result<(), Refusal>> {
        let mut content = content_of(file);
        let checksum = Checksum::of(&content);
        if is_garbled {
            content.reverse();
        }

        let master = self.masters.get_mut(&node).unwrap();
        let result = master.write(file, checksum, &content, origin, &self.log[master.applied], self.now);
        if result.is_ok() {
            let is_durable = master.local.disk().is_durable(&file.to_string(), &copy_of(file));
            ensure!(is_durable, "master {node} reports {file} as stored without a durable copy");
            master.promised.insert(file.clone());
        }
        Ok(result)
    }

    fn read(&self, node: u64, file: &FileId) -> Verdict<Result<(), Refusal>> {
        let master = &self.masters[&node];
        let result = master.read(file);
        match &result {
            Ok(content) => {
                ensure!(*content == content_of(file), "master {node} serves wrong content for {file}");
            }
            Err(Refusal::Absent | Refusal::Corrupt) if self.live.contains(file) => {
                ensure!(!master.promised.contains(file), "master {node} denies having {file}");
            }
            Err(_) => {}
        }
        Ok(result.map(drop))
    }

    fn repair(&mut self, node: u64) -> Verdict {
        let master = &self.masters[&node];
        let digests = master.local.compute_digests();
        let others = self.masters.iter().filter(|(other, _)| **other != node);
        let inventories = others.map(|(other, peer)| (*other, peer.local.take_inventory(&digests))).collect();

        let plan = master.local.plan_repair(&self.log[master.applied], &inventories);
        for (file, sources) in plan.missing {
            for source in sources {
                if self.read(source, &file)?.is_ok()
                    && self.write(node, &file, WriteOrigin::Repair, false)?.is_ok()
                {
                    break;
                }
            }
        }
        Ok(())
    }

    fn collect(&mut self, node: u64) -> Verdict {
        let master = self.masters.get_mut(&node).unwrap();
        let before = (self.now < master.paused_until).then(|| master.local.disk().list_files());

        let _killed = master.local.collect(&self.log[master.applied], self.now, GARBAGE_GRACE);
        let unknown = master.local.list_unknown(&self.log[master.applied]);
        if !unknown.is_empty() {
            master.catch_up(&self.log);
            let _killed = master.local.collect_stores(&unknown, &self.log[master.applied], self.now);
        }

        let is_unchanged = |before: Vec<String>| master.local.disk().list_files() == before;
        ensure!(before.is_none_or(is_unchanged), "master {node} has deleted files during a pause");
        self.check_promises(node)
    }

    fn pause(&mut self, node: u64) {
        let master = self.masters.get_mut(&node).unwrap();
        master.paused_until = self.now + Duration::from_secs(60);
        master.local.pause_collection(master.paused_until);
    }

    /// Commits a rule, which may try to lower the floor or to keep a released file.
    fn retain(&mut self) -> Verdict {
        let directory = self.store().join(STATE).unwrap();
        let names = |files: &BTreeSet<FileId>| -> Vec<String> {
            files.iter().filter(|file| file.directory == directory).map(|file| file.name.clone()).collect()
        };

        let floor = name_of(self.counter.saturating_sub(self.rng.random_range(0..120)));
        let mut keep = names(&self.live);
        keep.retain(|name| *name < floor && self.rng.random());
        if self.rng.random_ratio(1, 8) {
            keep.extend(names(&self.released).pop());
        }
        let discard =
            names(&self.live).pop().filter(|name| *name > self.floor && self.rng.random_ratio(1, 4));

        let rule = Retention::new(&floor, keep.clone()).discard(discard.clone());
        let Ok(Some(next)) = self.record.advance(&[(STATE, rule)]) else { return Ok(()) };
        for name in names(&self.released) {
            ensure!(next.rules[STATE].is_garbage(&name), "the released file {name} is live again");
        }

        let is_in_force = floor >= self.floor;
        self.release(|file| {
            let is_covered = (is_in_force && file.name < floor) || discard.as_ref() == Some(&file.name);
            file.directory == directory && is_covered && !keep.contains(&file.name)
        });
        self.floor = floor.max(self.floor.clone());
        self.record = next;
        self.commit_register(self.record.encode());
        Ok(())
    }

    fn purge(&mut self) {
        let directory = self.store().join(DEAD_LETTERS).unwrap();
        let bound = name_of(self.counter.saturating_sub(self.rng.random_range(0..120)));
        self.release(|file| file.directory == directory && file.name < bound);

        let marker = directory.to_purge_marker(&bound).unwrap();
        self.markers.push(marker.clone());
        self.start_request(RequestKind::Write, marker);
    }

    /// Evicts the driver, and lets another one take its name.
    fn replace_store(&mut self) {
        self.release(|_| true);
        self.floor.clear();
        self.record = StoreRecord::new(self.counter.to_string(), String::new());
        self.commit_register(self.record.encode());
    }

    fn release(&mut self, is_released: impl Fn(&FileId) -> bool) {
        self.released.extend(self.live.extract_if(.., |file| is_released(file)));
    }

    fn corrupt(&mut self, node: u64) {
        let promised = self.masters[&node].promised.intersection(&self.live);
        let Some(file) = promised.choose(&mut self.rng).cloned() else { return };

        // A read cannot see a file that is repaired behind it and then rots ahead of it.
        let is_being_read =
            self.requests.iter().any(|request| request.kind == RequestKind::Read && request.file == file);
        if !is_being_read && self.has_other_copy(node, &file) {
            let master = self.masters.get_mut(&node).unwrap();
            master.local.disk().corrupt(&file.to_string(), &mut self.rng);
            master.promised.remove(&file);
        }
    }

    fn change_membership(&mut self, node: u64) {
        let mut next = self.log.last().unwrap().clone();
        let members = &mut next.membership;
        let leader = *members.voters.keys().find(|voter| **voter != node).unwrap();
        let is_dispensable =
            self.masters[&node].promised.intersection(&self.live).all(|file| self.has_other_copy(node, file));

        if let Some((learner, address)) = members.learners.pop_first() {
            members.voters.insert(learner, address);
        } else if members.voters.len() > 2 && is_dispensable && self.rng.random_ratio(2, 3) {
            members.voters.remove(&node);
            self.masters.remove(&node);
        } else if self.masters.len() < 5 {
            members.learners.insert(self.counter, String::new());
            self.masters.insert(self.counter, SimulatedMaster::new(CheckpointLimits::default()));
        }

        // A change is committed only if a majority has the previous one.
        for voter in members.voters.keys().take(members.voters.len() / 2 + 1) {
            self.masters.get_mut(voter).unwrap().catch_up(&self.log);
        }
        members.index = self.log.len() as u64;
        self.log.push(next);
        self.masters.get_mut(&leader).unwrap().catch_up(&self.log);
    }

    fn has_other_copy(&self, node: u64, file: &FileId) -> bool {
        let mut voters = self.log.last().unwrap().membership.voters.keys();
        voters.any(|other| *other != node && self.masters[other].promised.contains(file))
    }

    fn commit_register(&mut self, value: Vec<u8>) {
        let mut next = self.log.last().unwrap().clone();
        next.registers.insert(DRIVER, value);
        self.log.push(next);
    }

    fn check_promises(&self, node: u64) -> Verdict {
        let master = &self.masters[&node];
        for file in master.promised.intersection(&self.live) {
            let copy = master.local.disk().peek(&file.to_string());
            ensure!(copy == Some(copy_of(file)), "master {node} has lost {file}");
        }
        Ok(())
    }

    /// Without further faults, every master must get every acknowledged live file, and delete all garbage.
    fn check_convergence(&mut self) -> Verdict {
        self.commit_register(self.record.encode());
        let nodes = self.list_nodes();
        for marker in self.markers.clone() {
            self.write(nodes[0], &marker, WriteOrigin::Repair, false)?.unwrap();
        }

        for node in nodes {
            self.masters.get_mut(&node).unwrap().catch_up(&self.log);
            for file in &self.live {
                let _scrubbed = self.read(node, file)?;
            }
        }

        for node in self.list_nodes() {
            self.repair(node)?;
            for _ in 0..2 {
                self.now += Duration::from_secs(100);
                self.collect(node)?;
            }

            for file in self.live.intersection(&self.acknowledged) {
                ensure!(self.read(node, file)?.is_ok(), "master {node} has not repaired {file}");
            }
            let local = &self.masters[&node].local;
            let paths = local.disk().list_files();
            ensure!(
                local.measure().0 == paths.len() as u64,
                "the index of master {node} differs from its disk"
            );
            for file in &self.released {
                ensure!(!paths.contains(&file.to_string()), "master {node} has not collected {file}");
            }
        }
        Ok(())
    }

    fn store(&self) -> StoreId {
        StoreId::new(DRIVER, &self.record.id).unwrap()
    }

    fn list_nodes(&self) -> Vec<u64> {
        self.masters.keys().copied().collect()
    }
}
