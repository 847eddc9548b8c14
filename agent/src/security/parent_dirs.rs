//! Sandboxes and volumes that are protected by their parent directory instead of their own mode. All functions block.
//!
//! Many images start as root and then switch to a user of their own, which mode 0700 would lock out. Such a container
//! reaches its directories through bind mounts, so their parents on the host can be closed in their place:
//!
//! - The parent of a sandbox has only the other runs of the same task.
//! - The parent of a volume has all volumes of its role. An ACL keeps it open to the users of those volumes, to whom
//!   the role gives access to all of them anyway.
//!
//! A parent is closed before anything in it is opened, and the reverse.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;

use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;
use tepui_std_ext::sync::lock;

use super::sandboxes::{TRAVERSABLE_MODE, is_owned_by_root, make_private, set_mode};
use crate::volumes::subdirs;

const OPEN_MODE: u32 = 0o755;

/// The layout of an ACL is in Linux's `posix_acl_xattr.h`: a version, then entries that are sorted by tag and ID.
const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
const ACL_VERSION: u32 = 2;
const ACL_HEADER_BYTES: usize = 4;
const MAX_ACL_BYTES: usize = 64 << 10;
const TAG_OWNER: u16 = 0x01;
const TAG_USER: u16 = 0x02;
const TAG_GROUP: u16 = 0x04;
const TAG_MASK: u16 = 0x10;
const TAG_OTHER: u16 = 0x20;
const NO_ID: u32 = u32::MAX;
const ALL_ACCESS: u16 = 0o7;
const READ_ACCESS: u16 = 0o5;

/// Held while an ACL is read and written back.
static UPDATING_ACL: Mutex<()> = Mutex::new(());

/// Lets every user of a container reach the files in its sandbox, and no user of the host.
pub(crate) fn open_sandbox(sandbox: &Path) -> io::Result<()> {
    make_private(parent_of(sandbox)?)?;
    set_mode(sandbox, TRAVERSABLE_MODE)
}

/// Lets a user other than root reach a sandbox whose parent an earlier run has closed.
pub(crate) fn admit_to_sandbox(sandbox: &Path) -> io::Result<()> {
    let runs = parent_of(sandbox)?;
    if !is_closed(runs)? {
        return Ok(());
    }

    for earlier in subdirs(runs).filter(|run| run != sandbox) {
        make_private(&earlier)?;
    }
    set_mode(runs, OPEN_MODE)
}

/// Lets every user of a container enter a private volume that belongs to root. It stays private on a file system
/// without ACLs.
pub(crate) fn open_volume(volume: &Path) -> io::Result<()> {
    // The image has given it to its own user.
    if !is_owned_by_root(volume) {
        return Ok(());
    }

    let role = parent_of(volume)?;
    let _guard = lock(&UPDATING_ACL);
    if !is_closed_by_acl(role)? {
        // Their tasks may have started before users were recorded.
        let owners = subdirs(role).filter_map(|other| Some(fs::metadata(other).ok()?.uid()));
        if let Err(error) = write_acl(role, owners.collect(), true) {
            tracing::warn!(path = %role.display(), %error, "failed to set an ACL; only root can use the volume");
            return Ok(());
        }
    }

    set_mode(volume, OPEN_MODE)
}

/// Lets a user reach a volume, now and after its parent has been closed.
pub(crate) fn admit_to_volume(volume: &Path, uid: u32) -> io::Result<()> {
    let role = parent_of(volume)?;
    if uid == fs::metadata(role)?.uid() {
        return Ok(());
    }

    let _guard = lock(&UPDATING_ACL);
    let is_closed = is_closed_by_acl(role)?;
    // An operator has chosen this mode.
    if !is_closed && fs::metadata(role)?.mode() & 0o777 != OPEN_MODE {
        return Ok(());
    }

    match write_acl(role, BTreeSet::from([uid]), is_closed) {
        Err(error) if is_closed => Err(io::Error::other(format!(
            "failed to add user {uid} to the ACL of {}: {error}",
            role.display()
        ))),
        _ => Ok(()),
    }
}

/// Returns whether an image has given a volume to its own user, behind a closed parent. Its mode is then the image's.
pub(crate) fn is_managed_by_image(volume: &Path) -> bool {
    !is_owned_by_root(volume) && parent_of(volume).and_then(is_closed_by_acl).unwrap_or(false)
}

