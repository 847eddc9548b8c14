//! Settings and targets of scheduled backups. The program that runs the master supplies the target for S3.

use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tepui_std_ext::fs::{AtomicWrite, ExistingTemp, parent_dir, sync_dir};

/// The suffix of a file that is being written, or that a crash has left.
pub(crate) const PARTIAL_SUFFIX: &str = ".partial";

/// Writes the bytes of a backup.
pub type BackupContent = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// A flat store of files. Calls block.
pub trait BackupTarget: fmt::Debug + Send + Sync {
    /// Returns its path or URI.
    fn location(&self) -> String;

    fn list(&self) -> io::Result<Vec<String>>;

    /// Durably writes a file, which gets its name only when it is complete.
    fn write(&self, name: &str, content: BackupContent) -> io::Result<()>;

    fn open(&self, name: &str) -> io::Result<Box<dyn Read>>;

    fn remove(&self, name: &str) -> io::Result<()>;
}

/// A directory. Its parent is never created, because that may be on a file system that is not mounted.
#[derive(Debug)]
pub struct BackupDirectory(pub PathBuf);

impl BackupTarget for BackupDirectory {
    fn location(&self) -> String {
        self.0.display().to_string()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.map(|entry| Ok(entry?.file_name().display().to_string())).collect(),
        }
    }

    fn write(&self, name: &str, content: BackupContent) -> io::Result<()> {
        if !self.0.is_dir() {
            DirBuilder::new().mode(0o700).create(&self.0)?;
            sync_dir(parent_dir(&self.0))?;
        }

        let fill = |file: &mut File| {
            let mut out = BufWriter::new(file);
            content(&mut out)?;
            out.flush()
        };
        AtomicWrite::new(&self.0.join(name))
            .temp_path(self.0.join(format!("{name}{PARTIAL_SUFFIX}")))
            .existing_temp(ExistingTemp::Reject)
            .mode(0o600)
            .write_with(fill)
            .map(drop)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Read>> {
        Ok(Box::new(BufReader::new(File::open(self.0.join(name))?)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.0.join(name))
    }
}

/// Settings of scheduled backups.
#[derive(Clone, Debug)]
pub struct BackupSchedule {
    pub target: Arc<dyn BackupTarget>,
    pub interval: Duration,
    /// Number of backups to keep.
    pub keep: usize,
}
