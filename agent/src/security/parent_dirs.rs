//! Sandboxes and volumes that are protected by their parent directory instead of their own mode. All functions block.
//!
//! Many images start as root and then switch to a user of their own, which mode 0700 would lock out. Such a container
//! reaches its directories through bind mounts, so their parents on the host can be private in their place:
//!
//! - The parent of a sandbox has only the other runs of the same task.
//! - The parent of a volume is shared with the users of the role's other volumes. So the volume is *enclosed*: it moves
//!   into a private directory, and its path becomes a symlink.
//!
//! ```text
//! volumes/roles/ROLE/ID            symlink to \private/ID
//! volumes/roles/ROLE/\private      mode 0700
//! volumes/roles/ROLE/\private/ID   the volume
//! ```
//!
//! Any user can hold a descriptor of a directory whose parent is open, and would keep access through it. So the
//! directory that is opened is always a new one, to which the entries move.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::sandboxes::{PRIVATE_MODE, TRAVERSABLE_MODE, is_owned_by_root, make_private, set_mode};
use crate::layout::subdirs;

const OPEN_MODE: u32 = 0o755;
/// No volume has this name, because an ID cannot contain a backslash.
const ENCLOSURE: &str = "\\private";

/// Lets every user of a container reach the files in its new sandbox, and no user of the host.
pub(crate) fn open_sandbox(sandbox: &Path) -> io::Result<()> {
    make_private(parent_of(sandbox)?)?;

    let replacement = sandbox.with_added_extension("new");
    fs::create_dir(&replacement)?;
    move_entries(sandbox, &replacement)?;
    fs::rename(&replacement, sandbox)?;
    set_mode(sandbox, TRAVERSABLE_MODE)
}

/// Lets a user other than root reach a sandbox whose parent an earlier run has closed.
pub(crate) fn admit_to_sandbox(sandbox: &Path) -> io::Result<()> {
    let runs = parent_of(sandbox)?;
    if fs::metadata(runs)?.mode() & 0o007 != 0 {
        return Ok(());
    }

    for earlier in subdirs(runs).filter(|run| run != sandbox) {
        make_private(&earlier)?;
    }
    set_mode(runs, OPEN_MODE)
}

/// Lets every user of a container enter a volume that belongs to root, and no user of the host. Continues a move that
/// was interrupted.
pub(crate) fn enclose_volume(volume: &Path) -> io::Result<()> {
    let enclosed = find_enclosed_path(volume)?;
    if !is_enclosed(volume) {
        // Its owner can use it where it is.
        if !is_owned_by_root(volume) {
            return Ok(());
        }

        DirBuilder::new().recursive(true).mode(PRIVATE_MODE).create(&enclosed)?;
        if let Err(error) = move_entries(volume, &enclosed).and_then(|()| fs::remove_dir(volume)) {
            // A mount point cannot move, whether it is the volume or one of its entries.
            undo_move(volume, &enclosed).map_err(|_| describe_failed_move(volume, &enclosed, &error))?;
            tracing::warn!(path = %volume.display(), %error, "failed to move a volume; only root can use it");
            return Ok(());
        }
        symlink(to_link_target(volume), volume)?;
    }

    make_private(parent_of(&enclosed)?)?;
    // Once the image has given it to its own user, the mode is the image's too.
    if is_owned_by_root(&enclosed) { set_mode(&enclosed, OPEN_MODE) } else { Ok(()) }
}

/// Moves an enclosed volume back to its path, with mode 0700. Continues a move in either direction that was
/// interrupted.
pub(crate) fn restore_volume(volume: &Path) -> io::Result<()> {
    let enclosed = find_enclosed_path(volume)?;
    if !enclosed.try_exists()? || !enclosed.is_dir() {
        return Ok(());
    }

    let restore = || {
        make_private(&enclosed)?;
        if is_enclosed(volume) {
            fs::remove_file(volume)?;
        } else if volume.exists()
            && let Err(error) = move_entries(volume, &enclosed)
        {
            return undo_move(volume, &enclosed).map_err(|_| error);
        }
        fs::rename(&enclosed, volume)
    };
    restore().map_err(|error| describe_failed_move(volume, &enclosed, &error))
}

/// Returns whether the path of a volume is the symlink into a private directory.
pub(crate) fn is_enclosed(volume: &Path) -> bool {
    fs::read_link(volume).is_ok_and(|target| target == to_link_target(volume))
}

/// The target is relative, so that a copy of the role's directory is complete.
fn to_link_target(volume: &Path) -> PathBuf {
    Path::new(ENCLOSURE).join(volume.file_name().unwrap_or_default())
}

pub(crate) fn find_enclosed_path(volume: &Path) -> io::Result<PathBuf> {
    Ok(parent_of(volume)?.join(to_link_target(volume)))
}

fn parent_of(dir: &Path) -> io::Result<&Path> {
    Ok(dir.parent().ok_or(Errno::INVAL)?)
}

/// Moves all entries of a directory into another, and replaces none.
fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if target.symlink_metadata().is_ok() {
            return Err(io::Error::other(format!("both have {:?}", entry.file_name())));
        }
        fs::rename(entry.path(), target)?;
    }
    Ok(())
}

/// Returns the entries that have moved to the volume's own directory.
fn undo_move(volume: &Path, enclosed: &Path) -> io::Result<()> {
    move_entries(enclosed, volume)?;
    fs::remove_dir(enclosed)
}

