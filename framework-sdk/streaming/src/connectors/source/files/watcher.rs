//! Directory watcher: learns from `inotify` which files of a large directory may have changed since its last listing.
//!
//! An event only names a file to look at, and no date decides what is read. Whenever the events may be incomplete, the
//! watcher reports that, and the directory is listed in full.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::mem::{MaybeUninit, take};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;

use super::index::FileIndex;
use super::lake::TableFormat;
use super::listing::{Listing, is_dangling, is_hidden, is_ignored};
use crate::connectors::source::format::classify;
use crate::language::job::Directory;
use crate::storage::file_index::FileStamp;

/// All processes of a user share the kernel's limit on watches.
const MAX_DIRECTORIES: usize = 10_000;
/// Maximum number of links. A write through another path causes no event here, so they are polled.
const MAX_LINKS: usize = 200;
/// Maximum number of events in one scan.
const MAX_EVENTS: usize = 100_000;
/// The file systems that change only through this kernel: ext4, XFS, Btrfs, ZFS, F2FS, tmpfs and overlayfs.
const LOCAL_FILE_SYSTEMS: [u32; 7] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010, 0x0102_1994, 0x794c_7630];

/// Follows a source directory from one full listing on.
pub(super) struct DirectoryWatcher {
    inotify: OwnedFd,
    root_id: (u64, u64),
    /// The job's sink and checkpoint directories.
    outputs: [PathBuf; 2],
    /// The relative path of each directory, which is empty or ends with `/`, by its watch descriptor.
    prefixes: BTreeMap<i32, String>,
    directories: BTreeSet<String>,
    links: BTreeSet<String>,
    /// The files that the next scan looks at, even without an event.
    unsettled: BTreeSet<String>,
    /// Whether every change since the listing has an event.
    pub(super) is_reliable: bool,
}

