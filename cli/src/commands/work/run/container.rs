//! The container flags of `tepui run`, which follow `docker run` and make a container of type DOCKER.

use anyhow::Context;
use tepui_proto::secret::{self, REGISTRY_AUTH_VARIABLE};
use tepui_sdk::v1;
use v1::container_info::DockerInfo;
use v1::container_info::docker_info::{Network, PortMapping};

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Container")]
pub(super) struct ContainerFlags {
    /// Run in this image, with its entrypoint, environment and user.
    #[arg(long)]
    image: Option<String>,
    /// When to ask the registry for the image [default: missing].
    #[arg(long, value_name = "POLICY", value_parser = ["missing", "always"], requires = "image")]
    pull: Option<String>,
    /// Secret with the credentials for the registry: a Docker config.json or USER:PASSWORD.
    #[arg(long, value_name = "NAME", requires = "image")]
    registry_secret: Option<String>,
    /// Replace the image's entrypoint. An empty value removes it.
    #[arg(long, value_name = "PROGRAM", requires = "image")]
    entrypoint: Option<String>,
    /// Switch to this user of the image. Where the cluster restricts users, it needs `--user root`.
    #[arg(long, value_name = "USER[:GROUP]", requires = "image")]
    image_user: Option<String>,
    /// Working directory in the container [default: the sandbox with --file, or else the image's].
    #[arg(long, short, value_name = "DIR", requires = "image")]
    workdir: Option<String>,
    /// Network to join: host, bridge, none or a CNI network [default: bridge with --publish, or else host].
    #[arg(long, value_name = "NAME", requires = "image")]
    network: Option<String>,
    /// Publish a port of the container on one of the ports that the agent offers. May be repeated.
    #[arg(long, short, value_name = "[HOST_PORT:]PORT[/udp]", value_parser = parse_port, requires = "image")]
    publish: Vec<PortMapping>,
    /// Mount a named volume, or an absolute path of the agent's host. May be repeated.
    #[arg(long, short, value_name = "SOURCE:TARGET[:ro]", requires = "image")]
    volume: Vec<String>,
    /// Size of /dev/shm, in MiB or with a unit such as 1GiB [default: 64MiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_shm_size, requires = "image")]
    shm_size: Option<u32>,
    /// Give the container all capabilities and devices.
    #[arg(long, requires = "image")]
    privileged: bool,
    /// Add a Linux capability. May be repeated.
    #[arg(long, value_name = "NAME", value_delimiter = ',', requires = "image")]
    cap_add: Vec<String>,
    /// Drop a Linux capability, or ALL. May be repeated.
    #[arg(long, value_name = "NAME", value_delimiter = ',', requires = "image")]
    cap_drop: Vec<String>,
}

impl ContainerFlags {
    /// Returns the last part of the image's repository.
    pub(super) fn short_name(&self) -> Option<&str> {
        self.image.as_ref()?.rsplit('/').next()?.split([':', '@']).next()
    }

    /// Returns the container, if there is an image, and adapts the command to it.
    pub(super) fn build(
        &self,
        command: &mut v1::CommandInfo,
        has_files: bool,
    ) -> anyhow::Result<Option<v1::ContainerInfo>> {
        let Some(image) = &self.image else { return Ok(None) };

        // A single word goes to the entrypoint, as in Docker; the image may have no shell.
        let is_script = command.value().contains(char::is_whitespace) && self.entrypoint.is_none();
        command.shell = Some(command.shell() && is_script);
        // Type DOCKER takes no `argv[0]`.
        command.arguments = command.arguments.iter().skip(1).cloned().collect();
        if let Some(name) = &self.registry_secret {
            secret::validate_name(name).context("invalid --registry-secret")?;
            let variable = secret::parse_binding(&format!("{name},env={REGISTRY_AUTH_VARIABLE}"))?;
            command.environment.get_or_insert_default().variables.push(variable);
        }

        let network = match self.network.as_deref() {
            None if self.publish.is_empty() => Network::Host,
            None | Some("bridge") => Network::Bridge,
            Some(name @ ("host" | "none")) if !self.publish.is_empty() => {
                anyhow::bail!("--publish cannot be used with --network {name}")
            }
            Some("host") => Network::Host,
            Some("none") => Network::None,
            Some(_) => Network::User,
        };

        let workdir = self.workdir.clone().or_else(|| has_files.then(|| "/mnt/mesos/sandbox".to_owned()));
        let mut parameters = Vec::new();
        for (key, values) in [
            ("entrypoint", self.entrypoint.as_slice()),
            ("user", self.image_user.as_slice()),
            ("workdir", workdir.as_slice()),
            ("volume", &self.volume),
            ("cap-add", &self.cap_add),
            ("cap-drop", &self.cap_drop),
        ] {
            for value in values {
                parameters.push(v1::Parameter { key: Some(key.to_owned()), value: Some(value.clone()) });
            }
        }

        let named = (network == Network::User)
            .then(|| v1::NetworkInfo { name: self.network.clone(), ..Default::default() });
        Ok(Some(v1::ContainerInfo {
            r#type: Some(v1::container_info::Type::Docker.into()),
            docker: Some(DockerInfo {
                image: Some(image.clone()),
                network: Some(network.into()),
                port_mappings: self.publish.clone(),
                privileged: Some(self.privileged),
                force_pull_image: Some(self.pull.as_deref() == Some("always")),
                parameters,
                ..Default::default()
            }),
            linux_info: self
                .shm_size
                .map(|size| v1::LinuxInfo { shm_size: Some(size), ..Default::default() }),
            network_infos: named.into_iter().collect(),
            ..Default::default()
        }))
    }
}

/// Parses `--shm-size` into MiB.
fn parse_shm_size(text: &str) -> Result<u32, &'static str> {
    match tepui_proto::size::parse_mib(text) {
        Ok(size) if size > 0.0 && size <= f64::from(u32::MAX) => Ok(size.ceil() as u32),
        _ => Err("expected a number of MiB such as 256, or a size such as 1GiB"),
    }
}

/// Parses `--publish`. A missing host port is chosen from the offer.
fn parse_port(text: &str) -> Result<PortMapping, &'static str> {
    const EXPECTED: &str =
        "expected PORT or HOST_PORT:PORT, from 1 to 65535, and optionally /tcp, /udp or /sctp";
    let parse = |port: &str| port.parse().ok().filter(|port| (1..=65_535).contains(port)).ok_or(EXPECTED);

    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    if !["tcp", "udp", "sctp"].contains(&protocol) {
        return Err(EXPECTED);
    }
    let (host_port, port) = match ports.split_once(':') {
        Some((host_port, port)) => (Some(parse(host_port)?), port),
        None => (None, ports),
    };
    Ok(PortMapping { host_port, container_port: Some(parse(port)?), protocol: Some(protocol.to_owned()) })
}

pub(super) fn port_mappings(container: Option<&v1::ContainerInfo>) -> &[PortMapping] {
    container.and_then(|container| container.docker.as_ref()).map_or(&[], |docker| &docker.port_mappings)
}
