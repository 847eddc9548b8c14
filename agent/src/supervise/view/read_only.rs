//! Mounts that can only be read. Owns the system calls for that, which no library has yet; all of it may run between fork and exec.

use std::ffi::{CStr, CString};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::Mode;

use super::keep_mounts_here;

/// With all that is mounted below; Linux before 5.12 can do it for the place itself only.
pub(super) fn remount_read_only(at: &CStr) -> nix::Result<()> {
    match set_read_only(libc::AT_FDCWD, at) {
        Err(Errno::ENOSYS) => {
            let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
            mount(None::<&str>, at, None::<&str>, flags, None::<&str>)
        }
        done => done,
    }
}

/// Lets this process and what it starts see what it sees now, but these folders read-only; Linux before 5.12 leaves them as they are. For processes
/// of one thread.
///
/// Their names are a task's, which may change at any moment where they lead. Each is looked up once, so that a folder is covered by itself and by
/// nothing else: that takes rights away and gives none, whichever folder it is.
pub(in crate::supervise) fn protect(folders: &[CString]) -> nix::Result<()> {
    if folders.is_empty() {
        return Ok(());
    }
    unshare(CloneFlags::CLONE_NEWNS)?;
    keep_mounts_here()?;
    for folder in folders {
        let place =
            open(folder.as_c_str(), OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
        match cover(&place) {
            Ok(()) | Err(Errno::ENOSYS) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Puts a read-only copy of what is mounted at a folder and below it on top of that folder.
#[expect(unsafe_code, reason = "no library that is at hand has these calls")]
fn cover(place: &OwnedFd) -> nix::Result<()> {
    /// `OPEN_TREE_CLONE` of open_tree(2).
    const COPY: libc::c_int = 1;
    /// `MOVE_MOUNT_F_EMPTY_PATH` and `MOVE_MOUNT_T_EMPTY_PATH` of move_mount(2).
    const BY_DESCRIPTORS: libc::c_uint = 0x04 | 0x40;
    let flags = COPY | libc::O_CLOEXEC | libc::AT_EMPTY_PATH | RECURSIVE;
    // SAFETY: the kernel reads an empty path and writes nothing.
    let copy =
        Errno::result(unsafe { libc::syscall(libc::SYS_open_tree, place.as_raw_fd(), c"".as_ptr(), flags) })?;
    // SAFETY: the descriptor is new, and nobody else's.
    let copy = unsafe { OwnedFd::from_raw_fd(RawFd::try_from(copy).map_err(|_| Errno::EBADF)?) };
    set_read_only(copy.as_raw_fd(), c"")?;
    let (from, to, none) = (copy.as_raw_fd(), place.as_raw_fd(), c"".as_ptr());
    // SAFETY: the kernel reads two empty paths and writes nothing.
    Errno::result(unsafe { libc::syscall(libc::SYS_move_mount, from, none, to, none, BY_DESCRIPTORS) })
        .map(drop)
}

/// `AT_RECURSIVE`.
const RECURSIVE: libc::c_int = 0x8000;

#[expect(unsafe_code, reason = "no library has this call yet")]
fn set_read_only(from: RawFd, path: &CStr) -> nix::Result<()> {
    /// `struct mount_attr` of mount_setattr(2).
    #[repr(C)]
    struct Attributes {
        set: u64,
        clear: u64,
        propagation: u64,
        user_name_space: u64,
    }
    const READ_ONLY: u64 = 1;
    let attributes = Attributes { set: READ_ONLY, clear: 0, propagation: 0, user_name_space: 0 };
    // SAFETY: the kernel reads a path that ends with a zero and a structure of the size that is given, and writes nothing.
    let done = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            from,
            path.as_ptr(),
            RECURSIVE | libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of::<Attributes>(),
        )
    };
    Errno::result(done).map(drop)
}
