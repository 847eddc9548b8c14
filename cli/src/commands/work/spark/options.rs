//! The options that `tepui spark submit` shares with spark-submit, and their translation into settings.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::placement::QUEUE;
use super::properties::Properties;
use crate::commands::work::jvm::text_file;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Options of spark-submit")]
pub(super) struct SparkOptions {
    /// Main class of a Java or Scala application [default: the jar's Main-Class].
    #[arg(long, value_name = "CLASS")]
    pub(super) class: Option<String>,
    /// Set a Spark setting. May be repeated.
    #[arg(long, short, value_name = "KEY=VALUE")]
    conf: Vec<String>,
    /// File of Spark settings [default: spark-defaults.conf on this host].
    #[arg(long, value_name = "FILE")]
    properties_file: Option<PathBuf>,
    /// File of settings that override those of --properties-file. May be repeated.
    #[arg(long, value_name = "FILE")]
    extra_properties_file: Vec<PathBuf>,
    /// Read spark-defaults.conf even with --properties-file.
    #[arg(long)]
    load_spark_defaults: bool,
    /// Comma-separated jars for the driver and the executors.
    #[arg(long, value_name = "FILES")]
    jars: Option<String>,
    /// Comma-separated .py, .zip or .egg files for the Python path.
    #[arg(long, value_name = "FILES")]
    py_files: Option<String>,
    /// Comma-separated files for the working directory of the driver and the executors.
    #[arg(long, value_name = "FILES")]
    files: Option<String>,
    /// Comma-separated archives to unpack, each as FILE or FILE#DIR.
    #[arg(long, value_name = "FILES")]
    archives: Option<String>,
    /// Comma-separated Maven coordinates, which the driver resolves at each launch.
    #[arg(long, value_name = "COORDINATES")]
    packages: Option<String>,
    /// Comma-separated GROUP:ARTIFACT to exclude from --packages.
    #[arg(long, value_name = "COORDINATES")]
    exclude_packages: Option<String>,
    /// Comma-separated additional repositories for --packages.
    #[arg(long, value_name = "URLS")]
    repositories: Option<String>,
    /// CPUs of the driver [default: 1].
    #[arg(long, value_name = "N")]
    driver_cores: Option<String>,
    /// Heap of the driver [default: 1g].
    #[arg(long, value_name = "SIZE")]
    driver_memory: Option<String>,
    /// Additional JVM options of the driver.
    #[arg(long, value_name = "OPTIONS", allow_hyphen_values = true)]
    driver_java_options: Option<String>,
    /// Additional class path of the driver, on its agent.
    #[arg(long, value_name = "PATH")]
    driver_class_path: Option<String>,
    /// Additional library path of the driver, on its agent.
    #[arg(long, value_name = "PATH")]
    driver_library_path: Option<String>,
    /// CPUs of each executor.
    #[arg(long, value_name = "N")]
    executor_cores: Option<String>,
    /// Heap of each executor [default: 1g].
    #[arg(long, value_name = "SIZE")]
    executor_memory: Option<String>,
    /// Number of executors [default: as many as --total-executor-cores allows, else 2].
    #[arg(long, value_name = "N")]
    num_executors: Option<String>,
    /// Maximum CPUs of all executors together.
    #[arg(long, value_name = "N")]
    total_executor_cores: Option<String>,
    /// YARN queue. It becomes the role if you may use one of that name; `root.a.b` is the role `a/b`.
    #[arg(long, value_name = "QUEUE")]
    pub(super) queue: Option<String>,
    /// Accepted with a warning, because Tepui does not log in to Kerberos.
    #[arg(long, value_name = "FILE", hide = true)]
    keytab: Option<String>,
    /// Accepted with a warning, like --keytab.
    #[arg(long, value_name = "NAME", hide = true)]
    principal: Option<String>,
    /// Rejected with advice.
    #[arg(long = "proxy-user", value_name = "NAME", hide = true, value_parser = reject_proxy_user)]
    _proxy_user: Option<String>,
    /// The masters as a `spark+tepui://` URL, in place of --masters.
    #[arg(long, value_name = "URL", value_parser = parse_master)]
    pub(super) master: Option<String>,
    /// `cluster` is accepted for existing scripts. For client mode, see `tepui spark jar`.
    #[arg(long = "deploy-mode", value_name = "MODE", value_parser = parse_deploy_mode)]
    _deploy_mode: Option<String>,
    /// Print spark-submit's debug output in the driver's log.
    #[arg(long, short)]
    pub(super) verbose: bool,
}

