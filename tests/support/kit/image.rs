//! Builder of container images for tests: layers, a BusyBox base, and the blobs of an OCI image or layout.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tar::{EntryType, Header};

/// Debian's `busybox-static`.
pub const BUSYBOX: &str = "/bin/busybox";
pub const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

#[derive(Clone)]
pub struct Blob {
    pub media_type: String,
    /// `sha256:HEX`.
    pub digest: String,
    pub data: Vec<u8>,
}

impl Blob {
    fn new(kind: &str, data: Vec<u8>) -> Self {
        Self { media_type: format!("application/vnd.oci.image.{kind}"), digest: digest(&data), data }
    }

    pub fn descriptor(&self) -> Value {
        json!({ "mediaType": self.media_type, "digest": self.digest, "size": self.data.len() })
    }
}

/// Returns `sha256:HEX`.
pub fn digest(data: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(data)))
}

#[derive(Clone)]
struct Entry {
    header: Header,
    /// PAX records. Paths are stored here, where they may have any length and content.
    records: Vec<(String, Vec<u8>)>,
    data: Vec<u8>,
}

/// The entries of a layer, in order. They belong to root, and paths are not validated.
#[derive(Clone, Default)]
pub struct Layer(Vec<Entry>);

impl Layer {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a base with every applet in `/bin`, `/tmp`, and the users `root`, `app` (1234:2345) and `nobody`.
    pub fn busybox() -> Self {
        let users = "root:x:0:0::/root:/bin/sh\napp:x:1234:2345::/home/app:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n";
        let base = Self::new()
            .dir("tmp")
            .mode(0o1777)
            .file("etc/passwd", users)
            .file("etc/group", "root:x:0:\napp:x:2345:\nextra:x:3456:app\nnogroup:x:65534:\n")
            .file("bin/busybox", fs::read(BUSYBOX).unwrap())
            .mode(0o755);
        let applets =
            String::from_utf8(Command::new(BUSYBOX).arg("--list").output().unwrap().stdout).unwrap();
        let applets = applets.lines().filter(|name| *name != "busybox");
        applets.fold(base, |layer, name| layer.symlink(&format!("bin/{name}"), "busybox"))
    }

    pub fn file(self, path: &str, data: impl AsRef<[u8]>) -> Self {
        self.push(EntryType::Regular, path).edit(|entry| entry.data = data.as_ref().to_vec())
    }

    pub fn dir(self, path: &str) -> Self {
        self.push(EntryType::Directory, path).mode(0o755)
    }

    pub fn symlink(self, path: &str, target: &str) -> Self {
        self.push(EntryType::Symlink, path).record("linkpath", target.as_bytes())
    }

    pub fn hard_link(self, path: &str, target: &str) -> Self {
        self.push(EntryType::Link, path).record("linkpath", target.as_bytes())
    }

    pub fn fifo(self, path: &str) -> Self {
        self.push(EntryType::Fifo, path)
    }

    pub fn char_device(self, path: &str, major: u32, minor: u32) -> Self {
        self.push(EntryType::Char, path).edit(|entry| {
            entry.header.set_device_major(major).unwrap();
            entry.header.set_device_minor(minor).unwrap();
        })
    }

    pub fn mode(self, mode: u32) -> Self {
        self.edit(|entry| entry.header.set_mode(mode))
    }

    pub fn owner(self, uid: u32, gid: u32) -> Self {
        self.edit(|entry| {
            entry.header.set_uid(uid.into());
            entry.header.set_gid(gid.into());
        })
    }

    /// Adds an extended attribute to the last entry.
    pub fn xattr(self, name: &str, value: &[u8]) -> Self {
        self.record(&format!("SCHILY.xattr.{name}"), value)
    }

    /// Adds a PAX record to the last entry.
    pub fn record(self, key: &str, value: &[u8]) -> Self {
        self.edit(|entry| entry.records.push((key.to_owned(), value.to_vec())))
    }

