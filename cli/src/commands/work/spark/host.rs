//! What spark-submit would take from this host: the variables of its spark-env.sh, and its configuration files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::process::Command;

use crate::commands::work::jvm::hadoop::{DIR_VARIABLES, HadoopConfig};

const ENV_SCRIPT: &str = "spark-env.sh";
const ENV_SCRIPT_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const HADOOP_USER: &str = "HADOOP_USER_NAME";
pub(super) const PYTHON: &str = "PYSPARK_PYTHON";
/// Bash sets these itself.
const SHELL_VARIABLES: [&str; 4] = ["_", "OLDPWD", "PWD", "SHLVL"];
/// The files of Spark's configuration directory that YARN gets, besides those that end in `.xml`.
const SPARK_FILES: [&str; 2] = ["log4j2.properties", "metrics.properties"];

type Variables = BTreeMap<String, String>;

#[derive(Debug, Default)]
pub(super) struct SubmittingHost {
    pub(super) conf_dir: PathBuf,
    /// The environment of this process, as spark-env.sh has changed it.
    pub(super) variables: Variables,
}

impl SubmittingHost {
    /// Runs spark-env.sh if there is one, because it is the usual place of `HADOOP_CONF_DIR`.
    pub(super) async fn load(spark_home: &Path, conf_dir: PathBuf, messages: &mut Vec<String>) -> Self {
        let mut own: Variables = std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()))
            .collect();
        let script = conf_dir.join(ENV_SCRIPT);
        if !script.is_file() {
            return Self { conf_dir, variables: own };
        }

        let locations = [("SPARK_HOME", spark_home), ("SPARK_CONF_DIR", conf_dir.as_path())];
        own.extend(locations.map(|(name, path)| (name.to_owned(), path.to_string_lossy().into_owned())));
        let variables = match run_script(&script, &own).await {
            Ok(changed) => {
                messages.extend(describe_local_variables(&script, &own, &changed));
                changed
            }
            Err(error) => {
                messages.push(format!("warning: {} has no effect: {error:#}", script.display()));
                own
            }
        };
        Self { conf_dir, variables }
    }

    /// Returns a variable, unless it is empty.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Reads the files that spark-submit sends to YARN. Those of Spark's own directory take precedence.
    pub(super) fn read_config(&self) -> HadoopConfig {
        let entries = self.conf_dir.read_dir().into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.retain(|name| {
            !name.starts_with('.') && (name.ends_with(".xml") || SPARK_FILES.contains(&name.as_str()))
        });
        names.sort();

        let mut config = HadoopConfig::default();
        for name in names {
            config.add_file(&self.conf_dir.join(name));
        }
        let dirs: Vec<PathBuf> =
            DIR_VARIABLES.iter().filter_map(|name| self.get(name)).map(PathBuf::from).collect();
        config.add_dirs(&dirs);
        config
    }
}

/// Sources a script as Spark does, and returns the resulting environment.
async fn run_script(script: &Path, variables: &Variables) -> anyhow::Result<Variables> {
    let mut bash = Command::new("bash");
    bash.args(["-c", r#"set -a; . "$0" >/dev/null; /usr/bin/env -0"#]).arg(script).envs(variables);
    bash.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);

    let running = bash.spawn().context("run bash")?.wait_with_output();
    let finished = tokio::time::timeout(ENV_SCRIPT_TIMEOUT, running).await;
    let output = finished.with_context(|| format!("it ran for more than {ENV_SCRIPT_TIMEOUT:?}"))??;
    ensure!(!output.stdout.is_empty(), "it ended the shell ({})", output.status);

    // A script with Windows line ends leaves a carriage return in each value.
    let text = String::from_utf8_lossy(&output.stdout);
    let pairs = text.split('\0').filter_map(|entry| entry.split_once('='));
    Ok(pairs.map(|(name, value)| (name.to_owned(), value.trim_end_matches('\r').to_owned())).collect())
}

/// Names the variables that the script sets and that the submission does not use.
fn describe_local_variables(script: &Path, before: &Variables, after: &Variables) -> Option<String> {
    let is_used = |name: &str| DIR_VARIABLES.contains(&name) || [HADOOP_USER, PYTHON].contains(&name);
    let changed = after.iter().filter(|(name, value)| before.get(*name) != Some(*value));
    let names: Vec<&str> = changed
        .map(|(name, _)| name.as_str())
        .filter(|name| !is_used(name) && !SHELL_VARIABLES.contains(name))
        .collect();

    (!names.is_empty()).then(|| {
        format!(
            "warning: {} sets {}, but the driver and the executors read the {ENV_SCRIPT} of their agent or image; \
             use --env and spark.executorEnv.NAME for what they need",
            script.display(),
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn load(script: &str) -> (SubmittingHost, Vec<String>) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(ENV_SCRIPT), script).unwrap();
        let mut messages = Vec::new();
        let host = SubmittingHost::load(Path::new("/spark"), dir.path().to_owned(), &mut messages).await;
        (host, messages)
    }

    #[tokio::test]
    async fn the_script_can_name_the_hadoop_directory_and_its_other_variables_are_reported() {
        let (host, messages) =
            load("echo A=b\nHADOOP_CONF_DIR=$SPARK_HOME/hadoop\r\nexport TEAM_KEY=hidden\n").await;
        assert_eq!(host.get("HADOOP_CONF_DIR"), Some("/spark/hadoop"));
        assert_eq!(messages.len(), 1, "{messages:?}");
        assert!(
            messages[0].contains("sets TEAM_KEY, but") && !messages[0].contains("hidden"),
            "{messages:?}"
        );
    }

    #[tokio::test]
    async fn a_script_that_exits_is_a_warning() {
        let (host, messages) = load("TEAM_KEY=1; exit 3").await;
        assert_eq!(host.get("TEAM_KEY"), None);
        assert!(messages[0].contains("has no effect: it ended the shell"), "{messages:?}");
    }
}
