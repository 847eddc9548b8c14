//! The agent's executable inside an image, for the executors of streams. It comes with the host's loader and C library,
//! because the image may have an older one, or musl. All are mounted read-only.

use std::path::Path;
use std::{fs, io};

use super::request::LaunchRequest;
use crate::runtime_dir::spec::{ContainerSpec, Mount};

/// The variable with which a command asks for the executable.
const REQUEST_VARIABLE: &str = "TEPUI_NEEDS_EXECUTABLE";
/// The words to put before `TEPUI_BIN` in a command line.
const LOADER_VARIABLE: &str = "TEPUI_LOADER";
const MOUNT_DIR: &str = "/.tepui";
/// All but the first three are part of the C library since glibc 2.34.
const LIBRARIES: [&str; 10] = [
    "libc.so.6",
    "libm.so.6",
    "libgcc_s.so.1",
    "libdl.so.2",
    "libpthread.so.0",
    "librt.so.1",
    "libutil.so.1",
    "libresolv.so.2",
    "libnss_dns.so.2",
    "libnss_files.so.2",
];

/// Mounts `executable` in the container and names it in the environment, if the command asks for it. Blocking.
pub(super) fn provide(executable: &str, request: &LaunchRequest, spec: &mut ContainerSpec) -> io::Result<()> {
    let mut variables = request.command.environment.iter().flat_map(|environment| &environment.variables);
    if request.image.is_none() || !variables.any(|variable| variable.name() == REQUEST_VARIABLE) {
        return Ok(());
    }

    let Some(namespaces) = &mut spec.namespaces else { return Ok(()) };
    let mut mount = |from: &Path, name: &str| {
        let at = format!("{MOUNT_DIR}/{name}");
        namespaces.mounts.push(Mount {
            from: from.display().to_string(),
            subpath: None,
            at,
            read_only: true,
        });
    };
    mount(Path::new(executable), "tepui");

    let mut loader_command = String::new();
    let maps = fs::read("/proc/self/maps")?;
    if let Some(loader) = find_loader(&String::from_utf8_lossy(&maps)) {
        mount(loader, "ld.so");
        for name in LIBRARIES {
            if let Ok(library) = loader.with_file_name(name).canonicalize() {
                mount(&library, name);
            }
        }
        loader_command = format!("{MOUNT_DIR}/ld.so --library-path {MOUNT_DIR}");
    }

    spec.environment.push(("TEPUI_BIN".to_owned(), format!("{MOUNT_DIR}/tepui")));
    spec.environment.push((LOADER_VARIABLE.to_owned(), loader_command));
    Ok(())
}

/// Returns the dynamic loader in the memory map of a process. A static executable has none.
fn find_loader(maps: &str) -> Option<&Path> {
    let mut paths = maps.lines().filter_map(|line| line.split_whitespace().nth(5)).map(Path::new);
    paths.find(|path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"ld-")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loader_is_found_even_after_an_upgrade_has_replaced_it() {
        let own = "1-2 r-xp 0 fe:00 7 /opt/ld-tools/tepui\n2-3 rw-p 0 00:00 0\n";
        assert_eq!(find_loader(own), None);

        let maps = format!("{own}3-4 r--p 0 fe:00 8    /usr/lib64/ld-linux-x86-64.so.2 (deleted)\n");
        assert_eq!(find_loader(&maps), Some(Path::new("/usr/lib64/ld-linux-x86-64.so.2")));
    }
}
