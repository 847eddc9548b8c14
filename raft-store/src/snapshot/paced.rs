//! Rate-limited, blocking file writer for snapshots. It syncs in small chunks, because one fsync of hundreds of
//! megabytes would delay the log's syncs.
//!
//! Before each chunk it checks that the store is still open and that there is enough free space, so that a snapshot
//! alone never makes the disk count as full.

use std::fs::File;
use std::io::{self, Write};
use std::thread;
use std::time::{Duration, Instant};

use super::works::Works;
use crate::space::Floor;

/// Bytes between syncs.
const PORTION: u64 = 4 << 20;
/// Maximum write rate in bytes per second.
const RATE: u64 = 150 << 20;

/// A rate-limited writer that syncs after every chunk.
pub(super) struct Paced {
    file: File,
    floor: Floor,
    works: Works,
    began: Instant,
    written: u64,
    synced: u64,
}

impl Paced {
    /// # Errors
    /// Fails if there is not enough free space for the first chunk.
    pub(super) fn new(file: File, floor: Floor, works: Works) -> io::Result<Paced> {
        floor.check_for(PORTION)?;
        Ok(Paced { file, floor, works, began: Instant::now(), written: 0, synced: 0 })
    }

    /// Syncs the whole file.
    pub(super) fn finish(self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn rest(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        self.synced = self.written;
        self.floor.check_for(PORTION)?;
        self.works.go_on()?;
        if let Some(ahead) = due(self.written).checked_sub(self.began.elapsed()) {
            thread::sleep(ahead);
        }
        Ok(())
    }
}

/// Returns the minimum time that writing `bytes` may take.
pub(crate) fn due(bytes: u64) -> Duration {
    Duration::from_micros(bytes.saturating_mul(1_000_000) / RATE)
}

impl Write for Paced {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = usize::try_from(PORTION - (self.written - self.synced)).unwrap_or(usize::MAX);
        let taken = self.file.write(bytes.get(..room).unwrap_or(bytes))?;
        self.written += taken as u64;
        if self.written - self.synced >= PORTION {
            self.rest()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::DiskLimits;
    use crate::log::faults::Faults;
    use crate::space::is_full;

    #[test]
    fn writing_fails_as_soon_as_free_space_is_too_low() {
        let dir = tempfile::tempdir().unwrap();
        let told = dir.path().join("faults");
        let free = |bytes: u64| std::fs::write(&told, format!("free {bytes}")).unwrap();
        let floor = Floor::new(dir.path(), &DiskLimits::DEFAULT, Faults::told_by(Some(told.as_path())));
        let file = || File::create(dir.path().join("file")).unwrap();
        let enough = DiskLimits::DEFAULT.full_bytes + PORTION;
        free(enough);
        let mut paced = Paced::new(file(), floor.clone(), Works::default()).unwrap();
        free(enough - 1);
        paced.write_all(&[0; 9]).unwrap();
        let refused = paced.write_all(&vec![0; 2 * PORTION as usize]).unwrap_err();
        assert!(is_full(&refused), "{refused}");
        assert_eq!(paced.written, PORTION, "the chunk that does not fit is not started");
        assert!(Paced::new(file(), floor, Works::default()).is_err_and(|refused| is_full(&refused)));
    }

    #[test]
    fn all_data_is_written_in_synced_chunks() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut paced = Paced::new(File::create(&path).unwrap(), Floor::default(), Works::default()).unwrap();
        let bytes: Vec<u8> = (0..3 * PORTION as usize + 5).map(|i| i as u8).collect();
        for piece in bytes.chunks(1 << 20) {
            paced.write_all(piece).unwrap();
        }
        assert_eq!(paced.synced, 3 * PORTION);
        paced.finish().unwrap();
        assert!(std::fs::read(path).unwrap() == bytes);
        assert_eq!(due(RATE), Duration::from_secs(1));
    }
}