fn describe_failed_move(volume: &Path, enclosed: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!(
        "failed to move a volume between {} and {}: {error}; put all its files into one of them",
        volume.display(),
        enclosed.display()
    ))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::chown;
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use tepui_testkit::{Prerequisite, require};

    use super::*;

    fn can_enter(uid: u32, dir: &Path) -> bool {
        Command::new("test").arg("-x").arg(dir).uid(uid).gid(uid).status().unwrap().success()
    }

    fn read_mode(dir: &Path) -> u32 {
        fs::metadata(dir).unwrap().mode() & 0o777
    }

    fn list(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn create_dirs<const N: usize>(parent: &Path, names: [&str; N]) -> [PathBuf; N] {
        set_mode(parent, OPEN_MODE).unwrap();
        let dirs = names.map(|name| parent.join(name));
        for dir in &dirs {
            fs::create_dir(dir).unwrap();
            make_private(dir).unwrap();
        }
        dirs
    }

    #[test]
    fn an_enclosed_volume_keeps_its_path_and_is_out_of_reach_for_the_other_users_of_its_role() {
        if !require(Prerequisite::Root) {
            return;
        }
        let role = tempfile::tempdir().unwrap();
        let [volume, of_user, shared] = create_dirs(role.path(), ["image", "user", "shared"]);
        chown(&of_user, Some(11), None).unwrap();
        set_mode(&shared, OPEN_MODE).unwrap();
        fs::write(volume.join("file"), "kept").unwrap();
        let held = File::open(&volume).unwrap();

        enclose_volume(&volume).unwrap();
        enclose_volume(&of_user).unwrap();
        assert_eq!(fs::read_to_string(volume.join("file")).unwrap(), "kept");
        assert_eq!(read_mode(&volume), OPEN_MODE);
        assert!(!can_enter(11, &volume));
        assert!(can_enter(11, &of_user) && can_enter(12, &shared));
        assert_ne!(held.metadata().unwrap().ino(), fs::metadata(&volume).unwrap().ino());

        // The image gives it to a UID that a user of the host also has.
        chown(&volume, Some(12), None).unwrap();
        set_mode(&find_enclosed_path(&volume).unwrap(), 0o750).unwrap();
        enclose_volume(&volume).unwrap();
        assert_eq!(read_mode(&volume), 0o750);
        assert!(!can_enter(12, &volume));

        restore_volume(&volume).unwrap();
        assert_eq!(list(&volume), ["file"]);
        assert!(can_enter(12, &volume) && read_mode(&volume) == PRIVATE_MODE);
    }

    #[test]
    fn an_interrupted_move_continues_in_either_direction_and_replaces_no_file() {
        if !require(Prerequisite::Root) {
            return;
        }
        for (finish, is_link) in [(enclose_volume as fn(&Path) -> _, true), (restore_volume, false)] {
            let role = tempfile::tempdir().unwrap();
            let [volume] = create_dirs(role.path(), ["v"]);
            let enclosed = find_enclosed_path(&volume).unwrap();
            fs::create_dir_all(&enclosed).unwrap();
            for path in [volume.join("a"), volume.join("b"), enclosed.join("b"), enclosed.join("c")] {
                fs::write(path, "").unwrap();
            }

            assert!(finish(&volume).unwrap_err().to_string().contains("both have \"b\""));
            fs::remove_file(volume.join("b")).unwrap();
            finish(&volume).unwrap();
            assert_eq!(list(&volume), ["a", "b", "c"]);
            assert_eq!(is_enclosed(&volume), is_link);
        }
    }

    #[test]
    fn a_volume_that_contains_a_mount_point_stays_whole_and_in_place() {
        if !require(Prerequisite::SeparateHosts) {
            return;
        }
        for finish in [enclose_volume as fn(&Path) -> _, restore_volume] {
            let role = tempfile::tempdir().unwrap();
            let [volume] = create_dirs(role.path(), ["v"]);
            let enclosed = find_enclosed_path(&volume).unwrap();
            fs::create_dir_all(enclosed.join("moved")).unwrap();
            let wal = volume.join("wal");
            fs::create_dir(&wal).unwrap();

            assert!(Command::new("mount").args(["-t", "tmpfs", "wal"]).arg(&wal).status().unwrap().success());
            let outcome = finish(&volume);
            // Another process of the host may still be looking at a new mount.
            assert!(Command::new("umount").arg("--lazy").arg(&wal).status().unwrap().success());

            outcome.unwrap();
            assert_eq!(list(&volume), ["moved", "wal"]);
            assert!(!enclosed.exists());
        }
    }

    #[test]
    fn an_open_sandbox_stays_out_of_reach_when_another_user_gets_the_next_run() {
        if !require(Prerequisite::Root) {
            return;
        }
        let runs = tempfile::tempdir().unwrap();
        let [first, second] = create_dirs(runs.path(), ["first", "second"]);
        symlink("volume", first.join("data")).unwrap();
        let held = File::open(&first).unwrap();

        open_sandbox(&first).unwrap();
        assert!(!can_enter(11, &first) && first.join("data").is_symlink());
        assert_ne!(held.metadata().unwrap().ino(), fs::metadata(&first).unwrap().ino());

        chown(&second, Some(11), None).unwrap();
        admit_to_sandbox(&second).unwrap();
        assert!(can_enter(11, &second) && !can_enter(11, &first));
    }
}
