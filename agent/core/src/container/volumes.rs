//! Volumes, tmpfs mounts and devices of a container, in Mesos' and Docker's notation.

use tepui_proto::v1;
use v1::volume::source::{DockerVolume, Type};
use v1::volume::{Mode, Source};

use super::UnsupportedFeature;

/// A file system in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TmpfsOptions {
    pub path: String,
    /// Options for the kernel, such as `size=1m`.
    pub data: String,
    pub executable: bool,
}

/// A device of the host, or a directory of devices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceOptions {
    pub host_path: String,
    pub container_path: String,
}

pub(super) fn parse_all(container: &v1::ContainerInfo) -> Result<Vec<v1::Volume>, UnsupportedFeature> {
    let default_driver = container.docker.as_ref().and_then(|docker| docker.volume_driver.as_deref());
    let normalize = |volume: &v1::Volume| {
        let source = volume.source.as_ref().filter(|source| source.r#type() == Type::DockerVolume);
        let (name, driver) = match (source, &volume.host_path) {
            (Some(Source { docker_volume: Some(docker), .. }), None) => {
                if docker.driver_options.as_ref().is_some_and(|options| !options.parameter.is_empty()) {
                    return Err("driver options are not supported");
                }
                (docker.name(), docker.driver.as_deref().or(default_driver))
            }
            (Some(_), _) => {
                return Err("a source of type DOCKER_VOLUME needs docker_volume and no host_path");
            }
            (None, Some(name)) if default_driver.is_some() => (name.as_str(), default_driver),
            (None, _) => return Ok(volume.clone()),
        };

        check_driver(driver.unwrap_or_default())?;
        docker_volume(name, volume.container_path(), volume.mode())
    };

    let parse = |volume: &v1::Volume| {
        let path = volume.container_path().to_owned();
        normalize(volume).map_err(|reason| UnsupportedFeature::Volume { path, reason })
    };
    container.volumes.iter().map(parse).collect()
}

pub(super) fn check_driver(driver: &str) -> Result<(), &'static str> {
    if matches!(driver, "" | "local") { Ok(()) } else { Err("only the volume driver 'local' is supported") }
}

/// As in Docker, an absolute source is a host path, and any other names a local volume.
fn docker_volume(source: &str, at: &str, mode: Mode) -> Result<v1::Volume, &'static str> {
    let volume =
        v1::Volume { container_path: Some(at.to_owned()), mode: Some(mode.into()), ..Default::default() };
    if source.starts_with('/') {
        return Ok(v1::Volume { host_path: Some(source.to_owned()), ..volume });
    }

    let is_name = source.len() <= 255
        && source.starts_with(|first: char| first.is_ascii_alphanumeric())
        && source.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if !is_name {
        return Err("the source must be an absolute path or a name of the form [a-zA-Z0-9][a-zA-Z0-9_.-]*");
    }

    let docker_volume = Some(DockerVolume { name: Some(source.to_owned()), ..Default::default() });
    let source = Source { r#type: Some(Type::DockerVolume.into()), docker_volume, ..Default::default() };
    Ok(v1::Volume { source: Some(source), ..volume })
}

pub(super) fn parse_volume(value: &str) -> Result<v1::Volume, &'static str> {
    let (source, rest) = value.split_once(':').ok_or("expected SOURCE:TARGET[:ro]")?;
    let (at, options) = rest.split_once(':').unwrap_or((rest, "rw"));
    if !options.split(',').all(|option| matches!(option, "ro" | "rw" | "z" | "Z")) {
        return Err("the supported options are ro, rw, z and Z");
    }
    let mode = if options.split(',').any(|option| option == "ro") { Mode::Ro } else { Mode::Rw };
    docker_volume(source, &parse_path(at)?, mode)
}

pub(super) fn parse_tmpfs(value: &str) -> Result<TmpfsOptions, &'static str> {
    let (path, options) = value.split_once(':').unwrap_or((value, "rw"));

    let mut data = Vec::new();
    let mut executable = false;
    for option in options.split(',') {
        match option.split_once('=') {
            Some(("size" | "mode" | "uid" | "gid" | "nr_inodes", _)) => data.push(option),
            None if matches!(option, "exec" | "noexec") => executable = option == "exec",
            None if matches!(option, "rw" | "nosuid" | "nodev") => {}
            _ => return Err("the supported options are size, mode, uid, gid, nr_inodes, exec and noexec"),
        }
    }

    Ok(TmpfsOptions { path: parse_path(path)?, data: data.join(","), executable })
}

pub(super) fn parse_device(value: &str) -> Result<DeviceOptions, &'static str> {
    let (host, at) = match value.split(':').collect::<Vec<_>>()[..] {
        [host] | [host, "rw" | "rwm"] => (host, host),
        [host, at] | [host, at, "rw" | "rwm"] if at.starts_with('/') => (host, at),
        _ => return Err("expected DEVICE[:TARGET][:rwm]; access cannot be limited to reading or writing"),
    };
    if !host.starts_with("/dev/") {
        return Err("the device must be below /dev");
    }

    Ok(DeviceOptions { host_path: parse_path(host)?, container_path: parse_path(at)? })
}

/// Returns the devices of NVIDIA GPUs that are given as `device=0,1`.
pub(super) fn parse_gpus(value: &str) -> Result<Vec<DeviceOptions>, &'static str> {
    let indexes = value.trim_matches('"').strip_prefix("device=").unwrap_or_default().split(',');
    if indexes.clone().any(|index| index.parse::<u8>().is_err()) {
        return Err("expected device=INDEX[,INDEX...]");
    }
    indexes.chain(["ctl", "-uvm"]).map(|suffix| parse_device(&format!("/dev/nvidia{suffix}"))).collect()
}

pub(super) fn parse_path(path: &str) -> Result<String, &'static str> {
    match path.starts_with('/') && path.split('/').all(|name| name != "..") {
        true => Ok(path.to_owned()),
        false => Err("expected an absolute path without '..'"),
    }
}
