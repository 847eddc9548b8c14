//! A seeded model of the whole protocol. Drivers take any step that the machine permits, in any order. They die at any
//! moment or linger beside their successors, and their writes are delayed, repeated or never answered.

use std::collections::BTreeMap;
use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::super::{CommitProtocol, Proposal, Rejection, StoredVersion, WriteResponse};
use super::{FILE, make_plan, new_state, run_slots};
use crate::storage::StorageLocation;
use crate::storage::register::{self, CasOutcome, JobState, OutputFile, Versioned};

const SEEDS: u64 = 60;
const STEPS: usize = 400;

/// What outlives the drivers. Every change checks the invariants.
struct World {
    stored: JobState,
    register: Option<Versioned>,
    /// Writes of older generations are rejected, unless the masters do not fence.
    generation: u64,
    is_fencing: bool,
    /// The published output by batch.
    sink: BTreeMap<u64, Vec<OutputFile>>,
}

/// A write that the masters may apply at any later time.
#[derive(Clone)]
struct Request {
    generation: u64,
    expected: u64,
    bytes: Vec<u8>,
}

struct Driver {
    generation: u64,
    protocol: CommitProtocol,
    has_claimed: bool,
    pending: Option<(Proposal, Request)>,
}

/// How often the seeds have reached the cases that the test is for.
#[derive(Debug, Default)]
struct Coverage {
    commits: u64,
    dropped_plans: u64,
    lost_responses: u64,
    premature_commits: u64,
    fenced: u64,
    superseded: u64,
}

fn read_offset(state: &JobState) -> u64 {
    state.committed.position.get(FILE).map_or(0, |at| at.offset)
}

impl World {
    fn apply(&mut self, request: &Request) -> CasOutcome {
        let version = self.register.as_ref().map_or(0, |register| register.version);
        if self.is_fencing && request.generation < self.generation {
            return CasOutcome::Fenced { generation: self.generation };
        }
        if request.expected != version {
            return CasOutcome::Conflict { version };
        }

        let next = register::decode(&request.bytes, &StorageLocation::local(Path::new("/unused"))).unwrap();
        self.check_transition(&next);
        self.stored = next;
        self.register = Some(Versioned { version: version + 1, value: request.bytes.clone() });
        CasOutcome::Ok { version: version + 1 }
    }

    fn check_transition(&self, next: &JobState) {
        let old = &self.stored;
        let batch = old.committed.batch;
        assert!(next.generation >= old.generation, "an old driver has overwritten a newer one");
        assert!(!next.published || self.sink.contains_key(&next.committed.batch), "not published yet");
        assert_eq!(next.totals.records, read_offset(next));

        if next.committed.batch == batch {
            assert_eq!(next.committed, old.committed);

            let revise = |state: &JobState| state.sections.definition.revisions.suffix(batch + 1);
            assert!(old.plan.is_none() || next.plan == old.plan || revise(next) != revise(old));
            return;
        }

        assert_eq!(next.committed.batch, batch + 1);
        assert!(batch == 0 || self.sink.contains_key(&batch), "the output of batch {batch} is lost");
        if let Some(plan) = &old.plan {
            assert_eq!(next.committed.position, plan.after, "the stored plan did not run");
        }
    }

    fn publish(&mut self, state: &JobState) {
        let committed = &state.committed;
        assert!(committed.batch <= self.stored.committed.batch, "uncommitted output is published");

        let published = self.sink.entry(committed.batch).or_insert_with(|| committed.outputs.clone());
        assert_eq!(*published, committed.outputs, "a batch has two results");
    }
}

impl Driver {
    fn launch(world: &mut World) -> Self {
        world.generation += 1;
        let generation = world.generation;
        let protocol = CommitProtocol::new(generation, new_state());
        Self { generation, protocol, has_claimed: false, pending: None }
    }

