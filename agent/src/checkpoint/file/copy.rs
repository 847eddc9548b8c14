//! Byte-for-byte copy of the journal, from which a corrupt, truncated or removed journal is repaired.
//!
//! A batch is copied once it is durable, and the copy is removed before a compaction, so it is always a prefix of
//! the journal. It is synced only with the agent's identity and volumes, which keeps a launch at one sync. What a power
//! loss takes from it is about tasks that have ended with the host.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use tepui_agent_core::checkpoint::{Kind, Record};
use tepui_std_ext::fs::{AtomicWrite, ignore_absence};

use super::{
    FORMAT_VERSION, FRAME_HEADER_BYTES, HEADER_BYTES, MAGIC, encode_frame, is_torn, read_u32, replay,
    verified_payload,
};
use crate::error::Error;

/// A copy that could not be written is tried again after this many batches.
const RETRY_BATCHES: u32 = 256;

/// The open copy. Its failure does not stop the agent, which must work on a full disk.
#[derive(Default)]
pub(super) struct JournalCopy {
    file: Option<File>,
    missed_batches: u32,
}

impl JournalCopy {
    pub(super) fn create(journal: &Path) -> Self {
        let copy = |file: &mut File| file.write_all(&fs::read(journal)?);
        match AtomicWrite::new(&path_of(journal)).write_with(copy) {
            Ok(file) => Self { file: Some(file), missed_batches: 0 },
            Err(error) => Self::give_up(journal, &error),
        }
    }

    /// Adds a batch that is durable in the journal.
    pub(super) fn append(&mut self, journal: &Path, records: &[Record], frame: &[u8]) {
        let must_sync = records.iter().any(outlives_reboot);
        let Some(file) = &mut self.file else {
            self.missed_batches += 1;
            if must_sync || self.missed_batches >= RETRY_BATCHES {
                *self = Self::create(journal);
            }
            return;
        };

        let written = file.write_all(frame).and_then(|()| if must_sync { file.sync_data() } else { Ok(()) });
        if let Err(error) = written {
            *self = Self::give_up(journal, &error);
        }
    }

    fn give_up(journal: &Path, error: &io::Error) -> Self {
        tracing::warn!(path = %path_of(journal).display(), %error, "failed to write the copy of the journal");
        let _same_fault = remove(journal);
        Self::default()
    }
}

fn outlives_reboot(record: &Record) -> bool {
    matches!(record.kind, Some(Kind::Registered(_) | Kind::Epoch(_) | Kind::Resources(_) | Kind::Masters(_)))
}

fn path_of(journal: &Path) -> PathBuf {
    journal.with_extension("copy")
}

pub(super) fn remove(journal: &Path) -> io::Result<()> {
    ignore_absence(fs::remove_file(path_of(journal)))
}

/// Restores what the journal has lost of its copy. Without a usable copy, it leaves the journal as it is.
pub(super) fn repair(path: &Path) -> Result<(), Error> {
    let mut repaired = match fs::read(path_of(path)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound || path.exists() => return Ok(()),
        // The agent would start without its state, and replace the last copy.
        Err(error) => return Err(Error::file("read", &path_of(path))(error)),
    };
    repaired.truncate(measure_intact(&repaired));
    if repaired.len() <= HEADER_BYTES {
        return Ok(());
    }

    // An older version may have written the journal since, without updating the copy.
    let journal = crate::error::shortage::retry_io(|| fs::read(path)).unwrap_or_default();
    let common = measure_intact(&journal).min(repaired.len());
    let has_other_format = read_format(&journal).is_some_and(|format| format != FORMAT_VERSION);
    if has_other_format || journal[..common] != repaired[..common] {
        return Ok(());
    }

    repaired.extend_from_slice(journal.get(repaired.len()..).unwrap_or_default());
    let intact = measure_intact(&repaired);
    if intact < repaired.len() && !is_torn(&repaired, intact) {
        // Older states of the tasks would be wrong. The masters ask about those that they still know.
        let (mut state, _) = replay(path, &repaired[..intact])?;
        state.tasks.clear();
        state.executors.clear();
        state.frameworks.clear();
        repaired.truncate(HEADER_BYTES);
        repaired.extend(encode_frame(&state.records()));
    }

    if repaired != journal {
        tracing::warn!(path = %path.display(), "the journal is corrupt or incomplete; repairing it from its copy");
        AtomicWrite::new(path).write(&repaired).map_err(Error::file("repair", path))?;
    }
    Ok(())
}

