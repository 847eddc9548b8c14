//! Reader for `docker save` archives and OCI image layouts: finds the configuration and layers of an image. Archives of
//! newer Docker versions are in both formats.
//!
//! Sources: the OCI image specification 1.1 (index, manifest, configuration), and the `manifest.json` of Docker's
//! archives.

use std::fs::{self, File};
use std::io;
use std::path::{Component, Path, PathBuf};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tepui_std_ext::tree::remove_tree;

use super::RuntimeConfig;
use super::manifest::{Descriptor, MAX_INDEX_DEPTH, Manifest, select_native};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ImageSource {
    /// An archive file or an OCI layout directory.
    pub(super) path: PathBuf,
    pub(super) tag: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifest {
    config: String,
    layers: Vec<String>,
}

#[derive(Deserialize)]
pub(super) struct ImageConfig {
    pub(super) config: Option<RuntimeConfig>,
    pub(super) rootfs: Rootfs,
}

#[derive(Deserialize)]
pub(super) struct Rootfs {
    /// Digests of the uncompressed layers. An image without layers may have `null`.
    pub(super) diff_ids: Option<Vec<String>>,
}

impl ImageSource {
    /// Calls `layer` for each layer in order, with its uncompressed digest, and returns the image's runtime
    /// configuration. `scratch` is a scratch directory for extracting an archive.
    pub(super) fn open(
        &self,
        scratch: &Path,
        mut layer: impl FnMut(File, &str) -> io::Result<()>,
    ) -> io::Result<RuntimeConfig> {
        let archive = scratch.join("archive");
        let dir = if self.path.is_dir() {
            &self.path
        } else {
            fs::create_dir_all(&archive)?;
            tar::Archive::new(io::BufReader::new(File::open(&self.path)?)).unpack(&archive)?;
            &archive
        };

        let (config, layers) = find_blobs(dir, &self.tag)?;
        let config: ImageConfig = read_json(dir, &config)?;
        let diff_ids = config.rootfs.diff_ids.unwrap_or_default();
        if diff_ids.len() != layers.len() {
            let reason = format!("the image has {} layers but {} digests", layers.len(), diff_ids.len());
            return Err(io::Error::other(reason));
        }

        for (path, digest) in layers.iter().zip(&diff_ids) {
            layer(File::open(resolve_inside(dir, path)?)?, digest)?;
        }

        if archive.exists() {
            remove_tree(&archive)?;
        }
        Ok(config.config.unwrap_or_default())
    }
}

/// Returns the paths of the configuration and of all layers.
fn find_blobs(dir: &Path, tag: &str) -> io::Result<(String, Vec<String>)> {
    if dir.join("manifest.json").is_file() {
        let saved: Vec<DockerManifest> = read_json(dir, "manifest.json")?;
        // An archive is named after its image, so it is expected to contain just one.
        let manifest =
            saved.into_iter().next().ok_or_else(|| io::Error::other("manifest.json lists no image"))?;
        return Ok((manifest.config, manifest.layers));
    }

    let mut entries = find_tagged(dir, tag)?;
    for _depth in 0..MAX_INDEX_DEPTH {
        let native = select_native(&entries).map_err(io::Error::other)?;
        match read_manifest(dir, &blob_path(&native.digest)?)? {
            Manifest::Index(inner) => entries = inner,
            Manifest::Image { config, layers } => {
                let layers =
                    layers.iter().map(|layer| blob_path(&layer.digest)).collect::<io::Result<_>>()?;
                return Ok((blob_path(&config.digest)?, layers));
            }
        }
    }

    Err(io::Error::other("the image index does not resolve to a manifest"))
}

/// Returns the entries with this tag in the index of a layout, or all entries if none has a name.
fn find_tagged(dir: &Path, tag: &str) -> io::Result<Vec<Descriptor>> {
    let Manifest::Index(mut entries) = read_manifest(dir, "index.json")? else {
        return Err(io::Error::other("index.json is not an image index"));
    };

    if entries.iter().any(|entry| entry.ref_name().is_some()) {
        let suffix = format!(":{tag}");
        entries.retain(|entry| entry.ref_name().is_some_and(|name| name == tag || name.ends_with(&suffix)));
    }
    if entries.is_empty() {
        return Err(io::Error::other(format!("no manifest for tag '{tag}'")));
    }
    Ok(entries)
}

fn blob_path(digest: &str) -> io::Result<String> {
    match digest.split_once(':') {
        Some((kind, value)) if !value.is_empty() => Ok(format!("blobs/{kind}/{value}")),
        _ => Err(io::Error::other(format!("'{digest}' is not a valid digest"))),
    }
}

fn read_json<T: DeserializeOwned>(dir: &Path, path: &str) -> io::Result<T> {
    serde_json::from_slice(&read_inside(dir, path)?).map_err(|error| error_in(path, error))
}

fn read_manifest(dir: &Path, path: &str) -> io::Result<Manifest> {
    Manifest::parse(&read_inside(dir, path)?).map_err(|error| error_in(path, error))
}

fn read_inside(dir: &Path, path: &str) -> io::Result<Vec<u8>> {
    fs::read(resolve_inside(dir, path)?).map_err(|error| error_in(path, error))
}

fn error_in(path: &str, error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("{path}: {error}"))
}

