//! Removal of committed objects. Each request names the ETag that was read, so a later upload stays.

use std::io;
use std::path::Path;

use super::RemovalOutcome;
use super::marker::locate_work_dir;
use crate::connectors::source::files::objects::object_id;
use crate::language::job::Directory;
use crate::storage::Bucket;
use crate::storage::file_index::{FileStamp, TrackedFile};

/// Removes some objects concurrently. `archive` is the directory of their round.
pub(super) fn remove_objects(
    bucket: &Bucket,
    root: &Path,
    objects: &[(String, TrackedFile)],
    archive: Option<&Path>,
) -> Vec<io::Result<RemovalOutcome>> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (name, entry) in objects {
            let remove = move || remove_object(bucket, root, name, entry.stamp, archive);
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
) -> io::Result<RemovalOutcome> {
    let path = root.join(name);
    let Some(etag) = bucket.try_find_etag(&path)?.filter(|etag| object_id(name, etag) == stamp.id) else {
        return Ok(RemovalOutcome::Changed);
    };

    if let Some(archive) = archive {
        bucket.try_copy(&path, etag.clone(), stamp.size, &archive.join(name))?;
        // A copy can take long, and the server may ignore the conditions.
        if bucket.try_find_etag(&path)?.as_ref() != Some(&etag) {
            return Ok(RemovalOutcome::Changed);
        }
    }
    Ok(if bucket.try_delete(&path, etag)? { RemovalOutcome::Removed } else { RemovalOutcome::Changed })
}

/// Returns whether the server deletes an object whose ETag is not the requested one.
pub(super) fn ignores_conditions(bucket: &Bucket, dir: &Directory) -> io::Result<bool> {
    let path = locate_work_dir(dir).join("probe");
    bucket.try_put(&path, "probe".into())?;
    bucket.try_delete(&path, format!("\"{:032}\"", 0))
}
