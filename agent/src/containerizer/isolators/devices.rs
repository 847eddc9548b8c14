//! Devices of the host that a container gets in addition to the standard ones.

use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use tepui_agent_core::container::ContainerOptions;

/// A container has its own, or any user can create files there.
const EXCLUDED: [&str; 5] = ["/dev/console", "/dev/mqueue", "/dev/ptmx", "/dev/pts", "/dev/shm"];

/// Returns the host path and the mount point of each device.
pub(super) fn list(options: &ContainerOptions, has_gpus: bool) -> io::Result<Vec<(String, String)>> {
    let mut devices = Vec::new();
    if options.privileged {
        collect(Path::new("/dev"), Path::new("/dev"), &mut devices);
    } else if has_gpus && options.image.is_some() {
        // All of them, as a task without an image has, so that the indexes in `CUDA_VISIBLE_DEVICES` stay valid.
        collect(Path::new("/dev"), Path::new("/dev"), &mut devices);
        devices.retain(|(path, _)| path.starts_with("/dev/nvidia"));
    }

    for device in &options.devices {
        let count = devices.len();
        if let Some(path) = fs::canonicalize(&device.host_path).ok().filter(|path| path.starts_with("/dev")) {
            collect(&path, Path::new(&device.container_path), &mut devices);
        }
        if devices.len() == count {
            return Err(io::Error::other(format!("'{}' is not a device on this host", device.host_path)));
        }
    }
    Ok(devices)
}

fn collect(path: &Path, at: &Path, devices: &mut Vec<(String, String)>) {
    if EXCLUDED.iter().any(|excluded| path.starts_with(excluded)) {
        return;
    }

    let Ok(kind) = fs::symlink_metadata(path).map(|metadata| metadata.file_type()) else { return };
    if kind.is_char_device() || kind.is_block_device() {
        devices.push((path.display().to_string(), at.display().to_string()));
    } else if kind.is_dir() {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            collect(&entry.path(), &at.join(entry.file_name()), devices);
        }
    }
}
