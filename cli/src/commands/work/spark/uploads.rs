//! Selection of the local files to upload, and the URIs under which the driver finds them.
//!
//! A DStream checkpoint restores the settings of the generation that wrote it, and spark-submit makes relative paths
//! absolute. The URIs therefore go through `/proc/self/cwd`, which is the current sandbox in every generation.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use reqwest::Url;
use tepui_sdk::artifacts::LocalFile;

use super::properties::Properties;
use crate::commands::work::jvm::text_file;

const SANDBOX: &str = "/proc/self/cwd";
pub(super) const ARCHIVES: &str = "spark.archives";
pub(super) const FILES: &str = "spark.files";
pub(super) const JARS: &str = "spark.jars";
pub(super) const PYTHON_FILES: &str = "spark.submit.pyFiles";
/// Spark's name for the application of a `--class` that is part of Spark, such as the Connect server.
const NO_APPLICATION: &str = "spark-internal";
const IVY_SETTINGS: &str = "spark.jars.ivySettings";
const ZIP_EXTENSIONS: [&str; 2] = [".zip", ".jar"];
const TAR_EXTENSIONS: [&str; 3] = [".tar", ".tar.gz", ".tgz"];

#[derive(Debug, Default)]
pub(super) struct Uploads {
    /// Local paths by their name in the sandbox.
    pub(super) files: BTreeMap<String, PathBuf>,
    /// The names of the files that executors need before their JVM starts.
    pub(super) for_executors: BTreeSet<String>,
    /// The archives to unpack before a JVM starts.
    pub(super) archives: Vec<Archive>,
    /// Whether `--files` or `--archives` has a URI to download, such as one of HDFS.
    pub(super) has_downloads: bool,
    /// The names that must stay files, so that no archive can be unpacked in their place.
    plain_names: BTreeSet<String>,
    /// The new items of each setting that lists files.
    lists: BTreeMap<&'static str, Vec<String>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Archive {
    pub(super) name: String,
    pub(super) dir: String,
}

impl Uploads {
    /// Adds the files that Spark's own settings list.
    pub(super) fn add_dependencies(&mut self, settings: &Properties) -> anyhow::Result<()> {
        for key in [JARS, PYTHON_FILES, FILES, ARCHIVES] {
            for item in settings.get_list(key) {
                self.add_item(key, item).with_context(|| format!("{item} in {key}"))?;
            }
        }
        Ok(())
    }

    /// Adds Ivy's settings if this host has them, and points their setting to the sandbox. Returns a warning.
    pub(super) fn add_ivy_settings(&mut self, settings: &mut Properties) -> Option<String> {
        let path = parse_local_path(settings.get(IVY_SETTINGS)?).ok()??;
        let text = text_file::read(&path).ok()?;
        if ["ivy.settings.dir", "ivy.conf.dir", "<include", "<properties"]
            .iter()
            .any(|part| text.contains(part))
        {
            return Some(format!(
                "warning: {} refers to other files, so it is not uploaded; the driver's agent must have it",
                path.display()
            ));
        }

        let uri = self.add(&path, Some("tepui-ivysettings.xml")).and_then(|name| to_sandbox_uri(&name, None));
        settings.set(IVY_SETTINGS, &uri.ok()?);
        text.split("passwd=").skip(1).any(|rest| !rest.get(1..).unwrap_or_default().starts_with("${")).then(
            || {
                format!(
                    "warning: {} has a password, which every reader of the driver's sandbox can see",
                    path.display()
                )
            },
        )
    }

    /// Points the settings to the sandbox. As on YARN, Spark does not learn of an archive that is unpacked for it: it
    /// would unpack it again, and lose links and permissions. Returns warnings.
    pub(super) fn update_settings(&mut self, settings: &mut Properties) -> anyhow::Result<Vec<String>> {
        let mut warnings = Vec::new();
        for archive in std::mem::take(&mut self.archives) {
            let is_taken = self.plain_names.contains(&archive.dir)
                || (archive.dir != archive.name && self.files.contains_key(&archive.dir));
            let reason = if is_taken {
                "another file has that name; choose one with FILE#DIR"
            } else if !has_extension(&archive.name, &ZIP_EXTENSIONS)
                && !has_extension(&archive.name, &TAR_EXTENSIONS)
            {
                "Spark unpacks only .zip, .jar, .tar, .tar.gz and .tgz"
            } else {
                self.for_executors.insert(archive.name.clone());
                self.archives.push(archive);
                continue;
            };

            warnings.push(format!("warning: {} is not unpacked to {}: {reason}", archive.name, archive.dir));
            let fragment = (archive.dir != archive.name).then_some(archive.dir.as_str());
            self.lists.entry(ARCHIVES).or_default().push(to_sandbox_uri(&archive.name, fragment)?);
        }
        // An archive that is unpacked under its own name is gone afterwards.
        self.archives.sort_by_key(|archive| archive.dir == archive.name);

        settings.remove(ARCHIVES);
        for (key, items) in &self.lists {
            settings.set(key, &items.join(","));
        }
        Ok(warnings)
    }

