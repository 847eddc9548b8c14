//! Removal of committed objects. Each request names the ETag that was read, so a later upload stays.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Mutex;

use tepui_std_ext::sync::lock;

use super::RemovalOutcome;
use super::marker::locate_work_dir;
use crate::connectors::source::files::objects::object_id;
use crate::language::job::Directory;
use crate::storage::Bucket;
use crate::storage::file_index::{FileStamp, TrackedFile};

/// The ID and date of each object that is archived but not deleted, so that retries do not fill the archive.
pub(super) type CopiedObjects = Mutex<BTreeSet<(u64, u64)>>;

/// Removes some objects concurrently. `archive` is the directory of their round.
pub(super) fn remove_objects(
    bucket: &Bucket,
    root: &Path,
    objects: &[(String, TrackedFile)],
    archive: Option<&Path>,
    copied: &CopiedObjects,
) -> Vec<io::Result<RemovalOutcome>> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (name, entry) in objects {
            let remove = move || remove_object(bucket, root, name, entry.stamp, archive, copied);
            threads.push(std::thread::Builder::new().spawn_scoped(scope, remove));
        }

        let mut outcomes = Vec::new();
        for thread in threads {
            let lost = |_| Err(io::Error::other("its thread was lost"));
            outcomes.push(thread.and_then(|thread| thread.join().unwrap_or_else(lost)));
        }
        outcomes
    })
}

fn remove_object(
    bucket: &Bucket,
    root: &Path,
    name: &str,
    stamp: FileStamp,
    archive: Option<&Path>,
    copied: &CopiedObjects,
) -> io::Result<RemovalOutcome> {
    let path = root.join(name);
    let Some(etag) = bucket.try_find_etag(&path)?.filter(|etag| object_id(name, etag) == stamp.id) else {
        return Ok(RemovalOutcome::Changed);
    };

    let version = (stamp.id, stamp.changed_ns);
    let is_unchanged = || bucket.try_find_etag(&path).map(|current| current.as_ref() == Some(&etag));
    let is_copied = lock(copied).contains(&version);
    if !is_copied && let Some(archive) = archive {
        bucket.try_copy(&path, etag.clone(), stamp.size, &archive.join(name))?;
        // A copy can take long, and the server may ignore the conditions.
        if !is_unchanged()? {
            return Ok(RemovalOutcome::Changed);
        }
        lock(copied).insert(version);
    }

    let is_deleted = bucket.try_delete(&path, etag.clone())?;
    if !is_deleted && is_unchanged()? {
        return Err(io::Error::other("the server rejects the object's own ETag as the condition"));
    }
    lock(copied).remove(&version);
    Ok(if is_deleted { RemovalOutcome::Removed } else { RemovalOutcome::Changed })
}

/// Refuses a server that deletes an object whose ETag is not the requested one.
pub(super) fn ensure_conditional(bucket: &Bucket, dir: &Directory) -> io::Result<()> {
    let path = locate_work_dir(dir).join("probe");
    bucket.try_put(&path, "probe".into())?;
    if bucket.try_delete(&path, format!("\"{:032}\"", 0))? {
        return Err(io::Error::other(
            "the server ignores `If-Match`, so it could delete an unread upload; upgrade it, or turn \
             `source.cleanup` off",
        ));
    }
    Ok(())
}
