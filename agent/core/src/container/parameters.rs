//! Docker parameters: the options of `docker run` that a container of type `DOCKER` can carry. Keys match exactly,
//! because the masters authorize them by name.

use std::net::IpAddr;

use tepui_proto::v1;
use v1::r_limit_info::{RLimit, r_limit};

use super::{ContainerOptions, NetworkMode, volumes};

/// Prefixes of the kernel parameters that belong to a network or IPC namespace.
const NAMESPACED_SYSCTLS: [&str; 5] = ["net.", "fs.mqueue.", "kernel.msg", "kernel.sem", "kernel.shm"];

impl ContainerOptions {
    pub(super) fn apply_parameter(&mut self, key: &str, value: &str) -> Result<(), &'static str> {
        if value.contains('\0') {
            return Err("the value contains a NUL byte");
        }

        match (key, value) {
            ("entrypoint", _) => self.entrypoint = Some(value.to_owned()),
            ("env", _) => self.environment.push(parse_pair(value)?),
            ("workdir", _) => self.working_dir = Some(volumes::parse_path(value)?),
            ("stop-signal", _) => self.stop_signal = Some(parse_word(value)?),
            ("user", _) => self.user = Some(parse_word(value)?),
            ("group-add", _) => self.extra_groups.push(parse_word(value)?),
            ("privileged", _) => self.privileged = parse_bool(value)?,
            ("cap-add" | "cap-drop", _) => self.capabilities.change(value, key == "cap-add")?,
            ("security-opt", _) => match value.split_once(['=', ':']).unwrap_or((value, "true")) {
                ("no-new-privileges", "true") => self.no_new_privileges = true,
                ("seccomp", "unconfined") => self.seccomp_unconfined = true,
                // No container has an AppArmor profile or an SELinux label of its own.
                ("apparmor", "unconfined") | ("label", "disable") => {}
                _ => return Err("expected no-new-privileges, seccomp=unconfined or apparmor=unconfined"),
            },
            ("pid", "host") => self.shares_pid_namespace = true,
            ("pid", _) => return Err("expected host"),
            ("ipc", "host" | "private" | "shareable") => self.private_ipc = Some(value != "host"),
            ("ipc", _) => return Err("expected host or private"),
            ("sysctl", _) => self.sysctls.push(parse_sysctl(value)?),
            ("ulimit", _) => {
                let expected = "expected NAME=SOFT[:HARD], such as nofile=1024:4096, with SOFT at most HARD";
                self.ulimits.push(parse_ulimit(value).ok_or(expected)?);
            }
            ("pids-limit", "0" | "-1") => self.pids_limit = None,
            ("pids-limit", _) => self.pids_limit = Some(value.parse().map_err(|_| "expected a number")?),
            ("shm-size", _) => {
                self.shm_bytes = Some(parse_size(value).ok_or("expected a size such as 256m")?)
            }

            ("read-only", _) => self.read_only_root = parse_bool(value)?,
            ("volume", _) => self.volumes.push(volumes::parse_volume(value)?),
            ("volume-driver", _) => volumes::check_driver(value)?,
            ("tmpfs", _) => self.tmpfs.push(volumes::parse_tmpfs(value)?),
            ("device", _) => self.devices.push(volumes::parse_device(value)?),
            ("gpus", _) => self.devices.extend(volumes::parse_gpus(value)?),
            ("hostname", _) => self.hostname = Some(parse_word(value)?),
            ("net" | "network", _) => {
                let network = v1::NetworkInfo { name: Some(parse_word(value)?), ..Default::default() };
                self.network.mode = NetworkMode::from_docker(network);
            }
            ("net-alias" | "network-alias", _) => self.network.aliases.push(parse_word(value)?),
            ("dns", _) => self.network.dns_servers.push(parse_address(value)?),
            ("dns-search", _) => self.network.dns_search.push(parse_word(value)?),
            ("dns-opt" | "dns-option", _) => self.network.dns_options.push(parse_word(value)?),
            ("add-host", _) => {
                let (name, address) = value.split_once(['=', ':']).ok_or("expected NAME:ADDRESS")?;
                self.network.extra_hosts.push((parse_word(name)?, parse_address(address)?));
            }

            // Every container has an init process, is removed after it exits, and logs to its sandbox.
            ("init" | "rm", _) => parse_bool(value).map(drop)?,
            ("label" | "log-opt", _) | ("log-driver", "json-file" | "local" | "none") => {}
            ("log-driver", _) => return Err("output goes to the sandbox; expected json-file, local or none"),
            ("runtime", "runc") | ("cpu-shares" | "memory-swap", "0") => {}
            ("runtime", _) => return Err("other runtimes are not supported; expected runc"),
            ("cpu-shares" | "cpu-quota" | "cpus" | "memory" | "memory-swap", _) => {
                return Err("not supported; set the task's resources and limits instead");
            }
            ("publish", _) => return Err("not supported; use 'docker.port_mappings' instead"),
            ("stop-timeout", _) => return Err("not supported; use the task's kill policy instead"),
            _ => return Err("not supported; docs/containers/docker.md lists the supported parameters"),
        }
        Ok(())
    }
}

fn parse_word(value: &str) -> Result<String, &'static str> {
    match (1..=255).contains(&value.len()) && value.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(value.to_owned()),
        false => Err("expected 1 to 255 ASCII characters without white space"),
    }
}

fn parse_bool(value: &str) -> Result<bool, &'static str> {
    match value.to_ascii_lowercase().as_str() {
        "" | "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err("expected true or false"),
    }
}

fn parse_pair(value: &str) -> Result<(String, String), &'static str> {
    let (name, value) = value.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((parse_word(name)?, value.to_owned()))
}

fn parse_address(value: &str) -> Result<IpAddr, &'static str> {
    value.trim_matches(['[', ']']).parse().map_err(|_| "expected an IP address")
}

fn parse_sysctl(value: &str) -> Result<(String, String), &'static str> {
    match NAMESPACED_SYSCTLS.iter().any(|prefix| value.starts_with(prefix)) {
        true => parse_pair(value),
        false => Err("only parameters of the network and IPC namespaces can be set"),
    }
}

fn parse_size(value: &str) -> Option<u64> {
    let value = value.to_ascii_lowercase();
    let number = value.trim_end_matches(char::is_alphabetic);
    let shift = match &value[number.len()..] {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(1 << shift)
}

fn parse_ulimit(value: &str) -> Option<RLimit> {
    let (name, limits) = value.split_once('=')?;
    let kind = r_limit::Type::from_str_name(&format!("RLMT_{}", name.to_ascii_uppercase()))?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    let parse = |text: &str| if text == "-1" { Some(u64::MAX) } else { text.parse().ok() };
    let soft = parse(soft)?;
    let hard = parse(hard)?;
    (soft <= hard).then(|| RLimit { r#type: Some(kind.into()), soft: Some(soft), hard: Some(hard) })
}