/// Resolves a path inside the image. Rejects paths that escape it.
fn resolve_inside(dir: &Path, path: &str) -> io::Result<PathBuf> {
    if !Path::new(path).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
        return Err(io::Error::other(format!("'{path}' is not inside the image")));
    }

    let resolved = fs::canonicalize(dir.join(path))
        .map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))?;
    if resolved.starts_with(fs::canonicalize(dir)?) {
        Ok(resolved)
    } else {
        Err(io::Error::other(format!("'{path}' resolves to a path outside the image")))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use sha2::{Digest, Sha256};

    use super::*;

    const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
    const INDEX: &str = "application/vnd.oci.image.index.v1+json";
    const LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";

    /// An OCI layout whose layers are plain strings.
    struct Layout(tempfile::TempDir);

    impl Layout {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir_all(dir.path().join("blobs/sha256")).unwrap();
            Self(dir)
        }

        /// Stores a blob, and returns its descriptor.
        fn put(&self, media_type: &str, content: impl ToString) -> Value {
            let content = content.to_string();
            let digest = hex::encode(Sha256::digest(&content));
            fs::write(self.0.path().join("blobs/sha256").join(&digest), &content).unwrap();
            json!({ "mediaType": media_type, "digest": format!("sha256:{digest}"), "size": content.len() })
        }

        fn image(&self, name: &str) -> Value {
            self.manifest(name, &["base", name])
        }

        fn manifest(&self, command: &str, layers: &[&str]) -> Value {
            let config = json!({ "config": { "Cmd": [command] }, "rootfs": { "diff_ids": ["1", "2"] } });
            let config = self.put("application/vnd.oci.image.config.v1+json", config);
            let layers = layers.iter().map(|layer| self.put("application/vnd.oci.image.layer.v1.tar", layer));
            self.put(MANIFEST, json!({ "config": config, "layers": layers.collect::<Vec<_>>() }))
        }

        fn open(&self, manifests: &[Value], tag: &str) -> Result<String, String> {
            fs::write(self.0.path().join("index.json"), json!({ "manifests": manifests }).to_string())
                .unwrap();
            open(self.0.path(), tag)
        }
    }

    /// Returns each layer with its digest, and the command.
    fn open(path: &Path, tag: &str) -> Result<String, String> {
        let (scratch, mut seen) = (tempfile::tempdir().unwrap(), Vec::new());
        let source = ImageSource { path: path.to_owned(), tag: tag.to_owned() };
        let runtime = source.open(scratch.path(), |layer, digest| {
            seen.push(format!("{digest}={}", io::read_to_string(layer)?));
            Ok(())
        });
        seen.extend(runtime.map_err(|error| error.to_string())?.cmd.unwrap());
        Ok(seen.join(" "))
    }

    fn tagged(mut descriptor: Value, name: &str) -> Value {
        descriptor["annotations"] = json!({ "org.opencontainers.image.ref.name": name });
        descriptor
    }

    #[test]
    fn a_tag_selects_the_image_in_a_layout_directory_or_archive() {
        let layout = Layout::new();
        assert_eq!(layout.open(&[layout.image("only")], "any").unwrap(), "1=base 2=only only");
        let both = [tagged(layout.image("new"), "host/app:11"), tagged(layout.image("old"), "1")];
        assert_eq!(layout.open(&both, "1").unwrap(), "1=base 2=old old");
        assert_eq!(layout.open(&both, "11").unwrap(), "1=base 2=new new");
        assert!(layout.open(&both, "latest").unwrap_err().contains("no manifest for tag 'latest'"));

        let mut archive = tar::Builder::new(tempfile::NamedTempFile::new().unwrap());
        archive.append_dir_all(".", layout.0.path()).unwrap();
        assert_eq!(open(archive.into_inner().unwrap().path(), "1").unwrap(), "1=base 2=old old");
    }

    #[test]
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    fn a_nested_index_resolves_to_the_image_for_this_platform() {
        let layout = Layout::new();
        let arch = if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" };
        let platforms = [("unknown", "unknown"), ("linux", "s390x"), ("windows", arch), ("linux", arch)];
        let images = platforms.map(|(os, architecture)| {
            let mut image = layout.image(&format!("{os}/{architecture}"));
            image["platform"] = json!({ "os": os, "architecture": architecture });
            image
        });
        for kind in [INDEX, LIST] {
            let inner = tagged(layout.put(kind, json!({ "manifests": images })), "1");
            assert_eq!(layout.open(&[inner], "1").unwrap(), format!("1=base 2=linux/{arch} linux/{arch}"));
        }
        assert!(layout.open(&images[..3], "1").unwrap_err().contains("no manifest"));
    }

    #[test]
    fn a_corrupt_or_escaping_layout_is_rejected() {
        let layout = Layout::new();
        let named = |digest: &str| json!({ "mediaType": INDEX, "digest": digest });
        let blobs = layout.0.path().join("blobs/sha256");
        fs::write(blobs.join("loop"), json!({ "manifests": [named("sha256:loop")] }).to_string()).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", blobs.join("link")).unwrap();
        for (descriptor, expected) in [
            (named("sha256:loop"), "does not resolve to a manifest"),
            (named("sha256:link"), "resolves to a path outside the image"),
            (named("sha256:../../../other"), "not inside the image"),
            (named("sha256:"), "is not a valid digest"),
            (named("sha256:missing"), "blobs/sha256/missing"),
            (layout.put(MANIFEST, "{}"), "neither OCI nor Docker"),
            (layout.manifest("short", &["base"]), "1 layers but 2 digests"),
        ] {
            let error = layout.open(&[descriptor], "1").unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