    /// Adds the application if it is a local file, and returns spark-submit's argument for it.
    pub(super) fn add_application(&mut self, item: &str) -> anyhow::Result<String> {
        if item == NO_APPLICATION {
            return Ok(item.to_owned());
        }

        let Some(path) = parse_local_path(item)? else { return Ok(item.to_owned()) };
        let name = self.add(&path, None)?;
        ensure!(
            [".py", ".jar", ".R", ".r"].iter().any(|extension| name.ends_with(extension)),
            "{item} is neither a .py nor a .jar file; for SQL, use spark-sql in client mode (`tepui spark jar --help`)"
        );
        // A script is in no setting, and needs a `__file__` that stays valid if it changes its directory.
        if name.ends_with(".py") { Ok(format!("./{name}")) } else { to_sandbox_uri(&name, None) }
    }

    /// Adds a file that is no archive, and returns its name in the sandbox.
    pub(super) fn add(&mut self, path: &Path, alias: Option<&str>) -> anyhow::Result<String> {
        let name = self.insert(path, alias)?;
        self.plain_names.insert(name.clone());
        Ok(name)
    }

    /// Adds an item of the setting `key`: a URI, a path or a pattern, with an optional `#NAME`.
    pub(super) fn add_item(&mut self, key: &'static str, item: &str) -> anyhow::Result<()> {
        let (location, fragment) =
            item.split_once('#').map_or((item, None), |(left, right)| (left, Some(right)));
        let Some(pattern) = parse_local_path(location)? else {
            self.has_downloads |= [FILES, ARCHIVES].contains(&key) && !item.starts_with("local:");
            self.list(key, item.to_owned());
            return Ok(());
        };

        for path in expand(&pattern)? {
            if key == ARCHIVES {
                self.add_archive(&path, fragment)?;
                continue;
            }

            let name = self.add(&path, fragment)?;
            self.list(key, to_sandbox_uri(&name, None)?);
            if key == FILES {
                self.for_executors.insert(name);
            }
        }
        Ok(())
    }

    fn add_archive(&mut self, path: &Path, dir: Option<&str>) -> anyhow::Result<()> {
        dir.map(check_name).transpose()?;
        if path.is_file() && has_extension(&path.to_string_lossy(), &ZIP_EXTENSIONS) {
            zip::ZipArchive::new(File::open(path)?)
                .with_context(|| format!("{} is not a complete ZIP file", path.display()))?;
        }

        let name = self.insert(path, None)?;
        let archive = Archive { dir: dir.unwrap_or(&name).to_owned(), name };
        if !self.archives.contains(&archive) {
            self.archives.push(archive);
        }
        Ok(())
    }

    fn list(&mut self, key: &'static str, uri: String) {
        let items = self.lists.entry(key).or_default();
        if !items.contains(&uri) {
            items.push(uri);
        }
    }

    fn insert(&mut self, path: &Path, alias: Option<&str>) -> anyhow::Result<String> {
        ensure!(
            path.is_file(),
            "{} is not a file on this host; for a file on the agents, write local:/PATH",
            path.display()
        );
        let name = alias.or_else(|| path.file_name()?.to_str()).unwrap_or_default();
        check_name(name)?;
        LocalFile::named(path, name)?;

        let path = path.canonicalize().with_context(|| format!("resolve {}", path.display()))?;
        let known = self.files.entry(name.to_owned()).or_insert_with(|| path.clone());
        ensure!(
            *known == path,
            "{} and {} are both named {name}; rename one",
            known.display(),
            path.display()
        );
        Ok(name.to_owned())
    }
}

fn has_extension(name: &str, extensions: &[&str]) -> bool {
    let lower = name.to_ascii_lowercase();
    extensions.iter().any(|extension| lower.ends_with(extension))
}

fn check_name(name: &str) -> anyhow::Result<()> {
    let is_special = |character: char| character.is_control() || r"/\,#:*?[]{}^|".contains(character);
    ensure!(
        !matches!(name, "" | "." | "..") && !name.contains(is_special),
        "Spark cannot use '{name}' as a file name; rename it"
    );
    Ok(())
}

/// Returns `None` for a URI that Spark resolves itself, such as `hdfs:` or `local:`.
fn parse_local_path(item: &str) -> anyhow::Result<Option<PathBuf>> {
    match Url::parse(item) {
        Ok(url) if url.scheme() == "file" => {
            url.to_file_path().map(Some).map_err(|()| anyhow!("{item} names a host; write file:///PATH"))
        }
        Ok(_) => Ok(None),
        Err(_) => Ok(Some(item.into())),
    }
}

/// Expands one `*` in the file name.
fn expand(pattern: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let Some((prefix, suffix)) = pattern.file_name().and_then(|name| name.to_str()?.split_once('*')) else {
        return Ok(vec![pattern.to_owned()]);
    };

    let mut paths = Vec::new();
    for entry in pattern.with_file_name(".").read_dir()? {
        let name = entry?.file_name();
        if name.to_string_lossy().strip_prefix(prefix).is_some_and(|rest| rest.ends_with(suffix)) {
            paths.push(pattern.with_file_name(name));
        }
    }

    ensure!(!paths.is_empty(), "no file matches; a pattern can have one * in its file name");
    paths.sort();
    Ok(paths)
}

fn to_sandbox_uri(name: &str, fragment: Option<&str>) -> anyhow::Result<String> {
    let mut url =
        Url::from_file_path(Path::new(SANDBOX).join(name)).map_err(|()| anyhow!("{name} has no file URI"))?;
    url.set_fragment(fragment);
    Ok(url.into())
}
