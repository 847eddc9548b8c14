//! Simulated disk. A power cut keeps what was synced, and a random part of everything else.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::rc::Rc;

use rand::RngExt;

use crate::local::Disk;

#[derive(Clone, Default)]
pub(super) struct SimulatedDisk(pub(super) Rc<RefCell<DiskState>>);

#[derive(Default)]
pub(super) struct DiskState {
    /// The process is killed after this many more calls, so that all later ones fail.
    pub(super) calls_left: Option<u32>,
    pub(super) fails_reads: bool,
    pub(super) is_full: bool,
    inodes: Vec<Inode>,
    /// Inode numbers by path, as a process sees them. A directory has an empty inode.
    entries: BTreeMap<String, usize>,
    durable_entries: BTreeMap<String, usize>,
    unsynced: Vec<EntryChange>,
}

#[derive(Default)]
struct Inode {
    content: Vec<u8>,
    synced_bytes: usize,
    /// Its pages count as clean, although they are not on the disk, so a sync has no effect.
    has_failed_sync: bool,
}

/// An atomic change within one directory.
enum EntryChange {
    Link(String, usize),
    Unlink(String),
    Rename { from: String, to: String, inode: usize },
}

impl EntryChange {
    fn directory(&self) -> &str {
        let (Self::Link(path, _) | Self::Unlink(path) | Self::Rename { to: path, .. }) = self;
        parent(path)
    }

    fn apply(&self, entries: &mut BTreeMap<String, usize>) {
        if let Self::Unlink(path) | Self::Rename { from: path, .. } = self {
            entries.remove(path);
        }
        if let Self::Link(path, inode) | Self::Rename { to: path, inode, .. } = self {
            entries.insert(path.clone(), *inode);
        }
    }
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

fn is_reachable(entries: &BTreeMap<String, usize>, path: &str) -> bool {
    path.is_empty() || (entries.contains_key(path) && is_reachable(entries, parent(path)))
}

impl DiskState {
    fn find(&self, path: &str) -> io::Result<usize> {
        self.entries.get(path).copied().ok_or(ErrorKind::NotFound.into())
    }

    fn change(&mut self, change: EntryChange) {
        change.apply(&mut self.entries);
        self.unsynced.push(change);
    }

    fn link_new(&mut self, path: &str) -> usize {
        let inode = self.inodes.len();
        self.inodes.push(Inode::default());
        self.change(EntryChange::Link(path.to_owned(), inode));
        inode
    }
}

impl SimulatedDisk {
    pub(super) fn cut_power(&self, rng: &mut impl RngExt) {
        let state = &mut *self.0.borrow_mut();
        for change in state.unsynced.drain(..).filter(|_| rng.random()) {
            change.apply(&mut state.durable_entries);
        }
        state.entries.clone_from(&state.durable_entries);
        state.entries.retain(|path, _| is_reachable(&state.durable_entries, path));
        state.durable_entries.clone_from(&state.entries);

        for inode in state.inodes.iter_mut().filter(|inode| inode.synced_bytes < inode.content.len()) {
            // The new length may reach the disk without the data.
            let written = rng.random_range(inode.synced_bytes..=inode.content.len());
            inode.content[written..].fill(0);
            if rng.random() {
                inode.content.truncate(written);
            }
            inode.synced_bytes = inode.content.len();
        }
    }

    /// Returns whether `content` would survive the worst power cut, at `path` or under a temporary name for it.
    pub(super) fn is_durable(&self, path: &str, content: &[u8]) -> bool {
        let state = self.0.borrow();
        state.durable_entries.iter().filter(|(found, _)| found.starts_with(path)).any(|(found, inode)| {
            let inode = &state.inodes[*inode];
            is_reachable(&state.durable_entries, found) && inode.content[..inode.synced_bytes] == *content
        })
    }

    /// Leaves the content of a file only in the page cache, as a failed sync does.
    pub(super) fn fail_sync(&self, path: &str) {
        let mut state = self.0.borrow_mut();
        let inode = state.find(path).unwrap();
        state.inodes[inode].synced_bytes = 0;
        state.inodes[inode].has_failed_sync = true;
    }

