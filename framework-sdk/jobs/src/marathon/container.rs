//! Conversion of an app's image, volumes, network and ports, in the forms before and since Marathon 1.5.

use serde_json::json;
use toml::{Table, Value};

use super::{AppConverter, to_name};

impl AppConverter {
    pub(super) fn convert_container(&mut self) {
        self.app.take("/container/type");
        self.copy("image", "/container/docker/image");
        self.copy("force_pull", "/container/docker/forcePullImage");

        for pointer in self.app.list("/container/docker/parameters") {
            let parameter = self.app.get(&pointer);
            let size = parameter["value"].as_str().filter(|size| size.ends_with(char::is_alphabetic));
            if let Some(size) = size.map(Value::from)
                && parameter["key"] == "shm-size"
            {
                self.app.take(&pointer);
                self.set("shm_size", size);
                continue;
            }

            let message = format!("not converted: Docker parameter {}", self.app.get(&pointer)["key"]);
            self.app.reject(&pointer, &message);
        }

        let mut volumes = Vec::new();
        let mut persistent = Vec::new();
        let mut pointers = self.app.list("/container/volumes");
        // Persistent volumes come first, because a later entry may name one as the source of a mount.
        pointers.sort_by_key(|pointer| self.app.get(pointer)["persistent"].is_null());
        for pointer in pointers {
            let at = |field: &str| format!("{pointer}/{field}");
            self.app.take_if(&at("mode"), &json!("RW"));
            let mut volume = self.app.take_table(
                &pointer,
                &[("path", "containerPath"), ("host_path", "hostPath"), ("size", "persistent/size")],
            );
            let path = volume.get("path").and_then(Value::as_str).unwrap_or_default();

            if let Some(secret) = self.app.take_text(&at("secret")) {
                self.secrets.push((secret, format!("file={path}")));
            } else if volume.contains_key("size") {
                self.app.take_if(&at("persistent/type"), &json!("root"));
                self.app.warn(&pointer, "the job gets a new, empty volume");
                persistent.push(volume);
            } else if !volume.contains_key("host_path") {
                self.app.reject(&pointer, "not converted: only host and persistent volumes are supported");
            } else if let Some(source) = persistent
                .iter_mut()
                .find(|source| source.get("path") == volume.get("host_path") && !source.contains_key("mount"))
            {
                source.insert("mount".to_owned(), path.into());
            } else {
                volume.insert("read_only".to_owned(), self.app.take_if(&at("mode"), &json!("RO")).into());
                volumes.push(volume);
            }
        }

        self.set("volumes", volumes.into());
        self.set("persistent_volumes", persistent.into());
    }

    /// Returns whether the app has a network of its own.
    fn convert_network(&mut self) -> bool {
        let mode = self
            .app
            .take_text("/networks/0/mode")
            .or_else(|| self.app.take_text("/container/docker/network"));
        let name =
            self.app.take_text("/networks/0/name").or_else(|| self.app.take_text("/ipAddress/networkName"));

        let network = match (mode.as_deref(), &name) {
            (_, Some(name)) => name.as_str(),
            (None | Some("host" | "HOST"), _) => return false,
            (Some("container/bridge" | "BRIDGE"), _) => "bridge",
            (Some("NONE"), _) => "none",
            (Some(_), None) => {
                self.app.warn("/networks", "a network without a name is replaced by `bridge`");
                "bridge"
            }
        };
        self.set("network", network.into());
        true
    }

    /// Returns the name of each port, or `None` if it was dropped.
    pub(super) fn convert_ports(&mut self) -> Vec<Option<String>> {
        let has_network = self.convert_network();
        let fields = if has_network {
            ["/container/portMappings", "/container/docker/portMappings"]
        } else {
            ["/portDefinitions", "/ports"]
        };
        let pointers = match fields.into_iter().find(|field| self.app.get(field).is_array()) {
            Some(field) => self.app.list(field),
            None if has_network => Vec::new(),
            // Marathon assigns one port by default.
            None => vec!["/portDefinitions/0".to_owned()],
        };

        let mut names = Vec::new();
        let mut container_ports = Table::new();
        let mut fixed_ports = Table::new();
        let requires_ports = self.app.take_if("/requirePorts", &json!(true));
        for (index, pointer) in pointers.iter().enumerate() {
            let at = |field: &str| format!("{pointer}/{field}");
            if has_network && self.app.get(&at("protocol")) == "udp" {
                self.app.reject(pointer, "not converted: only TCP ports are forwarded");
                names.push(None);
                continue;
            }

            self.app.take_if(&at("protocol"), &json!("tcp"));
            let name = self.app.take_text(&at("name")).map_or(format!("port{index}"), |name| to_name(&name));
            if let Some(port) = self.app.take_number(&at("containerPort")).filter(|port| *port != 0.0) {
                container_ports.insert(name.clone(), (port as i64).into());
            }

            // Without `requirePorts`, the number in a port definition is a port of the load balancer.
            for (field, is_host_port) in [
                (at("port"), requires_ports),
                (at("hostPort"), true),
                (at("servicePort"), false),
                (pointer.clone(), requires_ports),
            ] {
                let Some(port) = self.app.take_number(&field).filter(|port| *port != 0.0) else { continue };
                if is_host_port {
                    fixed_ports.insert(name.clone(), (port as i64).into());
                } else {
                    let message = format!("{port} is replaced by a dynamic port; see `tepui job endpoints`");
                    self.app.warn(&field, &message);
                }
            }
            names.push(Some(name));
        }

        self.set("ports", names.iter().flatten().cloned().collect::<Vec<_>>().into());
        self.set("fixed_ports", fixed_ports.into());
        self.set("container_ports", container_ports.into());
        names
    }
}
