//! Exhaustive crash and corruption tests on a small log: opening it either recovers everything that was acknowledged or
//! fails.

use std::collections::BTreeSet;
use std::sync::Mutex;

use rand::SeedableRng;
use rand::rngs::StdRng;
use tepui_std_ext::sync::lock;
use tepui_testkit::{require_ci_tier, scale};

use super::crash::{CrashingDisk, DiskState, DiskWrite, LogModel, WriteLoss, recover_model};
use crate::codec::LogIdRecord;
use crate::log::disk::{Commit, LogChange, LogDisk, LogTail};
use crate::log::open::check_guard;
use crate::log::redb_disk::RedbDisk;

/// The acknowledged state, and the state that was being committed when the disk failed.
struct RunOutcome {
    acknowledged: LogModel,
    in_flight: Option<LogModel>,
}

/// Runs up to `commits` commits with appends, votes, truncations and a purge.
fn run_commits(backend: &CrashingDisk, commits: usize) -> RunOutcome {
    let mut rng = StdRng::seed_from_u64(7);
    let mut outcome = RunOutcome { acknowledged: LogModel::default(), in_flight: None };
    let Ok(disk) = RedbDisk::open_backend(backend.clone()) else { return outcome };
    for _ in 0..commits {
        let (commit, after) = outcome.acknowledged.next_commit(&mut rng);
        if disk.commit(&commit).is_err() {
            outcome.in_flight = Some(after);
            return outcome;
        }
        outcome.acknowledged = after;
    }
    outcome
}

/// Visits each distinct way in which the unsynced writes can survive: none, all, each prefix, each write alone, all but
/// one, and each write torn at each sector (keeping its front or its back, with none or all of the other writes).
fn for_each_crash_state(state: &DiskState, mut visit: impl FnMut(Vec<u8>, String)) {
    let writes = &state.unsynced;
    let build = |keep: &dyn Fn(usize) -> bool, torn: Option<(usize, DiskWrite)>| {
        let mut out = state.durable.clone();
        for (i, write) in writes.iter().enumerate() {
            match &torn {
                Some((at, part)) if *at == i => part.apply(&mut out),
                _ if keep(i) => write.apply(&mut out),
                _ => {}
            }
        }
        out
    };
    for end in 0..=writes.len() {
        visit(build(&|i| i < end, None), format!("the first {end} of {} writes", writes.len()));
    }
    for (at, write) in writes.iter().enumerate() {
        visit(build(&|i| i == at, None), format!("write {at} alone"));
        visit(build(&|i| i != at, None), format!("all but write {at}"));
        let DiskWrite::Bytes(offset, bytes) = write else { continue };
        for cut in (512..bytes.len()).step_by(512) {
            let front = DiskWrite::Bytes(*offset, bytes[..cut].to_vec());
            let back = DiskWrite::Bytes(offset + cut, bytes[cut..].to_vec());
            for (part, side) in [(front, "front"), (back, "back")] {
                for others in [true, false] {
                    let text = format!("write {at} torn at {cut}, {side} kept, others {others}");
                    visit(build(&|i| others && i != at, Some((at, part.clone()))), text);
                }
            }
        }
    }
}

#[test]
fn a_crash_at_every_operation_keeps_what_was_acknowledged() {
    if !require_ci_tier() {
        return;
    }

    const COMMITS: usize = 5;
    let intact = CrashingDisk::new(Vec::new(), u64::MAX);
    run_commits(&intact, COMMITS);
    let operations = intact.0.lock().unwrap().operations;
    assert!(operations > 20, "{operations} operations");
    let (mut tried, mut interrupted) = (0, 0);
    for point in 0..operations {
        let backend = CrashingDisk::new(Vec::new(), point);
        let outcome = run_commits(&backend, COMMITS);
        interrupted += usize::from(outcome.in_flight.is_some());
        let mut seen = BTreeSet::new();
        for_each_crash_state(&backend.0.lock().unwrap(), |bytes, what| {
            if !seen.insert((bytes.len(), crc32c::crc32c(&bytes))) {
                return;
            }
            tried += 1;
            let what = format!("crash at operation {point}, {what}");
            let recovered = match RedbDisk::open_backend(CrashingDisk::new(bytes, u64::MAX)) {
                Ok(disk) => recover_model(&disk),
                // The file was never complete. A real log is created under a temporary name, so it is never opened in
                // this state.
                Err(_) if outcome.acknowledged.serial == 0 => return,
                Err(e) => panic!("{what}: rejected: {e:?}"),
            };
            let good = recovered == outcome.acknowledged || outcome.in_flight.as_ref() == Some(&recovered);
            assert!(good, "{what}: the commit was not atomic");
        });
    }
    assert!(interrupted > 10 && tried > 200, "{interrupted} commits interrupted, {tried} disks tried");
}

/// Returns a log file as a kill leaves it, and its expected contents.
fn killed_log() -> (Vec<u8>, LogModel) {
    let backend = CrashingDisk::new(Vec::new(), u64::MAX);
    let mut rng = StdRng::seed_from_u64(3);
    let disk = RedbDisk::open_backend(backend.clone()).unwrap();
    let mut model = LogModel::default();
    for _ in 0..9 {
        let (commit, after) = model.next_commit(&mut rng);
        disk.commit(&commit).unwrap();
        model = after;
    }
    let bytes = backend.0.lock().unwrap().crash(WriteLoss::All, &mut rng);
    (bytes, model)
}

