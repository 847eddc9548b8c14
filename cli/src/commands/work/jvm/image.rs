//! The image flags of the engines' submit commands, and the container of a driver.

use anyhow::Context;
use tepui_proto::secret::{self, REGISTRY_AUTH_VARIABLE};
use tepui_sdk::v1;
use v1::container_info::DockerInfo;
use v1::container_info::docker_info::Network;

/// Where a container sees its sandbox.
const SANDBOX: &str = "/mnt/mesos/sandbox";

/// When an agent asks the registry for an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum PullPolicy {
    /// Only if the agent does not have the image.
    Missing,
    /// At every launch.
    Always,
}

/// An engine may complete these from its own settings, and passes them on to its tasks.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ImageFlags {
    /// Run the driver and its tasks in this image, which must contain bash, Java and the engine.
    #[arg(long = "image", id = "image", value_name = "IMAGE")]
    pub(crate) name: Option<String>,
    /// When to ask the registry for an image [default: missing].
    #[arg(long, value_enum, value_name = "POLICY")]
    pub(crate) pull: Option<PullPolicy>,
    /// Secret with the credentials for the registry: a Docker config.json or USER:PASSWORD.
    #[arg(long, value_name = "NAME")]
    pub(crate) registry_secret: Option<String>,
}

impl ImageFlags {
    /// Adds the reference to the registry's credentials, if there are any.
    pub(super) fn add_credentials(&self, command: &mut v1::CommandInfo) -> anyhow::Result<()> {
        let Some(name) = &self.registry_secret else { return Ok(()) };

        secret::validate_name(name).context("invalid --registry-secret")?;
        let variable = secret::parse_binding(&format!("{name},env={REGISTRY_AUTH_VARIABLE}"))?;
        command.environment.get_or_insert_default().variables.push(variable);
        Ok(())
    }

    /// Returns the driver's container, if there is an image, and adapts the command to it.
    ///
    /// The entrypoints of the engines' official images expect the commands of Kubernetes, so the entrypoint is removed.
    pub(super) fn build_container(&self, command: &mut v1::CommandInfo) -> Option<v1::ContainerInfo> {
        let image = self.name.clone()?;
        // Type DOCKER takes no `argv[0]`.
        command.arguments = command.arguments.iter().skip(1).cloned().collect();

        let parameter = |key: &str, value: &str| v1::Parameter {
            key: Some(key.to_owned()),
            value: Some(value.to_owned()),
        };
        Some(v1::ContainerInfo {
            r#type: Some(v1::container_info::Type::Docker.into()),
            docker: Some(DockerInfo {
                image: Some(image),
                network: Some(Network::Host.into()),
                force_pull_image: Some(self.pull == Some(PullPolicy::Always)),
                parameters: vec![parameter("entrypoint", ""), parameter("workdir", SANDBOX)],
                ..DockerInfo::default()
            }),
            ..v1::ContainerInfo::default()
        })
    }
}
