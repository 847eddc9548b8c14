//! Image store: unpacks container images from a local directory of `docker save` archives and OCI layouts. Each image
//! is unpacked once and never modified afterwards. Nothing is pulled over the network; operators copy images to the
//! host with any tool.
//!
//! ```text
//! <dir>/<name>.tar                  an archive; `alpine:3.20` is alpine:3.20.tar
//! <dir>/<name>/index.json           an OCI layout; the tag selects one of its manifests
//! <work_dir>/images/<key>/root      unpacked; the key changes when the source does
//!                         config    the image's runtime configuration
//! ```

mod layers;
mod source;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::Mutex;

use crate::error::format_error_chain;
use crate::layout::{Layout, reset_age};
use crate::runtime_dir::nested::with_descendants;
use crate::runtime_dir::records;
use source::ImageSource;

/// Longer than unpacking any image takes.
const UNPACK_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Minimum time to keep an image after its last use, however full the disk is: its container may still be waiting to
/// launch.
const MIN_RETENTION: Duration = Duration::from_secs(10 * 60);

/// Runtime configuration of an image: environment, command and working directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct RuntimeConfig {
    /// Entries of the form `NAME=value`.
    pub(crate) env: Option<Vec<String>>,
    pub(crate) entrypoint: Option<Vec<String>>,
    pub(crate) cmd: Option<Vec<String>>,
    pub(crate) working_dir: Option<String>,
}

impl RuntimeConfig {
    /// Returns the image's environment variables.
    pub(crate) fn variables(&self) -> impl Iterator<Item = (String, String)> {
        let variables = self.env.iter().flatten().filter_map(|text| text.split_once('='));
        variables.map(|(name, value)| (name.to_owned(), value.to_owned()))
    }
}

/// An unpacked image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Image {
    pub(crate) root: PathBuf,
    pub(crate) runtime: RuntimeConfig,
}

/// Why an image is not available.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageError {
    #[error("this agent has no image directory; start it with --image-dir")]
    NoImageDir,
    #[error("image '{name}': {}", format_error_chain(.cause))]
    Unpack { name: String, cause: io::Error },
    #[error("image '{name}' was not unpacked within {UNPACK_TIMEOUT:?}")]
    Timeout { name: String },
    #[error("the agent is stopping")]
    AgentStopping,
}

/// The image store of an agent. Clones share it.
#[derive(Clone)]
pub(crate) struct ImageStore {
    dir: PathBuf,
    layout: Layout,
    /// Only one image is unpacked at a time, since several would only compete for the disk.
    unpacking: Arc<Mutex<()>>,
}

impl ImageStore {
    pub(crate) fn new(dir: PathBuf, layout: Layout) -> Self {
        Self { dir, layout, unpacking: Arc::default() }
    }

    /// Returns an image, unpacking it if necessary.
    ///
    /// # Errors
    /// The image does not exist, is corrupt, or took too long to unpack.
    pub(crate) async fn get(&self, name: &str) -> Result<Image, ImageError> {
        let result = tokio::time::timeout(UNPACK_TIMEOUT, self.get_serialized(name)).await;
        result.unwrap_or_else(|_| Err(ImageError::Timeout { name: name.to_owned() }))
    }

    /// Removes images that no container uses and that were last used more than `delay` ago. Does nothing while an image
    /// is being unpacked. Blocking.
    pub(crate) fn sweep(&self, delay: Duration) {
        if let Ok(_guard) = self.unpacking.try_lock() {
            sweep(&self.layout, delay.max(MIN_RETENTION));
        }
    }

    async fn get_serialized(&self, name: &str) -> Result<Image, ImageError> {
        // Held until the blocking work is done, even if the caller stops waiting.
        let guard = self.unpacking.clone().lock_owned().await;
        let (dir, layout, image) = (self.dir.clone(), self.layout.clone(), name.to_owned());
        let work = move || {
            let _guard = guard;
            get(&dir, &layout, &image)
        };
        let result = tokio::task::spawn_blocking(work).await;
        let result = result.map_err(|_| ImageError::AgentStopping)?;
        result.map_err(|cause| ImageError::Unpack { name: name.to_owned(), cause })
    }
}

/// Returns an image, unpacking it if necessary. Blocking.
fn get(dir: &Path, layout: &Layout, name: &str) -> io::Result<Image> {
    let source = find_source(dir, name)?;
    let store = layout.images();
    let image_dir = store.join(cache_key(&source)?);
    if !image_dir.exists() {
        // Images contain setuid programs, which must not be reachable from outside a container.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&store)?;
        let temp = store.join(format!("draft-{}", uuid::Uuid::new_v4()));
        let result = unpack(&source, &temp).and_then(|()| fs::rename(&temp, &image_dir));
        if let Err(error) = result {
            let _ignored = fs::remove_dir_all(&temp);
            return Err(error);
        }
        tracing::info!(name, source = %source.path.display(), "image unpacked");
    }
    // Mark it as recently used.
    reset_age(&image_dir);
    let runtime = serde_json::from_slice(&fs::read(image_dir.join("config"))?)?;
    Ok(Image { root: image_dir.join("root"), runtime })
}