    pub(super) fn peek(&self, path: &str) -> Option<Vec<u8>> {
        let state = self.0.borrow();
        Some(state.inodes[state.find(path).ok()?].content.clone())
    }

    pub(super) fn list_files(&self) -> Vec<String> {
        self.0.borrow().entries.keys().filter(|path| path.matches('/').count() == 2).cloned().collect()
    }

    pub(super) fn corrupt(&self, path: &str, rng: &mut impl RngExt) {
        let mut state = self.0.borrow_mut();
        let Ok(inode) = state.find(path) else { return };
        let content = &mut state.inodes[inode].content;
        let offset = rng.random_range(0..content.len());
        content[offset] = content[offset].wrapping_add(1);
    }

    fn call(&self) -> io::Result<RefMut<'_, DiskState>> {
        let mut state = self.0.borrow_mut();
        if let Some(calls) = &mut state.calls_left {
            *calls = calls.checked_sub(1).ok_or(ErrorKind::Other)?;
        }
        Ok(state)
    }
}

pub(super) struct SimulatedFile {
    disk: SimulatedDisk,
    inode: usize,
    offset: usize,
}

impl Read for SimulatedFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let state = self.disk.call()?;
        if state.fails_reads {
            return Err(io::Error::other("input/output error"));
        }
        let bytes = (&state.inodes[self.inode].content[self.offset..]).read(buffer)?;
        self.offset += bytes;
        Ok(bytes)
    }
}

impl Write for SimulatedFile {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.disk.call()?.inodes[self.inode].content.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Disk for SimulatedDisk {
    type File = SimulatedFile;

    fn create(&self, path: &str) -> io::Result<SimulatedFile> {
        let mut state = self.call()?;
        state.find(parent(path))?;
        if state.entries.contains_key(path) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        Ok(SimulatedFile { disk: self.clone(), inode: state.link_new(path), offset: 0 })
    }

    fn open(&self, path: &str) -> io::Result<SimulatedFile> {
        Ok(SimulatedFile { disk: self.clone(), inode: self.call()?.find(path)?, offset: 0 })
    }

    fn sync_file(&self, file: &SimulatedFile) -> io::Result<()> {
        let mut state = self.call()?;
        let inode = &mut state.inodes[file.inode];
        if !inode.has_failed_sync {
            inode.synced_bytes = inode.content.len();
        }
        Ok(())
    }

    fn rewrite_file(&self, path: &str) -> io::Result<()> {
        let file = self.open(path)?;
        self.0.borrow_mut().inodes[file.inode].has_failed_sync = false;
        self.sync_file(&file)
    }

    fn measure_file(&self, path: &str) -> io::Result<u64> {
        let state = self.call()?;
        Ok(state.inodes[state.find(path)?].content.len() as u64)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.call()?;
        let inode = state.find(from)?;
        state.change(EntryChange::Rename { from: from.to_owned(), to: to.to_owned(), inode });
        Ok(())
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let mut state = self.call()?;
        state.find(path)?;
        state.change(EntryChange::Unlink(path.to_owned()));
        Ok(())
    }

    fn create_directory(&self, path: &str) -> io::Result<()> {
        if !is_reachable(&self.0.borrow().entries, path) {
            self.create_directory(parent(path))?;
            self.call()?.link_new(path);
        }
        Ok(())
    }

    fn sync_directory(&self, path: &str) -> io::Result<()> {
        let state = &mut *self.call()?;
        for change in state.unsynced.extract_if(.., |change| change.directory() == path) {
            change.apply(&mut state.durable_entries);
        }
        Ok(())
    }

    fn remove_tree(&self, path: &str) -> io::Result<()> {
        for name in self.list(path)? {
            self.remove_tree(&format!("{path}/{name}"))?;
        }
        self.remove(path)
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let state = self.call()?;
        let children = state.entries.keys().filter(|entry| parent(entry) == path);
        Ok(children.map(|entry| entry[path.len()..].trim_start_matches('/').to_owned()).collect())
    }

    fn measure_room(&self) -> io::Result<u64> {
        Ok(if self.call()?.is_full { 0 } else { u64::MAX })
    }
}
