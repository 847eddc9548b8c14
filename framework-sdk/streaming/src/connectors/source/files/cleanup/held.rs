//! The last removed files stay open, to reveal a producer that breaks the promise of `source.write_once`.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use tepui_std_ext::fs::parent_dir;

/// Bounds of the files that stay open, and so keep their disk space.
const MAX_HELD_FILES: usize = 64;
const MAX_HELD_BYTES: u64 = 256 << 20;
const MAX_HELD_TIME: Duration = Duration::from_hours(24);

pub(super) struct HeldFile {
    pub(super) name: String,
    pub(super) file: File,
    /// The number of bytes that are committed or rescued.
    pub(super) size: u64,
    pub(super) since: Instant,
}

#[derive(Default)]
pub(super) struct HeldFiles(VecDeque<HeldFile>);

impl HeldFiles {
    pub(super) fn add(&mut self, file: HeldFile) {
        if file.size <= MAX_HELD_BYTES {
            self.0.push_back(file);
        }
        while self.0.len() > MAX_HELD_FILES
            || self.0.iter().map(|held| held.size).sum::<u64>() > MAX_HELD_BYTES
        {
            self.0.pop_front();
        }
    }

    /// Appends what each file has gained since its removal to its namesake in `dir`.
    pub(super) fn rescue(&mut self, dir: &Path, now: Instant) -> io::Result<()> {
        for held in &mut self.0 {
            let Some(grown) = held.file.metadata().ok().filter(|file| file.len() > held.size) else {
                continue;
            };

            let path = dir.join(&held.name);
            fs::create_dir_all(parent_dir(&path))?;
            let mode = (grown.mode() & 0o666) | 0o600;
            let mut rescued = File::options().create(true).append(true).mode(mode).open(path)?;

            held.file.seek(SeekFrom::Start(held.size))?;
            held.size += io::copy(&mut held.file, &mut rescued)?;
            held.since = now;
            rescued.sync_all()?;
        }

        self.0.retain(|held| now < held.since + MAX_HELD_TIME);
        Ok(())
    }
}
