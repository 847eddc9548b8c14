//! Selection of the local files to upload, and the URIs under which the driver finds them.
//!
//! A DStream checkpoint restores the settings of the generation that wrote it, and spark-submit makes relative paths
//! absolute. The URIs therefore go through `/proc/self/cwd`, which is the current sandbox in every generation.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use reqwest::Url;

use super::properties::Properties;

const SANDBOX: &str = "/proc/self/cwd";
const ARCHIVES: &str = "spark.archives";

#[derive(Debug, Default)]
pub(super) struct Uploads {
    /// Local paths by their name in the sandbox.
    pub(super) files: BTreeMap<String, PathBuf>,
    /// Tar archives to unpack before the driver starts, as `NAME#DIR`.
    pub(super) archives: Vec<String>,
}

impl Uploads {
    /// Adds the local files that the settings list, and points the settings to the sandbox.
    pub(super) fn add_dependencies(&mut self, settings: &mut Properties) -> anyhow::Result<()> {
        for key in ["spark.jars", "spark.submit.pyFiles", "spark.files", ARCHIVES] {
            let mut uris = Vec::new();
            for item in settings.get_list(key) {
                uris.extend(
                    self.add_item(item, key == ARCHIVES).with_context(|| format!("{item} in {key}"))?,
                );
            }
            if !uris.is_empty() {
                settings.set(key, &uris.join(","));
            }
        }
        Ok(())
    }

    /// Adds the application if it is a local file, and returns spark-submit's argument for it.
    pub(super) fn add_application(&mut self, item: &str) -> anyhow::Result<String> {
        let Some(path) = parse_local_path(item)? else { return Ok(item.to_owned()) };
        let name = self.add(&path, None)?;
        ensure!(
            [".py", ".jar", ".R", ".r"].iter().any(|extension| name.ends_with(extension)),
            "{item} is neither a .py nor a .jar file; for SQL, use spark-sql in client mode (`tepui spark jar --help`)"
        );
        // A script is in no setting, and needs a `__file__` that stays valid if it changes its directory.
        if name.ends_with(".py") { Ok(format!("./{name}")) } else { to_sandbox_uri(&name, None) }
    }

    /// Adds a file, and returns its name in the sandbox.
    pub(super) fn add(&mut self, path: &Path, alias: Option<&str>) -> anyhow::Result<String> {
        ensure!(
            path.is_file(),
            "{} is not a file on this host; for a file on the agents, write local:/PATH",
            path.display()
        );
        let name = alias.or_else(|| path.file_name()?.to_str()).unwrap_or_default();
        check_name(name)?;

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

    fn add_item(&mut self, item: &str, is_archive: bool) -> anyhow::Result<Vec<String>> {
        let (location, fragment) =
            item.split_once('#').map_or((item, None), |(left, right)| (left, Some(right)));
        let Some(pattern) = parse_local_path(location)? else { return Ok(vec![item.to_owned()]) };
        let (alias, dir) = if is_archive { (None, fragment) } else { (fragment, None) };

        let mut uris = Vec::new();
        for path in expand(&pattern)? {
            let name = self.add(&path, alias)?;
            let is_tar = [".tar", ".tar.gz", ".tgz"].iter().any(|end| name.ends_with(end));
            if is_tar && let Some(dir) = dir {
                check_name(dir)?;
                self.archives.push(format!("{name}#{dir}"));
            }
            uris.push(to_sandbox_uri(&name, dir)?);
        }
        Ok(uris)
    }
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
