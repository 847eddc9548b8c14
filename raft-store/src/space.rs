//! Disk space monitoring: free space watermarks, a reserve file, and the free space that snapshots must leave.
//!
//! The reserve is a preallocated file that is deleted when the disk fills up, so that votes and a new leader's entries
//! can still be written. Callers decide what each level means for leadership and commands.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::config::DiskLimits;
use crate::log::faults::Faults;

const RESERVE_FILE: &str = "reserve";
/// Maximum size of the reserve file in bytes.
const MAX_RESERVE: u64 = 64 << 20;

/// Free disk space level, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskLevel {
    /// Enough space for normal operation.
    #[default]
    Enough,
    /// Space is low; another replica should lead.
    Low,
    /// A leader rejects commands.
    Full,
    /// A follower also rejects entries.
    Exhausted,
}

/// Tracks the free space level and manages the reserve file.
pub(crate) struct Space {
    dir: PathBuf,
    limits: DiskLimits,
    faults: Faults,
    level: DiskLevel,
    /// The last attempt to allocate or release the reserve failed.
    awry: bool,
}

impl Space {
    pub(crate) fn new(dir: &Path, limits: DiskLimits, faults: Faults) -> Space {
        Space { dir: dir.to_owned(), limits, faults, level: DiskLevel::Enough, awry: false }
    }

    /// Returns whether disk space monitoring is enabled.
    pub(crate) fn watched(&self) -> bool {
        self.limits.low_bytes > 0
    }

    /// Measures free space and releases or restores the reserve. Returns the free bytes and the level. Blocks.
    pub(crate) fn look(&mut self) -> io::Result<(u64, DiskLevel)> {
        let free = free(&self.dir, &self.faults)?;
        let held = fs::metadata(self.path()).map_or(0, |meta| meta.len());
        let missing = reserve(&self.limits).saturating_sub(held);
        // Do not count the released reserve as free, or normal writes would consume it. If it could not be allocated,
        // nothing was released.
        let released = if self.awry { 0 } else { missing };
        let counted = if self.level >= DiskLevel::Full { free.saturating_sub(released) } else { free };
        self.level = judge(&self.limits, self.level, counted);
        let kept = match self.level {
            DiskLevel::Enough if missing > 0 => self.restore(),
            DiskLevel::Full | DiskLevel::Exhausted if held > 0 => fs::remove_file(self.path()),
            _ => return Ok((free, self.level)),
        };
        // Not every file system supports `fallocate`. Report the level anyway, or a leader would reject commands
        // forever, or never.
        let awry = kept.is_err();
        if let (Err(error), false) = (kept, std::mem::replace(&mut self.awry, awry)) {
            tracing::warn!(%error, file = %self.path().display(), "failed to allocate or release the disk space reserve");
        }
        Ok((free, self.level))
    }

    fn path(&self) -> PathBuf {
        self.dir.join(RESERVE_FILE)
    }

    fn restore(&self) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(self.path())?;
        fallocate(&file, FallocateFlags::empty(), 0, reserve(&self.limits))?;
        Ok(())
    }
}

/// Free space that snapshots must leave for the log. Below it, no snapshot is written or received.
#[derive(Clone, Debug, Default)]
pub(crate) struct Floor {
    dir: PathBuf,
    least: u64,
    faults: Faults,
}

impl Floor {
    /// Returns the limit for files in `dir`. It checks nothing if disk space monitoring is disabled.
    pub(crate) fn new(dir: &Path, limits: &DiskLimits, faults: Faults) -> Floor {
        let least = if limits.low_bytes > 0 { limits.full_bytes } else { 0 };
        Floor { dir: dir.to_owned(), least, faults }
    }

    /// Checks that the required space is free. Blocks.
    ///
    /// # Errors
    /// Returns `StorageFull` if it is not, or the I/O error from measuring it.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.check_for(0)
    }

    /// Checks that the required space is still free after writing `bytes`. A snapshot that cannot complete must not
    /// start: each attempt would push free space down to the level at which other writes are rejected. Blocks.
    ///
    /// # Errors
    /// As [`Floor::check`].
    pub(crate) fn check_for(&self, bytes: u64) -> io::Result<()> {
        if self.least == 0 {
            return Ok(());
        }
        let free = free(&self.dir, &self.faults)?;
        if free >= self.least.saturating_add(bytes) {
            return Ok(());
        }
        let text =
            format!("{free} bytes are free, {bytes} are needed and {} are reserved for the log", self.least);
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }
}

/// Returns whether an error means that the disk is full or a quota is exceeded.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn free(dir: &Path, faults: &Faults) -> io::Result<u64> {
    if let Some(told) = faults.free() {
        return Ok(told);
    }
    let found = statvfs(dir)?;
    Ok(found.f_bavail.saturating_mul(found.f_frsize))
}

