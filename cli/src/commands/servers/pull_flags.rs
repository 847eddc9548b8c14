//! The flags of `tepui agent` for pulling and caching images.

use std::path::PathBuf;
use std::time::Duration;

use tepui_agent::PullOptions;

use crate::args::{parse_bytes, parse_duration};

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Images")]
pub(super) struct PullFlags {
    /// Pull images that are not in --image-dir from registries.
    #[arg(long, value_name = "BOOL", default_value_t = true, action = clap::ArgAction::Set)]
    image_pulls: bool,
    /// Registry of image names without a host.
    #[arg(long, value_name = "HOST", default_value = "docker.io")]
    docker_registry: String,
    /// Docker config.json with registry credentials that every task on this agent may use.
    #[arg(long, value_name = "FILE")]
    docker_config: Option<PathBuf>,
    /// Mirror to try before a registry, by default before --docker-registry. May be repeated.
    #[arg(long, value_name = "[REGISTRY=]URL", value_delimiter = ',')]
    registry_mirror: Vec<String>,
    /// Allow plain HTTP for this registry, as for those on loopback. May be repeated.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    insecure_registry: Vec<String>,
    /// PEM file of CAs to trust for registries, besides the system's. May be repeated.
    #[arg(long, value_name = "FILE", value_delimiter = ',')]
    registry_ca: Vec<PathBuf>,
    /// Retry a registry request that receives no data for this long [default: 30secs].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    registry_stall_timeout: Option<Duration>,
    /// Fail a task whose image is not pulled and unpacked within this time [default: 30mins].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    image_pull_timeout: Option<Duration>,
    /// Size of the cache for images and their layers [default: 50GB].
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    image_cache_size: Option<u64>,
    /// Maximum size of an image, compressed or unpacked [default: 32GB].
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    max_image_size: Option<u64>,
}

impl PullFlags {
    pub(super) fn to_options(&self) -> PullOptions {
        let defaults = PullOptions::default();
        PullOptions {
            enabled: self.image_pulls,
            default_registry: self.docker_registry.clone(),
            docker_config: self.docker_config.clone(),
            mirrors: self.registry_mirror.clone(),
            insecure_registries: self.insecure_registry.clone(),
            ca_files: self.registry_ca.clone(),
            stall_timeout: self.registry_stall_timeout.unwrap_or(defaults.stall_timeout),
            timeout: self.image_pull_timeout.unwrap_or(defaults.timeout),
            cache_bytes: self.image_cache_size.unwrap_or(defaults.cache_bytes),
            max_image_bytes: self.max_image_size.unwrap_or(defaults.max_image_bytes),
            ..defaults
        }
    }
}