fn is_closed_by_acl(dir: &Path) -> io::Result<bool> {
    Ok(is_closed(dir)? && read_acl_users(dir).is_ok_and(|users| !users.is_empty()))
}

/// Returns whether other users cannot enter a directory.
fn is_closed(dir: &Path) -> io::Result<bool> {
    Ok(fs::metadata(dir)?.mode() & 0o007 == 0)
}

fn parent_of(dir: &Path) -> io::Result<&Path> {
    Ok(dir.parent().ok_or(Errno::INVAL)?)
}

/// Adds users to the ACL of a directory, and sets whether it is closed to all others.
fn write_acl(dir: &Path, mut users: BTreeSet<u32>, is_closed: bool) -> io::Result<()> {
    users.extend(read_acl_users(dir)?);
    let others = if is_closed { 0 } else { READ_ACCESS };

    let mut entries = vec![(TAG_OWNER, ALL_ACCESS, NO_ID)];
    entries.extend(users.into_iter().map(|uid| (TAG_USER, READ_ACCESS, uid)));
    entries.extend([(TAG_GROUP, others, NO_ID), (TAG_MASK, READ_ACCESS, NO_ID), (TAG_OTHER, others, NO_ID)]);

    let mut value = ACL_VERSION.to_le_bytes().to_vec();
    for (tag, access, id) in entries {
        value.extend(tag.to_le_bytes());
        value.extend(access.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    Ok(setxattr(dir, ACL_ATTRIBUTE, &value, XattrFlags::empty())?)
}

fn read_acl_users(dir: &Path) -> io::Result<Vec<u32>> {
    let mut value = vec![0_u8; MAX_ACL_BYTES];
    let length = match getxattr(dir, ACL_ATTRIBUTE, &mut value[..]) {
        Err(Errno::NODATA) => 0,
        length => length?,
    };

    let (entries, _) = value.get(ACL_HEADER_BYTES..length).unwrap_or_default().as_chunks::<8>();
    let users = entries.iter().filter_map(|&[tag_low, tag_high, _, _, id @ ..]| {
        (u16::from_le_bytes([tag_low, tag_high]) == TAG_USER).then_some(u32::from_le_bytes(id))
    });
    Ok(users.collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::chown;
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use tepui_testkit::{Prerequisite, require};

    use super::*;

    fn can_enter(uid: u32, dir: &Path) -> bool {
        Command::new("test").arg("-x").arg(dir).uid(uid).gid(uid).status().unwrap().success()
    }

    fn create_dirs<const N: usize>(parent: &Path, names: [&str; N]) -> [std::path::PathBuf; N] {
        set_mode(parent, OPEN_MODE).unwrap();
        let dirs = names.map(|name| parent.join(name));
        for dir in &dirs {
            fs::create_dir(dir).unwrap();
            make_private(dir).unwrap();
        }
        dirs
    }

    #[test]
    fn an_open_volume_is_out_of_reach_for_all_but_the_users_of_its_role() {
        if !require(Prerequisite::Root) {
            return;
        }
        let role = tempfile::tempdir().unwrap();
        let [of_image, earlier, later] = create_dirs(role.path(), ["image", "earlier", "later"]);
        chown(&earlier, Some(11), None).unwrap();

        open_volume(&of_image).unwrap();
        assert_eq!(fs::metadata(&of_image).unwrap().mode() & 0o777, OPEN_MODE);
        assert!(!can_enter(12, &of_image));

        chown(&later, Some(12), None).unwrap();
        admit_to_volume(&later, 12).unwrap();
        assert!(can_enter(11, &earlier) && can_enter(12, &later));
        assert!(!can_enter(12, &earlier) && !can_enter(13, &of_image));
    }

    #[test]
    fn an_open_sandbox_stays_out_of_reach_when_another_user_gets_the_next_run() {
        if !require(Prerequisite::Root) {
            return;
        }
        let runs = tempfile::tempdir().unwrap();
        let [first, second] = create_dirs(runs.path(), ["first", "second"]);
        open_sandbox(&first).unwrap();
        assert!(!can_enter(11, &first));

        chown(&second, Some(11), None).unwrap();
        admit_to_sandbox(&second).unwrap();
        assert!(can_enter(11, &second) && !can_enter(11, &first));
    }
}
