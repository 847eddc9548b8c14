//! Read-only view of the shim's executable. An image can name `/proc/self/exe` as its program, and root in the
//! container could then modify that file on the host (CVE-2019-5736 of runc). So helpers run from a read-only mount.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::shim::namespaces::clone_read_only;

/// Detached mount of the executable's directory, so that an upgrade in place takes effect.
static MOUNT: OnceLock<Option<OwnedFd>> = OnceLock::new();

/// Returns a read-only path of the program for children of this process. Needs root and Linux 5.12.
pub(super) fn read_only_path(program: &Path) -> Option<PathBuf> {
    let mount = MOUNT.get_or_init(|| {
        let mut magic = [0; 4];
        File::open(program).ok()?.read_exact(&mut magic).ok()?;
        // The interpreter of a script could not open the path.
        if &magic != b"\x7fELF" {
            return None;
        }

        let dir = program.parent()?;
        clone_read_only(&File::open(dir).ok()?.into()).ok()
    });

    let path =
        Path::new(&format!("/proc/self/fd/{}", mount.as_ref()?.as_raw_fd())).join(program.file_name()?);
    let identify = |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    (identify(&path)? == identify(program)?).then_some(path)
}