    /// Takes one step. An error ends the driver.
    fn step(&mut self, world: &mut World, rng: &mut StdRng, seen: &mut Coverage) -> Result<(), Rejection> {
        if let Some((proposal, request)) = self.pending.take() {
            return self.await_response(proposal, &request, world, seen);
        }
        if !self.has_claimed {
            let number = world.register.as_ref().map_or(0, |register| register.version);
            let version = StoredVersion { number, spilled: Vec::new() };
            self.send(self.protocol.claim(world.stored.clone(), version)?);
            return Ok(());
        }

        let mut next = self.protocol.propose();
        match (rng.random_range(0..10), self.protocol.plan.clone()) {
            (0..3, _) => {
                world.publish(&self.protocol);
                self.protocol.on_published();
            }
            (3, _) => self.protocol.propose_publication().into_iter().for_each(|next| self.send(next)),
            (4, Some(_)) => {
                seen.dropped_plans += 1;
                next.drop_plan();
                self.send(next);
            }
            (_, Some(plan)) if next.commit(&run_slots(&plan)).is_err() => seen.premature_commits += 1,
            (_, Some(_)) => {
                if rng.random_bool(0.5) {
                    add_plan(&mut next, rng);
                }
                self.send(next);
            }
            (choice, None) => {
                add_plan(&mut next, rng);
                if choice < 7 { self.protocol.hold(next) } else { self.send(next) }
            }
        }
        Ok(())
    }

    fn send(&mut self, proposal: Proposal) {
        let bytes = register::encode_whole(&proposal).unwrap().unwrap();
        let request = Request { generation: self.generation, expected: proposal.base().number, bytes };
        self.pending = Some((proposal, request));
    }

    fn await_response(
        &mut self,
        proposal: Proposal,
        request: &Request,
        world: &mut World,
        seen: &mut Coverage,
    ) -> Result<(), Rejection> {
        let outcome = world.apply(request);
        let found = world.register.clone();
        let bytes = request.bytes.clone();
        let response = WriteResponse { proposal, bytes, spilled: Vec::new(), outcome, found };

        match self.protocol.on_response(response) {
            Err(Rejection::Superseded { .. }) if !self.has_claimed => return Ok(()),
            result => result?,
        }
        assert_eq!(*self.protocol, world.stored);
        seen.lost_responses += u64::from(matches!(outcome, CasOutcome::Conflict { .. }));
        self.has_claimed = true;
        Ok(())
    }
}

fn add_plan(next: &mut Proposal, rng: &mut StdRng) {
    let start = read_offset(next);
    let middle = start + rng.random_range(1..5);
    let plan = make_plan(next.committed.batch + 1, &[start, middle, middle + rng.random_range(1..5)]);
    next.plan(plan).unwrap();
}

fn run_seed(seed: u64, seen: &mut Coverage) {
    let mut rng = StdRng::seed_from_u64(seed);
    let is_fencing = seed.is_multiple_of(2);
    let mut world =
        World { stored: new_state(), register: None, generation: 0, is_fencing, sink: BTreeMap::new() };
    let mut drivers: Vec<Driver> = Vec::new();
    let mut delayed: Vec<Request> = Vec::new();

    for _ in 0..STEPS {
        if drivers.is_empty() || rng.random_bool(0.03) {
            drivers.push(Driver::launch(&mut world));
        }
        let index = rng.random_range(0..drivers.len());
        let request = drivers[index].pending.as_ref().map(|(_, request)| request.clone());

        match rng.random_range(0..100) {
            0..2 => {
                drivers.swap_remove(index);
                delayed.extend(request);
            }
            // The write arrives, but its response does not. The driver sends it again.
            2..12 => request.iter().for_each(|request| _ = world.apply(request)),
            12..16 => delayed.pop().iter().for_each(|request| _ = world.apply(request)),
            _ => {
                let Err(rejection) = drivers[index].step(&mut world, &mut rng, seen) else { continue };
                assert!(
                    drivers.swap_remove(index).generation < world.generation,
                    "the newest driver has failed"
                );
                match rejection {
                    Rejection::Fenced { .. } => seen.fenced += 1,
                    Rejection::Superseded { .. } => seen.superseded += 1,
                }
            }
        }
    }

    // A last driver publishes what the register has.
    let stored = world.stored.clone();
    world.publish(&stored);
    seen.commits += stored.committed.batch;

    let mut records = 0;
    for file in world.sink.values().flatten() {
        assert_eq!(file.published, records.to_string(), "records are missing or repeated");
        records += file.rows;
    }
    assert_eq!(records, read_offset(&stored));
}

#[test]
fn each_record_is_published_once_whichever_drivers_die_or_linger() {
    let mut seen = Coverage::default();
    for seed in 0..SEEDS {
        println!("seed {seed}");
        run_seed(seed, &mut seen);
    }

    let Coverage { commits, dropped_plans, lost_responses, premature_commits, fenced, superseded } = seen;
    let counts = [commits, dropped_plans, lost_responses, premature_commits, fenced, superseded];
    assert!(counts.iter().all(|count| *count >= SEEDS), "{seen:?}");
}