impl DirectoryWatcher {
    /// Returns `None` on a network file system, or if the user has no `inotify` instance left.
    pub(super) fn open(root: &Path, outputs: &[PathBuf; 2]) -> Option<Self> {
        if !is_local(root) {
            return None;
        }

        Some(Self {
            inotify: inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).ok()?,
            root_id: identify(root)?,
            outputs: outputs.clone(),
            prefixes: BTreeMap::new(),
            directories: BTreeSet::new(),
            links: BTreeSet::new(),
            unsettled: BTreeSet::new(),
            is_reliable: true,
        })
    }

    /// Watches a directory. Call it before the directory is read, so that no file falls between the two.
    pub(super) fn add_directory(&mut self, path: &Path, prefix: &str) {
        self.is_reliable = self.is_reliable && self.prefixes.len() < MAX_DIRECTORIES && is_local(path);
        if !self.is_reliable {
            return;
        }

        let names = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVED_FROM | WatchFlags::MOVED_TO;
        let contents = WatchFlags::MODIFY | WatchFlags::ATTRIB | WatchFlags::CLOSE_WRITE;
        let watch = inotify::add_watch(&self.inotify, path, names | contents | WatchFlags::MOVE_SELF);
        self.is_reliable = watch.is_ok_and(|watch| self.prefixes.insert(watch, prefix.to_owned()).is_none());
        self.directories.insert(prefix.trim_end_matches('/').to_owned());
    }

    /// Polls an entry if it is a link. `target` is its metadata, with symbolic links followed.
    pub(super) fn add_entry(&mut self, relative: &str, is_symlink: bool, target: Option<&Metadata>) {
        let is_link = target.map_or(is_symlink, |file| file.is_file() && (is_symlink || file.nlink() > 1));
        if is_link && self.is_reliable {
            self.links.insert(relative.to_owned());
            self.is_reliable = self.links.len() <= MAX_LINKS;
        }
    }

    /// Remembers the files of a reconciled listing that are postponed, or have yet to be verified.
    pub(super) fn keep_unsettled(&mut self, listing: &Listing, index: &FileIndex) {
        let files = listing.files.iter().filter(|(name, stamp)| !index.is_current(name, Some(*stamp)));
        self.unsettled = files.map(|(name, _)| name.clone()).collect();
    }

    /// Lists the files that may have changed. After `None`, the watcher is of no further use.
    pub(super) fn list_changes(
        &mut self,
        dir: &Directory,
        index: &FileIndex,
        now: SystemTime,
    ) -> Option<Listing> {
        if identify(&dir.path)? != self.root_id {
            return None;
        }

        let mut pending = self.read_events()?;
        pending.extend(take(&mut self.links));
        pending.extend(take(&mut self.unsettled));

        let mut scope = BTreeSet::new();
        let mut files = Vec::new();
        while let Some(relative) = pending.pop() {
            if !scope.insert(relative.clone()) {
                continue;
            }

            pending.extend(index.list_copies(&relative).cloned());
            match self.inspect(dir, index, &relative)? {
                EntryKind::Other => {}
                EntryKind::Directory => pending.extend(self.enter(dir, &relative)?),
                EntryKind::Input(metadata) => {
                    // It may be a copy of that file.
                    pending.push(classify(&relative).uncompressed.to_owned());
                    files.push((relative, FileStamp::new(&metadata, now)));
                }
            }
        }

        files.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        self.is_reliable.then(|| Listing { files, scope: Some(scope), ..Listing::default() })
    }

    /// Returns the relative paths that have events, or `None` if events are lost or a directory has left.
    fn read_events(&self) -> Option<Vec<String>> {
        let losses =
            ReadFlags::QUEUE_OVERFLOW | ReadFlags::IGNORED | ReadFlags::UNMOUNT | ReadFlags::MOVE_SELF;
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);

        let mut paths = Vec::new();
        for _ in 0..MAX_EVENTS {
            let event = match reader.next() {
                Ok(event) if !event.events().intersects(losses) => event,
                Err(Errno::AGAIN) => return Some(paths),
                _ => return None,
            };
            let Some(name) = event.file_name().and_then(|name| name.to_str().ok()) else { continue };

            let path = format!("{}{name}", self.prefixes.get(&event.wd())?);
            if !self.directories.contains(&path) {
                paths.push(path);
            } else if !event.events().contains(ReadFlags::ISDIR) {
                // A symbolic link to a directory was replaced.
                return None;
            }
        }
        None
    }

    /// Applies the rules of a listing to one entry. Returns `None` if only a full listing can judge it.
    fn inspect(&mut self, dir: &Directory, index: &FileIndex, relative: &str) -> Option<EntryKind> {
        let name = relative.rsplit('/').next()?;
        if TableFormat::may_be_log(name) {
            return None;
        }
        if is_hidden(name) || (is_ignored(name, true) && self.is_output(self.root_id)) {
            return Some(EntryKind::Other);
        }

        let path = dir.path.join(relative);
        let is_symlink = path.is_symlink();
        let target = match fs::metadata(&path) {
            Err(error) if is_dangling(&error) => None,
            target => Some(target.ok()?),
        };
        self.add_entry(relative, is_symlink, target.as_ref());
        let Some(target) = target else { return Some(EntryKind::Other) };

        let selection = &index.selection;
        if target.is_dir()
            && selection.selects_directory(name)
            && !self.is_output((target.dev(), target.ino()))
        {
            return Some(EntryKind::Directory);
        }
        let is_input = target.is_file()
            && selection.includes(name)
            && selection.selects_file(name, dir.format.is_some());
        Some(if is_input { EntryKind::Input(Box::new(target)) } else { EntryKind::Other })
    }

    /// Watches a new subdirectory, and returns the relative paths of its entries.
    fn enter(&mut self, dir: &Directory, relative: &str) -> Option<Vec<String>> {
        let path = dir.path.join(relative);
        self.add_directory(&path, &format!("{relative}/"));
        if !self.is_reliable {
            return None;
        }

        let mut paths = Vec::new();
        for entry in fs::read_dir(path).ok()?.take(MAX_EVENTS) {
            paths.push(format!("{relative}/{}", entry.ok()?.file_name().to_str()?));
        }
        (paths.len() < MAX_EVENTS).then_some(paths)
    }

    fn is_output(&self, id: (u64, u64)) -> bool {
        self.outputs.iter().any(|output| identify(output) == Some(id))
    }
}

enum EntryKind {
    Input(Box<Metadata>),
    /// A subdirectory that is read.
    Directory,
    /// It is missing, or not input.
    Other,
}

fn identify(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

fn is_local(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|stats| LOCAL_FILE_SYSTEMS.contains(&(stats.f_type as u32)))
}
