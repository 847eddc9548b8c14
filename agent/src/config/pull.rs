//! Settings for pulling and caching images.

use std::path::PathBuf;
use std::time::Duration;

pub(crate) const DEFAULT_MAX_IMAGE_BYTES: u64 = 32 << 30;
pub(crate) const DOCKER_HUB: &str = "docker.io";

/// Settings for pulling and caching images. A registry is `HOST[:PORT]` or a URL; `http://` marks it as insecure.
#[derive(Clone, Debug)]
pub struct PullOptions {
    /// Whether images outside the image directory are pulled. Off by default; `tepui agent` turns it on.
    pub enabled: bool,
    /// The registry of names without a host.
    pub default_registry: String,
    /// A Docker `config.json` whose credentials every task may use.
    pub docker_config: Option<PathBuf>,
    /// Entries of the form `[REGISTRY=]MIRROR`, in order of preference.
    pub mirrors: Vec<String>,
    /// Registries that may use plain HTTP, besides those on loopback.
    pub insecure_registries: Vec<String>,
    /// PEM files of CAs to trust besides the system's.
    pub ca_files: Vec<PathBuf>,
    pub stall_timeout: Duration,
    /// Delay before the first retry. It doubles with each one.
    pub retry_delay: Duration,
    /// Time limit for pulling and unpacking an image.
    pub timeout: Duration,
    pub cache_bytes: u64,
    pub max_image_bytes: u64,
}

impl Default for PullOptions {
    fn default() -> Self {
        Self {
            enabled: false,
            default_registry: DOCKER_HUB.to_owned(),
            docker_config: None,
            mirrors: Vec::new(),
            insecure_registries: Vec::new(),
            ca_files: Vec::new(),
            stall_timeout: Duration::from_secs(30),
            retry_delay: Duration::from_secs(1),
            timeout: Duration::from_secs(30 * 60),
            cache_bytes: 50 << 30,
            max_image_bytes: DEFAULT_MAX_IMAGE_BYTES,
        }
    }
}
