//! Limits a nested container to what the framework declared for its top-level container. The masters have authorized
//! that declaration, but they never see a request to this agent.

use tepui_agent_core::Agent;
use tepui_agent_core::container::{ContainerOptions, NetworkMode};
use tepui_proto::v1;
use v1::volume::source::Type as SourceType;

use crate::containerizer::ContainerIdPath;

/// Returns why a nested container may not be launched, if it asks for an undeclared host path, network or image.
pub(super) fn find_violation(
    agent: &Agent,
    id: &ContainerIdPath,
    info: &v1::ContainerInfo,
    options: &ContainerOptions,
    is_protected: bool,
) -> Option<String> {
    let tasks = agent.tasks().filter(|task| task.container_id == id.top_level());
    let declared: Vec<_> = tasks.filter_map(|task| task.info.container.as_ref()).collect();
    let is_declared = |volume| declared.iter().any(|container| container.volumes.contains(volume));
    if let Some(volume) = info.volumes.iter().find(|&volume| is_on_host(volume) && !is_declared(volume)) {
        let at = volume.container_path();
        return Some(format!("volume at '{at}': no task of container '{id}' declares this host path"));
    }

    // Otherwise any process of an executor could read every image that the agent's own credentials can pull.
    if is_protected && let Some(wanted) = &options.image {
        let executor = agent.executors().find(|executor| executor.container_id == id.top_level());
        let containers =
            declared.iter().copied().chain(executor.and_then(|executor| executor.info.container.as_ref()));
        let mut images =
            containers.filter_map(|container| ContainerOptions::parse(Some(container)).ok()?.image);
        if !images.any(|image| image.name == wanted.name) {
            return Some(format!("no task of container '{id}' declares the image {:?}", wanted.name));
        }
    }

    let NetworkMode::Named(requested) = &options.network.mode else { return None };
    let joined = agent.network_infos(id.top_level());
    let is_shared = |network: &v1::NetworkInfo| {
        (network.name() == "default" || joined.iter().any(|parent| parent.name == network.name))
            && network.port_mappings.is_empty()
            && network.ip_addresses.iter().all(|ip| ip.ip_address().is_empty())
    };
    let name = requested.iter().find(|network| !is_shared(network))?.name();
    Some(format!(
        "a nested container shares its parent's network; request {name:?} and its ports for the executor"
    ))
}

fn is_on_host(volume: &v1::Volume) -> bool {
    let source = volume.source.as_ref().map(v1::volume::Source::r#type);
    volume.host_path.is_some() || matches!(source, Some(SourceType::HostPath | SourceType::DockerVolume))
}