    /// Returns the uncompressed archive.
    pub fn to_tar(&self) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for Entry { header, records, data } in &self.0 {
            archive.append_pax_extensions(records.iter().map(|(key, value)| (&**key, &**value))).unwrap();
            let mut header = header.clone();
            header.set_size(data.len() as u64);
            archive.append_data(&mut header, "entry", &data[..]).unwrap();
        }
        archive.into_inner().unwrap()
    }

    fn push(mut self, kind: EntryType, path: &str) -> Self {
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mtime(1_000_000_000);
        self.0.push(Entry { header, records: Vec::new(), data: Vec::new() });
        self.mode(0o644).owner(0, 0).record("path", path.as_bytes())
    }

    fn edit(mut self, change: impl FnOnce(&mut Entry)) -> Self {
        change(self.0.last_mut().unwrap());
        self
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Compression {
    None,
    Gzip,
    Zstd,
}

#[derive(Clone)]
pub struct TestImage {
    pub layers: Vec<Blob>,
    pub configuration: Value,
}

impl TestImage {
    /// Returns an image without layers.
    pub fn scratch() -> Self {
        let rootfs = json!({ "type": "layers", "diff_ids": [] });
        let configuration =
            json!({ "os": "linux", "architecture": ARCHITECTURE, "config": {}, "rootfs": rootfs });
        Self { layers: Vec::new(), configuration }
    }

    pub fn busybox() -> Self {
        Self::scratch().tar(Layer::busybox().to_tar(), Compression::None).config("Env", json!(["PATH=/bin"]))
    }

    /// Adds a layer, compressed with gzip.
    pub fn layer(self, layer: Layer) -> Self {
        self.tar(layer.to_tar(), Compression::Gzip)
    }

    /// Adds any bytes as a layer. A compressed one has two frames.
    pub fn tar(mut self, tar: Vec<u8>, compression: Compression) -> Self {
        self.configuration["rootfs"]["diff_ids"].as_array_mut().unwrap().push(digest(&tar).into());
        let halves: [&[u8]; 2] = tar.split_at(tar.len() / 2).into();
        let gzip = |data: &[u8]| {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(data).unwrap();
            encoder.finish().unwrap()
        };
        let zstd = |data: &[u8]| zstd::encode_all(data, 1).unwrap();
        self.layers.push(match compression {
            Compression::None => Blob::new("layer.v1.tar", tar),
            Compression::Gzip => Blob::new("layer.v1.tar+gzip", halves.map(gzip).concat()),
            Compression::Zstd => Blob::new("layer.v1.tar+zstd", halves.map(zstd).concat()),
        });
        self
    }

    /// Sets a key of the runtime configuration, such as `Cmd` or `User`.
    pub fn config(mut self, key: &str, value: Value) -> Self {
        self.configuration["config"][key] = value;
        self
    }

    /// Returns the configuration, then the layers.
    pub fn blobs(&self) -> Vec<Blob> {
        [self.config_blob()].into_iter().chain(self.layers.iter().cloned()).collect()
    }

    pub fn manifest(&self) -> Blob {
        let layers: Vec<Value> = self.layers.iter().map(Blob::descriptor).collect();
        document("manifest.v1+json", json!({ "config": self.config_blob().descriptor(), "layers": layers }))
    }

    /// Returns a multi-platform index.
    pub fn index(images: &[&Self]) -> Blob {
        let describe = |image: &&Self| {
            let (mut descriptor, config) = (image.manifest().descriptor(), &image.configuration);
            descriptor["platform"] = json!({ "os": config["os"], "architecture": config["architecture"] });
            descriptor
        };
        document("index.v1+json", json!({ "manifests": images.iter().map(describe).collect::<Vec<_>>() }))
    }

    /// Writes an OCI layout that contains only this image.
    pub fn write_layout(&self, dir: &Path, tag: &str) {
        fs::create_dir_all(dir.join("blobs/sha256")).unwrap();
        let manifest = self.manifest();
        for blob in self.layers.iter().chain([&self.config_blob(), &manifest]) {
            fs::write(dir.join("blobs").join(blob.digest.replace(':', "/")), &blob.data).unwrap();
        }
        let mut descriptor = manifest.descriptor();
        descriptor["annotations"] = json!({ "org.opencontainers.image.ref.name": tag });
        let index = document("index.v1+json", json!({ "manifests": [descriptor] }));
        fs::write(dir.join("index.json"), index.data).unwrap();
        fs::write(dir.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
    }

    fn config_blob(&self) -> Blob {
        Blob::new("config.v1+json", self.configuration.to_string().into())
    }
}

fn document(kind: &str, mut content: Value) -> Blob {
    content["schemaVersion"] = 2.into();
    content["mediaType"] = format!("application/vnd.oci.image.{kind}").into();
    Blob::new(kind, content.to_string().into())
}