fn reserve(limits: &DiskLimits) -> u64 {
    (limits.full_bytes / 4).min(MAX_RESERVE)
}

/// Returns the level for `free` bytes, with hysteresis: leaving the level `before` for a better one takes 25% more than
/// its threshold.
fn judge(limits: &DiskLimits, before: DiskLevel, free: u64) -> DiskLevel {
    let levels = [
        (DiskLevel::Exhausted, limits.full_bytes / 4),
        (DiskLevel::Full, limits.full_bytes),
        (DiskLevel::Low, limits.low_bytes),
    ];
    for (level, below) in levels {
        let below = if before >= level { below.saturating_add(below / 4) } else { below };
        if free < below {
            return level;
        }
    }
    DiskLevel::Enough
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: DiskLimits = DiskLimits { low_bytes: 1000, full_bytes: 400, ..DiskLimits::DEFAULT };

    #[test]
    fn levels_recover_with_hysteresis() {
        let mut level = DiskLevel::Enough;
        for (free, expected) in [
            (1000, DiskLevel::Enough),
            (999, DiskLevel::Low),
            (1100, DiskLevel::Low),
            (399, DiskLevel::Full),
            (450, DiskLevel::Full),
            (99, DiskLevel::Exhausted),
            (120, DiskLevel::Exhausted),
            (125, DiskLevel::Full),
            (500, DiskLevel::Low),
            (1250, DiskLevel::Enough),
            (0, DiskLevel::Exhausted),
        ] {
            level = judge(&LIMITS, level, free);
            assert_eq!(level, expected, "{free} free");
        }
    }

    #[test]
    fn the_reserve_is_released_when_the_disk_is_full_and_restored_later() {
        let dir = tempfile::tempdir().unwrap();
        let told = dir.path().join("faults");
        let limits = DiskLimits { low_bytes: 1 << 22, full_bytes: 1 << 20, ..DiskLimits::DEFAULT };
        let mut space = Space::new(dir.path(), limits, Faults::told_by(Some(&told)));
        let reserve = dir.path().join(RESERVE_FILE);
        let mut look = |free: u64| {
            fs::write(&told, format!("free {free}")).unwrap();
            space.look().unwrap().1
        };
        assert_eq!(look(1 << 30), DiskLevel::Enough);
        assert_eq!(fs::metadata(&reserve).unwrap().len(), 1 << 18);
        assert_eq!(look(1 << 21), DiskLevel::Low);
        assert!(reserve.exists());
        assert_eq!(look((1 << 20) - 1), DiskLevel::Full);
        assert!(!reserve.exists());
        // The released reserve must not count as free space.
        assert_eq!(look((1 << 20) + (1 << 18)), DiskLevel::Full);
        assert_eq!(look(1 << 30), DiskLevel::Enough);
        assert!(reserve.exists());
    }

    #[test]
    fn levels_are_reported_without_a_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let told = dir.path().join("faults");
        // A directory at this path can be neither written nor removed as a file.
        fs::create_dir(dir.path().join(RESERVE_FILE)).unwrap();
        let limits = DiskLimits { low_bytes: 1 << 22, full_bytes: 1 << 20, ..DiskLimits::DEFAULT };
        let mut space = Space::new(dir.path(), limits, Faults::told_by(Some(&told)));
        for (free, level) in [
            (1 << 30, DiskLevel::Enough),
            ((1 << 20) - 1, DiskLevel::Full),
            // A quarter of the limit, all of it usable.
            (1 << 18, DiskLevel::Full),
            (0, DiskLevel::Exhausted),
            (1 << 30, DiskLevel::Enough),
        ] {
            fs::write(&told, format!("free {free}")).unwrap();
            assert_eq!(space.look().unwrap(), (free, level));
        }
    }

    #[test]
    fn snapshots_leave_space_for_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let told = dir.path().join("faults");
        let floor = |limits| Floor::new(dir.path(), &limits, Faults::told_by(Some(&told)));
        fs::write(&told, "free 400").unwrap();
        assert!(floor(LIMITS).check().is_ok());
        fs::write(&told, "free 399").unwrap();
        let refused = floor(LIMITS).check().unwrap_err();
        assert!(is_full(&refused) && refused.to_string().contains("399 bytes are free"), "{refused}");
        assert!(floor(DiskLimits { low_bytes: 0, ..LIMITS }).check().is_ok(), "monitoring is disabled");
    }

    #[test]
    fn a_real_disk_reports_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let mut space = Space::new(dir.path(), DiskLimits::DEFAULT, Faults::default());
        assert!(space.look().unwrap().0 > 0);
    }
}
