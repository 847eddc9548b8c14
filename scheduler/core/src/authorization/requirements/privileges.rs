//! Requirements of a container's Linux settings and Docker parameters: privileged mode, capabilities and devices.

use tepui_proto::v1::{self, ContainerInfo};

use super::{Action, Collector, Object};

/// Docker parameters that need no permission. Agents check `user` and `group-add` against the authorized user.
const UNPRIVILEGED_PARAMETERS: &str = "add-host cap-drop cpu-shares dns dns-opt dns-option dns-search entrypoint env \
    group-add hostname init label log-driver log-opt memory-swap net net-alias network network-alias pids-limit \
    read-only rm runtime shm-size stop-signal tmpfs ulimit user volume-driver workdir";

/// Capabilities that do not lead to root.
const LIMITED_CAPABILITIES: [&str; 3] = ["IPC_LOCK", "NET_BIND_SERVICE", "SYS_NICE"];

impl<'a> Collector<'a> {
    pub(super) fn add_privileges(&mut self, container: &'a ContainerInfo) {
        let linux = container.linux_info.as_ref();
        if let Some(linux) = linux {
            let sets = [&linux.capability_info, &linux.effective_capabilities, &linux.bounding_capabilities];
            for number in sets.into_iter().flatten().flat_map(|set| &set.capabilities) {
                let capability = v1::capability_info::Capability::try_from(*number);
                self.add_capability(capability.map_or("", |capability| capability.as_str_name()));
            }
        }

        let Some(docker) = &container.docker else { return };
        let seccomp = linux.and_then(|linux| linux.seccomp.as_ref());
        if docker.privileged() || seccomp.is_some_and(v1::SeccompInfo::unconfined) {
            self.add_privileged_mode();
        }

        self.add_if_escaping(docker.image());
        for parameter in &docker.parameters {
            self.add_parameter(parameter.key(), parameter.value());
        }
    }

    /// An unknown parameter counts as privileged, since a newer agent may support it.
    fn add_parameter(&mut self, key: &str, value: &'a str) {
        let source = value.split_once(':').map(|(source, _)| source);
        match key {
            "volume" => self.add_if_escaping(source.unwrap_or(value)),
            "device" => self.add(Action::UseDevices, Object::path(source.unwrap_or(value))),
            "gpus" => self.add(Action::UseDevices, Object::ANY),
            "cap-add" => self.add_capability(value.to_ascii_uppercase().trim_start_matches("CAP_")),
            "privileged" if value == "false" => {}
            "security-opt"
                if matches!(value.strip_prefix("no-new-privileges"), Some("" | ":true" | "=true")) => {}
            _ if UNPRIVILEGED_PARAMETERS.split(' ').any(|known| known == key) => {}
            _ => self.add_privileged_mode(),
        }
    }

    fn add_capability(&mut self, name: &str) {
        self.add(Action::AddCapabilities, self.base);
        if !LIMITED_CAPABILITIES.contains(&name) {
            self.add_root();
        }
    }

    fn add_privileged_mode(&mut self) {
        self.add(Action::RunPrivilegedContainers, self.base);
        self.add_root();
    }

    /// Rules that deny root, and `--root-submissions false`, also deny what amounts to it.
    fn add_root(&mut self) {
        self.add(Action::RunTasks, Object { user: Some("root"), ..self.base });
    }
}
