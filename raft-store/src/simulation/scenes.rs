//! Moments that chance rarely brings about, staged for the bugs that show only then.
//!
//! Owns what happens to the leader in each. The laws that judge it are those of every run.

use super::agenda::Fault;
use super::machine::{Command, Effect, lock};
use super::world::World;
use super::{Mutant, Settings, Violation, context};
use crate::types;

/// So long a leader is not heard, in milliseconds: others elect within that, and it does not give up by itself yet.
const MUTE_MS: u64 = 900;

/// What happens to the replica of this number, which leads.
pub(super) type Scene = fn(&mut World, u64) -> Result<(), String>;

/// Returns the law that a bug breaks in its scene; nothing if it has no scene, or is not noticed there.
pub fn staged(mutant: Mutant) -> Option<Violation> {
    let scene = of(mutant)?;
    // Every fourth seed has short logs, and so snapshots.
    (4..=60).step_by(4).find_map(|seed| {
        let what = play(scene, seed, Some(mutant)).err()?;
        Some(Violation { seed, at_ms: 0, what, faults: Vec::new() })
    })
}

pub(super) fn of(mutant: Mutant) -> Option<Scene> {
    match mutant {
        Mutant::RefuseReplaced => Some(muted),
        Mutant::ForgetPlace => Some(restarted),
        Mutant::IgnoreTerm => Some(late_command),
        _ => None,
    }
}

/// Plays a scene with three replicas that have been at work for a second.
pub(super) fn play(scene: Scene, seed: u64, mutant: Option<Mutant>) -> Result<(), String> {
    let _context = context::enter(seed, mutant);
    let mut world = World::new(seed, Settings { replicas: Some(3), ..Settings::default() });
    world.found()?;
    go_on(&mut world, 1_000)?;
    let leader = world.leading().keys().next().copied().ok_or("nobody leads")?;
    scene(&mut world, leader)
}

fn go_on(world: &mut World, ms: u64) -> Result<(), String> {
    (0..ms).try_for_each(|_| world.step())
}

/// It hears the others elect and replace what its clients still wait for, and must not tell them that this has no effect. They are told so only
/// if the first message of the new leader does both: otherwise its lead has ended by then, and with it their wait.
fn muted(world: &mut World, leader: u64) -> Result<(), String> {
    world.begin(Fault::Mute(leader), MUTE_MS);
    go_on(world, MUTE_MS)
}

fn restarted(world: &mut World, leader: u64) -> Result<(), String> {
    world.crash(leader, 10);
    go_on(world, 100)
}

/// A command of the term before reaches raft only now, as if it had stood in raft's queue while the lead was lost and won again.
fn late_command(world: &mut World, leader: u64) -> Result<(), String> {
    let term = world.leading().get(&leader).ok_or("it does not lead")?.term - 1;
    let effect = Effect::Add { counter: 0, amount: 1 };
    let command = Command { client: u32::MAX, number: 1, attempt: u64::MAX, term, effect };
    lock(&world.checks).refused(command.attempt, None);
    let process = world.replicas.get(&leader).and_then(|one| one.process.as_ref()).ok_or("it is down")?;
    let raft = process.store.raft();
    process.spawn(
        async move { drop(raft.client_write(types::Command { term, bytes: command.encode() }).await) },
    );
    go_on(world, 200)
}