fn unpack(source: &ImageSource, image_dir: &Path) -> io::Result<()> {
    let root = image_dir.join("root");
    fs::create_dir_all(&root)?;
    let runtime = source.open(image_dir, |layer, digest| layers::apply(layer, digest, &root))?;
    fs::write(image_dir.join("config"), serde_json::to_vec(&runtime)?)
}

/// Finds the archive or layout for an image name.
fn find_source(dir: &Path, name: &str) -> io::Result<ImageSource> {
    let is_inside = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
    if name.is_empty() || !is_inside {
        return Err(io::Error::other("invalid image name"));
    }
    // A colon before the last slash separates a registry's port.
    let after_slash = name.rfind('/').map_or(0, |slash| slash + 1);
    let (repository, tag) = match name[after_slash..].rfind(':') {
        Some(colon) => (&name[..after_slash + colon], &name[after_slash + colon + 1..]),
        None => (name, "latest"),
    };
    for archive in [format!("{name}.tar"), format!("{repository}:{tag}.tar")] {
        let path = dir.join(archive);
        if path.is_file() {
            return Ok(ImageSource { path, tag: tag.to_owned() });
        }
    }
    for layout in [name, repository] {
        let path = dir.join(layout);
        if path.join("index.json").is_file() {
            return Ok(ImageSource { path, tag: tag.to_owned() });
        }
    }
    let dir = dir.display();
    Err(io::Error::other(format!("found neither {dir}/{name}.tar nor {dir}/{repository}/index.json")))
}

/// Returns a cache key that changes whenever the source does.
fn cache_key(source: &ImageSource) -> io::Result<String> {
    let file = if source.path.is_dir() { source.path.join("index.json") } else { source.path.clone() };
    let metadata = fs::metadata(&file)?;
    let stamp = format!(
        "{}\n{}\n{}\n{}\n{}",
        file.display(),
        source.tag,
        metadata.len(),
        metadata.mtime(),
        metadata.mtime_nsec()
    );
    let digest = Sha256::digest(stamp.as_bytes());
    Ok(hex::encode(&digest[..16]))
}

/// Returns the root directories of the images that containers use. Blocking.
fn images_in_use(layout: &Layout) -> io::Result<BTreeSet<PathBuf>> {
    let mut used = BTreeSet::new();
    for entry in fs::read_dir(layout.containers())? {
        for dir in with_descendants(entry?.path()) {
            match records::read_spec(&dir) {
                Ok(spec) => used
                    .extend(spec.namespaces.and_then(|view| view.root).map(|root| PathBuf::from(root.image))),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(used)
}

/// Removes images unused for longer than `delay`, and the leftovers of interrupted unpacking. Blocking.
fn sweep(layout: &Layout, delay: Duration) {
    let unpacked: Vec<_> = fs::read_dir(layout.images()).into_iter().flatten().flatten().collect();
    if unpacked.is_empty() {
        return;
    }
    let used = match images_in_use(layout) {
        Ok(used) => used,
        Err(error) => return tracing::warn!(%error, "failed to list the images in use; keeping all"),
    };
    for entry in unpacked {
        let path = entry.path();
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        let age = modified.ok().and_then(|at| SystemTime::now().duration_since(at).ok()).unwrap_or_default();
        let is_temp = entry.file_name().to_string_lossy().starts_with("draft-");
        if is_temp || (age > delay && !used.contains(&path.join("root"))) {
            tracing::info!(path = %path.display(), "removing an unused image");
            // Rename first, so that a partly deleted image is never mistaken for a complete one.
            let temp = layout.images().join(format!("draft-{}", uuid::Uuid::new_v4()));
            if let Err(error) = fs::rename(&path, &temp).and_then(|()| fs::remove_dir_all(&temp)) {
                tracing::warn!(path = %path.display(), %error, "failed to remove an image");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_resolve_only_to_archives_and_layouts_in_the_image_directory() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        for path in ["alpine:3.20.tar", "plain:latest.tar", "host:5000/team/app:1.tar"] {
            fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
            fs::write(dir.join(path), "").unwrap();
        }
        fs::create_dir_all(dir.join("oci/tool")).unwrap();
        fs::write(dir.join("oci/tool/index.json"), "{}").unwrap();
        let found = |name: &str| {
            find_source(dir, name)
                .map(|source| (source.path.strip_prefix(dir).unwrap().display().to_string(), source.tag))
                .map_err(|error| error.to_string())
        };
        let good = |path: &str, tag: &str| Ok((path.to_owned(), tag.to_owned()));
        assert_eq!(found("alpine:3.20"), good("alpine:3.20.tar", "3.20"));
        assert_eq!(found("plain"), good("plain:latest.tar", "latest"));
        assert_eq!(found("host:5000/team/app:1"), good("host:5000/team/app:1.tar", "1"));
        assert_eq!(found("oci/tool:2"), good("oci/tool", "2"));
        assert!(found("alpine").unwrap_err().contains("alpine.tar"));
        for name in ["", "../alpine:3.20", "/etc", "a/../../b"] {
            assert!(found(name).unwrap_err().contains("invalid image name"), "{name}");
        }
    }
}