fn read_format(bytes: &[u8]) -> Option<u32> {
    read_u32(bytes.strip_prefix(MAGIC)?, 0)
}

/// Returns the length of the header and the batches up to the first that is not intact.
fn measure_intact(bytes: &[u8]) -> usize {
    if read_format(bytes) != Some(FORMAT_VERSION) {
        return 0;
    }

    let mut at = HEADER_BYTES;
    while let Some(payload) = verified_payload(bytes, at) {
        at += FRAME_HEADER_BYTES + payload.len();
    }
    at
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use tepui_agent_core::checkpoint::{Accepted, FORMAT, Registered, Resources, State};
    use tepui_proto::v1;

    use super::*;
    use crate::checkpoint::JournalFile;

    fn append(journal: &mut JournalFile, kind: Kind) {
        journal.append(&[Record { format: FORMAT, kind: Some(kind) }]).unwrap();
    }

    /// Returns the state of a new journal, and how much of its copy is synced.
    fn write_journal(path: &Path) -> (State, usize) {
        let mut journal = JournalFile::open_with_copy(path).unwrap();
        let registered = Registered { agent_id: "S0".to_owned(), ..Default::default() };
        append(&mut journal, Kind::Registered(Box::new(registered)));
        journal.rewrite().unwrap();
        append(&mut journal, Kind::Resources(Resources { version: 3, ..Default::default() }));
        let synced = journal.bytes as usize;

        for launch_seq in 1..=4_u64 {
            let task_id = Some(v1::TaskId { value: Some(launch_seq.to_string()) });
            let info = Some(v1::TaskInfo { task_id, ..Default::default() });
            append(
                &mut journal,
                Kind::Accepted(Box::new(Accepted { launch_seq, info, ..Default::default() })),
            );
        }
        (journal.state().clone(), synced)
    }

    #[test]
    fn damage_sweep_of_the_journal_and_its_copy_loses_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let (state, _) = write_journal(&path);
        let copies = [path.clone(), path_of(&path)];
        let intact = fs::read(&copies[1]).unwrap();

        for seed in 0..tepui_testkit::scale(48, 2_000) {
            let mut rng = StdRng::seed_from_u64(seed);
            copies.iter().for_each(|copy| fs::write(copy, &intact).unwrap());
            let victim = &copies[seed as usize % 2];
            let at = rng.random_range(0..intact.len());
            let mut flipped = intact.clone();
            flipped[at] ^= 1 << rng.random_range(0..8);
            match seed / 2 % 8 {
                0 => fs::remove_file(victim).unwrap(),
                1 | 2 => fs::write(victim, &intact[..at]).unwrap(),
                _ => fs::write(victim, flipped).unwrap(),
            }

            match JournalFile::open_with_copy(&path) {
                Ok(journal) => assert_eq!(journal.state(), &state, "seed {seed}"),
                Err(error) => assert!(matches!(error, Error::UnknownFormat { .. }), "seed {seed}: {error}"),
            }
        }
    }

    #[test]
    fn corruption_beyond_the_synced_copy_keeps_the_identity_and_the_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let (state, synced) = write_journal(&path);
        let mut bytes = fs::read(&path).unwrap();
        fs::write(path_of(&path), &bytes[..synced]).unwrap();
        let at = synced.midpoint(bytes.len()) - 1;
        bytes[at] ^= 1;
        fs::write(&path, bytes).unwrap();

        let repaired = JournalFile::open_with_copy(&path).unwrap().state().clone();
        assert_eq!((repaired.agent_id, repaired.resources), (state.agent_id, state.resources));
        assert!(repaired.tasks.is_empty());
    }

    #[test]
    fn a_copy_that_an_earlier_release_has_left_behind_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        write_journal(&path);
        let stale = fs::read(path_of(&path)).unwrap();
        append(&mut JournalFile::open(&path).unwrap(), Kind::Epoch(9));
        fs::write(path_of(&path), stale).unwrap();

        assert_eq!(JournalFile::open_with_copy(&path).unwrap().state().epoch, 9);
    }

    #[test]
    fn an_unreadable_copy_is_an_error_only_if_the_journal_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        write_journal(&path);
        fs::remove_file(path_of(&path)).unwrap();
        std::os::unix::fs::symlink(path_of(&path), path_of(&path)).unwrap();
        repair(&path).unwrap();

        fs::remove_file(&path).unwrap();
        assert!(matches!(JournalFile::open_with_copy(&path), Err(Error::File { .. })));
        assert!(!path.exists());
    }
}
