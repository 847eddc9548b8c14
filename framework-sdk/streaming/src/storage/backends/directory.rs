//! The directory backend: a local or shared file system.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::Backend;
use crate::storage::{Disk, FileFault, StoredFile, remove_if_present};

pub(crate) struct Directory;

impl Backend for Directory {
    fn open(&self, path: &Path) -> Result<StoredFile, FileFault> {
        Ok(Box::new(File::open(path).map_err(FileFault::io("open", path))?))
    }

    fn length(&self, path: &Path) -> Result<u64, FileFault> {
        Ok(fs::metadata(path).map_err(FileFault::io("stat", path))?.len())
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, FileFault> {
        let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        let names = fs::read_dir(dir).and_then(|entries| entries.map(name).collect());
        names.map_err(FileFault::io("read directory", dir))
    }

    fn write_new(&self, disk: Disk, path: &Path, content: &[u8]) -> Result<(), FileFault> {
        let mut file = File::create_new(path).map_err(FileFault::io("create", path))?;
        file.write_all(content).map_err(FileFault::io("write", path))?;
        if disk.sync {
            file.sync_all().map_err(FileFault::io("fsync", path))?;
        }
        path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))
    }

    fn write_if_absent(&self, disk: Disk, path: &Path, content: &[u8]) -> Result<(), FileFault> {
        let name = path.file_name().unwrap_or_default().display();
        let temp_path = path.with_file_name(format!(".{name}-{}", uuid::Uuid::new_v4().simple()));
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temp_path)?;
            file.write_all(content)?;
            disk.sync_file(&file)?;
            disk.link_new(&temp_path, path)
        };

        match (write(), remove_if_present(&temp_path)) {
            (Err(error), _) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(FileFault::io("write", path)(error))
            }
            (_, removed) => removed,
        }
    }

    fn truncate(&self, path: &Path) -> Result<(), FileFault> {
        File::create(path).map(drop).map_err(FileFault::io("truncate", path))
    }

    fn remove(&self, dir: &Path, names: &[String]) -> Result<(), FileFault> {
        names.iter().try_for_each(|name| remove_if_present(&dir.join(name)))
    }
}