/// Opens the log as a replica would. Returns true if it is intact and false if it is rejected; any other result fails
/// the test.
fn is_intact_or_rejected(bytes: Vec<u8>, model: &LogModel, what: &str) -> bool {
    let guard = LogTail { serial: model.serial, last: model.last() };
    let Ok(disk) = RedbDisk::open_backend(CrashingDisk::new(bytes, u64::MAX)) else { return false };
    let Ok(recovered) = disk.recover(usize::MAX) else { return false };
    if check_guard(recovered.tail, Some(guard)).is_err() {
        return false;
    }
    assert!(recover_model(&disk) == *model, "{what}: opened with acknowledged data lost or changed");
    true
}

/// Runs `work` with redb's panic messages suppressed. Those panics are expected and surface as errors.
fn without_panic_output<T>(work: impl FnOnce() -> T) -> T {
    static HOOK: Mutex<()> = Mutex::new(());
    let _one_at_a_time = lock(&HOOK);
    let hook = std::sync::Arc::new(std::panic::take_hook());
    let outer = std::sync::Arc::clone(&hook);
    std::panic::set_hook(Box::new(move |info| {
        if info.location().is_none_or(|l| !l.file().contains("redb")) {
            outer(info);
        }
    }));
    let result = work();
    drop(std::panic::take_hook());
    std::panic::set_hook(Box::new(move |info| hook(info)));
    result
}

/// Corrupts the header bits and every `step`th nonzero byte, then zeroes, overwrites and truncates by sector.
fn check_corruptions(step: usize) {
    let (intact, model) = killed_log();
    assert!(is_intact_or_rejected(intact.clone(), &model, "intact"));
    let (mut opened, mut rejected) = (0, 0);
    let mut check = |bytes: Vec<u8>, what: &str| {
        if is_intact_or_rejected(bytes, &model, what) { opened += 1 } else { rejected += 1 }
    };
    without_panic_output(|| {
        // At full scale, every bit of redb's header: its magic number, its flags and both commit slots.
        for (byte, bit) in (0..320).flat_map(|byte| (0..8).map(move |bit| (byte, bit))).step_by(scale(13, 1))
        {
            let mut bad = intact.clone();
            bad[byte] ^= 1 << bit;
            check(bad, &format!("byte {byte} bit {bit}"));
        }
        let written: Vec<usize> = (320..intact.len()).filter(|byte| intact[*byte] != 0).collect();
        for byte in written.iter().step_by(step) {
            let mut bad = intact.clone();
            bad[*byte] ^= 1 << (byte % 8);
            check(bad, &format!("byte {byte}"));
        }
        for at in (0..intact.len()).step_by(512) {
            let sector = at..(at + 512).min(intact.len());
            let used = intact[sector.clone()].iter().any(|byte| *byte != 0);
            if used {
                let mut bad = intact.clone();
                bad[sector.clone()].fill(0);
                check(bad, &format!("sector at {at} zeroed"));
            }
            if used || at % 16_384 == 0 {
                let mut bad = intact.clone();
                bad[sector].fill(0xa5);
                check(bad, &format!("sector at {at} overwritten"));
                check(intact[..at].to_vec(), &format!("truncated at {at}"));
                check(intact[..at + 1].to_vec(), &format!("truncated at {}", at + 1));
            }
        }
        // Overwrite each commit slot with the other.
        let (first, second) = (64..192, 192..320);
        for (from, to) in [(&first, &second), (&second, &first)] {
            let mut bad = intact.clone();
            bad.copy_within(from.clone(), to.start);
            check(bad, "one slot copied over the other");
        }
    });
    assert!(opened > 0 && rejected > 100, "too little coverage: {opened} opened, {rejected} rejected");
}

#[test]
fn corruption_is_rejected_or_harmless() {
    check_corruptions(scale(997, 97));
}

#[test]
#[ignore = "takes minutes; part of `.ci/full explore`"]
fn corruption_of_every_byte_is_rejected_or_harmless() {
    check_corruptions(1);
}

#[test]
fn the_file_does_not_grow_while_the_log_length_is_constant() {
    let backend = CrashingDisk::new(Vec::new(), u64::MAX);
    let disk = RedbDisk::open_backend(backend.clone()).unwrap();
    let mut baseline = 0;
    for round in 0..120u64 {
        let begin = round * 20;
        let entries = (begin..begin + 20).map(super::crash::entry_of_2_kib).collect();
        let mut changes = vec![LogChange::Append(entries)];
        if let Some(through) = begin.checked_sub(60) {
            changes.push(LogChange::PurgeThrough(LogIdRecord { term: 1, node: 1, index: through }));
        }
        let last = Some(LogIdRecord { term: 1, node: 1, index: begin + 19 });
        disk.commit(&Commit { changes, tail: LogTail { serial: round + 1, last } }).unwrap();
        // Only the synced file size matters, not the intermediate writes.
        let length = backend.0.lock().unwrap().durable.len();
        if round == 40 {
            baseline = length;
        }
        assert!(round < 40 || length <= baseline * 3 / 2, "{length} bytes in round {round}");
    }
}
