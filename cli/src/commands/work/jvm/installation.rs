//! Discovery of an engine's installation: from a flag, an environment variable or an installed Python package.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use super::path_from_env;

/// Prints the directories of the package `argv[1]` without importing it. The current directory is not searched.
const FIND_PACKAGE: &str = "import sys
sys.path = [entry for entry in sys.path if entry]
import importlib.util
print(*importlib.util.find_spec(sys.argv[1]).submodule_search_locations, sep='\\n')";

/// Description of a supported engine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Engine {
    /// Name of the subcommand and of the plugin's source directory.
    pub(crate) name: &'static str,
    /// Name in messages.
    pub(crate) title: &'static str,
    pub(crate) home_variable: &'static str,
    /// Python module whose directory is a home.
    pub(crate) python_module: &'static str,
    /// Package that installs that module.
    pub(crate) python_package: &'static str,
    /// Directory of the class path, relative to the home.
    pub(crate) jars_dir: &'static str,
    /// Prefix of a jar whose name ends with the engine's version.
    pub(crate) version_jar: &'static str,
    /// Java release that the plugin is compiled for.
    pub(crate) java_release: u32,
}

/// An engine on this host.
#[derive(Clone, Debug)]
pub(crate) struct Installation {
    pub(crate) engine: Engine,
    /// An absolute path.
    pub(crate) home: PathBuf,
    pub(crate) version: String,
    pub(crate) major: u32,
    pub(crate) minor: u32,
    /// Sorted by name.
    pub(crate) jars: Vec<PathBuf>,
}

impl Engine {
    /// Finds the engine. An invalid flag or variable is an error, not a reason to use another installation.
    pub(crate) fn locate(&self, flag: Option<&Path>) -> anyhow::Result<Installation> {
        let Engine { name, title, home_variable, python_package, .. } = self;
        let (home, origin) = match (flag, path_from_env(home_variable)) {
            (Some(home), _) => (home.to_owned(), format!("--{name}-home")),
            (None, Some(home)) => (home, (*home_variable).to_owned()),
            (None, None) => {
                let home = self.find_python_package().with_context(|| {
                    format!(
                        "{title} was not found; pass --{name}-home, set {home_variable}, or run `python3 -m pip \
                         install {python_package}`"
                    )
                })?;
                (home, format!("the Python package {python_package}"))
            }
        };

        self.inspect(&home)
            .with_context(|| format!("{} (from {origin}) is not a {title} home", home.display()))
    }

    fn find_python_package(&self) -> Option<PathBuf> {
        let output = Command::new("python3").args(["-c", FIND_PACKAGE, self.python_module]).output().ok()?;
        let dirs = String::from_utf8(output.stdout).ok()?;
        dirs.lines().map(PathBuf::from).find(|dir| dir.is_absolute() && dir.join(self.jars_dir).is_dir())
    }

    fn inspect(&self, home: &Path) -> anyhow::Result<Installation> {
        // Symlinks are kept: agents may have the same link with another target.
        let home = std::path::absolute(home)?;
        let dir = home.join(self.jars_dir);
        let entries = std::fs::read_dir(&dir).with_context(|| format!("read {}", dir.display()))?;
        let mut jars = entries.map(|entry| Ok(entry?.path())).collect::<anyhow::Result<Vec<_>>>()?;
        jars.retain(|path| path.extension().is_some_and(|extension| extension == "jar"));
        jars.sort();

        let suffixes =
            jars.iter().filter_map(|jar| jar.file_stem()?.to_str()?.strip_prefix(self.version_jar));
        let versions: Vec<_> = suffixes.filter_map(parse_version).collect();
        let [(version, major, minor)] = versions[..] else {
            let prefix = self.version_jar;
            let count = versions.len();
            anyhow::bail!("expected one {prefix}*.jar with a version in {}, found {count}", dir.display());
        };
        Ok(Installation { engine: *self, version: version.to_owned(), home, major, minor, jars })
    }
}

/// Parses the end of a jar's name: an optional Scala version, a dash, and the engine's version.
fn parse_version(suffix: &str) -> Option<(&str, u32, u32)> {
    let (_scala, version) = suffix.split_once('-')?;
    let mut parts = version.split(['.', '-']);
    let major = parts.next()?.parse().ok()?;
    let minor = parts.next()?.parse().ok()?;
    let is_auxiliary = matches!(parts.next_back(), Some("tests" | "sources" | "javadoc"));
    (!is_auxiliary).then_some((version, major, minor))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const SPARK: Engine = Engine {
        name: "spark",
        title: "Spark",
        home_variable: "SPARK_HOME",
        python_module: "pyspark",
        python_package: "pyspark",
        jars_dir: "jars",
        version_jar: "spark-core_",
        java_release: 11,
    };

    /// Locates a temporary home with these jars.
    pub(crate) fn locate(jars: &[&str]) -> anyhow::Result<Installation> {
        let home = tempfile::tempdir()?;
        std::fs::create_dir(home.path().join("jars"))?;
        for jar in jars {
            std::fs::write(home.path().join("jars").join(jar), "")?;
        }
        SPARK.locate(Some(home.path()))
    }

    #[test]
    fn the_version_comes_from_the_name_of_a_jar() {
        let found =
            locate(&["spark-core_2.12-3.5.10.jar", "spark-core_2.12-3.5.10-tests.jar", "NOTICE"]).unwrap();
        assert_eq!((found.version.as_str(), found.major, found.minor, found.jars.len()), ("3.5.10", 3, 5, 2));
        assert_eq!(parse_version("-2.3-SNAPSHOT"), Some(("2.3-SNAPSHOT", 2, 3)));
        assert_eq!(parse_version("2.13-4.1.0-preview2"), Some(("4.1.0-preview2", 4, 1)));
    }

    #[test]
    fn a_home_needs_exactly_one_version() {
        for jars in [&[][..], &["spark-core_2.12-3.5.1.jar", "spark-core_2.13-4.0.0.jar"]] {
            let error = format!("{:#}", locate(jars).unwrap_err());
            assert!(error.contains("(from --spark-home) is not a Spark home"), "{error}");
            assert!(error.ends_with(&format!("found {}", jars.len())), "{error}");
        }
    }
}