/// The settings of a submission.
#[derive(Debug)]
pub(super) struct MergedSettings {
    pub(super) values: Properties,
    /// The keys that only spark-defaults.conf has.
    pub(super) inherited: BTreeSet<String>,
}

impl SparkOptions {
    /// Merges the settings with spark-submit's precedence: options, then `--conf`, then files.
    pub(super) fn read_settings(&self, conf_dir: &Path) -> anyhow::Result<MergedSettings> {
        let defaults = Some(conf_dir.join("spark-defaults.conf"))
            .filter(|file| (self.properties_file.is_none() || self.load_spark_defaults) && file.exists());
        let defaults = read_files(defaults.iter())?;
        let mut settings = read_files(self.properties_file.iter().chain(&self.extra_properties_file))?;

        for setting in &self.conf {
            let (key, value) =
                setting.split_once('=').with_context(|| format!("--conf {setting} is not KEY=VALUE"))?;
            settings.set(key, value);
        }

        for (key, value) in [
            ("spark.jars", &self.jars),
            ("spark.submit.pyFiles", &self.py_files),
            ("spark.files", &self.files),
            ("spark.archives", &self.archives),
            ("spark.jars.packages", &self.packages),
            ("spark.jars.excludes", &self.exclude_packages),
            ("spark.jars.repositories", &self.repositories),
            ("spark.driver.cores", &self.driver_cores),
            ("spark.driver.memory", &self.driver_memory),
            ("spark.driver.extraJavaOptions", &self.driver_java_options),
            ("spark.driver.extraClassPath", &self.driver_class_path),
            ("spark.driver.extraLibraryPath", &self.driver_library_path),
            ("spark.executor.cores", &self.executor_cores),
            ("spark.executor.memory", &self.executor_memory),
            ("spark.executor.instances", &self.num_executors),
            ("spark.cores.max", &self.total_executor_cores),
            ("spark.kerberos.keytab", &self.keytab),
            ("spark.kerberos.principal", &self.principal),
            (QUEUE, &self.queue),
        ] {
            if let Some(value) = value {
                settings.set(key, value);
            }
        }

        let mut inherited = BTreeSet::new();
        for (key, value) in defaults.iter() {
            if settings.get(key).is_none() {
                settings.set(key, value);
                inherited.insert(key.to_owned());
            }
        }
        Ok(MergedSettings { values: settings, inherited })
    }
}

fn read_files<'a>(files: impl Iterator<Item = &'a PathBuf>) -> anyhow::Result<Properties> {
    let mut settings = Properties::default();
    for file in files {
        let context = || format!("read {}", file.display());
        settings.load(&text_file::read(file).with_context(context)?).with_context(context)?;
    }
    Ok(settings)
}

fn parse_master(url: &str) -> anyhow::Result<String> {
    anyhow::ensure!(
        !url.starts_with("yarn") && !url.starts_with("k8s:"),
        "this command submits to Tepui, whose masters are in TEPUI_MASTERS, --masters or your client file; remove \
         --master and keep the other options, since settings of YARN and Kubernetes are translated \
         (docs/engines/spark-migration.md)"
    );

    let masters = url.strip_prefix("spark+").unwrap_or(url).strip_prefix("tepui://");
    Ok(masters.context("expected a URL such as spark+tepui://m1:5050,m2:5050,m3:5050")?.to_owned())
}

fn reject_proxy_user(_name: &str) -> anyhow::Result<String> {
    anyhow::bail!(
        "Tepui impersonates no user; set HADOOP_USER_NAME for Hadoop, or pass --user for the Unix user"
    )
}

fn parse_deploy_mode(mode: &str) -> anyhow::Result<String> {
    anyhow::ensure!(mode == "cluster", "expected cluster; for client mode, see `tepui spark jar --help`");
    Ok(mode.to_owned())
}
