//! Translates the settings of YARN and Kubernetes, and says of each what it became or why it has no effect.
//!
//! None of them is an error, because a file of settings is often shared with another cluster. Tepui's own flags and
//! settings take precedence. The originals stay in the settings, where the application may read them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use super::placement::{self, Attributes, ClusterFacts, QUEUE};
use super::properties::Properties;
use super::uploads::{self, Uploads};
use crate::commands::work::jvm::DriverArgs;
use crate::commands::work::jvm::image::PullPolicy;

const PREFIXES: [&str; 3] = ["spark.kerberos.", "spark.kubernetes.", "spark.yarn."];
const MESOS_IMAGE: &str = "spark.mesos.executor.docker.image";
const MESOS_PULL: &str = "spark.mesos.executor.docker.forcePullImage";
const ATTEMPTS: &str = "spark.yarn.maxAppAttempts";
const ATTEMPT_WINDOW: &str = "spark.yarn.am.attemptFailuresValidityInterval";
const CONSTRAINTS: &str = "spark.mesos.constraints";
const TASK_LABELS: &str = "spark.mesos.task.labels";
pub(super) const DRIVER_ENV: &str = "spark.mesos.driverEnv.";
/// The restart policy of a submission that does not wait.
const DEFAULT_ATTEMPTS: u32 = 11;
const DEFAULT_ATTEMPT_WINDOW: Duration = Duration::from_secs(30 * 60);
/// The masters accept no smaller task.
const MIN_CPUS: f64 = 0.01;

const KERBEROS_ADVICE: &str = "Tepui neither logs in to Kerberos nor renews delegation tokens; the application must \
                               log in by itself, for example with a keytab from --secret";
const SHUFFLE_SERVICE_WARNING: &str = "warning: with spark.shuffle.service.enabled, executors fail unless you run \
                                       Spark's external shuffle service on every agent; otherwise set it to false, \
                                       as dynamic allocation does not need it here";
/// What to do instead of a setting whose name contains the text. The first match applies.
const ADVICE: [(&str, &str); 19] = [
    (".kerberos.", KERBEROS_ADVICE),
    ("yarn.keytab", KERBEROS_ADVICE),
    ("yarn.principal", KERBEROS_ADVICE),
    ("yarn.access.", KERBEROS_ADVICE),
    (".pullSecrets", "store the credentials with `tepui secret set`, and pass --registry-secret"),
    (".secretKeyRef.", "pass --secret NAME,env=VARIABLE"),
    (".secrets.", "pass --secret NAME,file=PATH"),
    (".authenticate.", "the driver gets a token with your permissions"),
    (".hadoop.configMapName", "Hadoop's configuration is uploaded from this host"),
    (".file.upload.path", "local files are uploaded to the masters"),
    (".volumes.", "drivers and executors have no volumes"),
    (".limit.cores", "the agents' flags decide whether a task's CPUs are also its limit"),
    ("kubernetes.namespace", "pass --role"),
    ("driver.node.selector.", "a driver runs on any agent with resources for its role"),
    ("executor.nodeLabelExpression", "select agents by their attributes with spark.mesos.constraints"),
    ("yarn.archive", "pass Spark as --engine-uri or in --image, unless the agents have it"),
    ("yarn.jars", "pass Spark as --engine-uri or in --image, unless the agents have it"),
    ("yarn.am.", "there is no ApplicationMaster; the spark.driver settings apply"),
    ("", "Tepui has no equivalent (docs/engines/spark-migration.md lists the translations)"),
];

/// The results that are neither flags nor settings.
#[derive(Debug, Default)]
pub(super) struct Translation {
    /// One line for the user about each setting.
    pub(super) messages: Vec<String>,
    /// The settings that the plugin need not look at again.
    pub(super) reported: Vec<String>,
    pub(super) driver_cpus: Option<f64>,
    pub(super) driver_labels: Vec<(String, String)>,
    /// If there is none, executors get the driver's image.
    pub(super) executor_image: Option<String>,
}

/// What the translation depends on, besides the settings and flags that it changes.
#[derive(Clone, Copy)]
pub(super) struct Circumstances<'a> {
    /// The settings that only spark-defaults.conf has.
    pub(super) inherited: &'a BTreeSet<String>,
    pub(super) cluster: &'a ClusterFacts,
    /// Whether the queue is that of `--queue`.
    pub(super) has_queue_flag: bool,
}

struct Translator<'a> {
    settings: &'a mut Properties,
    driver: &'a mut DriverArgs,
    uploads: &'a mut Uploads,
    circumstances: Circumstances<'a>,
    has_image_flag: bool,
    selectors: Attributes,
    result: Translation,
}

pub(super) fn translate(
    settings: &mut Properties,
    driver: &mut DriverArgs,
    uploads: &mut Uploads,
    circumstances: Circumstances<'_>,
) -> Translation {
    let is_foreign = |key: &str| {
        PREFIXES.iter().any(|prefix| key.starts_with(prefix)) || [MESOS_IMAGE, MESOS_PULL].contains(&key)
    };
    // In this order, Kubernetes' image for both precedes those for the driver and for the executors.
    let foreign: BTreeMap<String, String> = settings
        .iter()
        .filter(|(key, _)| is_foreign(key))
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();

    let has_image_flag = driver.image.name.is_some();
    let mut translator = Translator {
        settings,
        driver,
        uploads,
        circumstances,
        has_image_flag,
        selectors: Attributes::new(),
        result: Translation::default(),
    };
    for (key, value) in foreign {
        let message = match translator.translate(&key, &value) {
            Ok(target) => format!("{key} becomes {target}"),
            Err(reason) => format!("warning: {key} has no effect: {reason:#}"),
        };
        translator.result.messages.push(message);
        translator.result.reported.push(key);
    }

    // It stays in effect, because the operator may run that service on the agents.
    if translator.settings.is_true("spark.shuffle.service.enabled") {
        translator.result.messages.push(SHUFFLE_SERVICE_WARNING.to_owned());
    }
    translator.finish()
}

impl Translator<'_> {
    /// Returns what the setting became. An error says why it has no effect.
    fn translate(&mut self, key: &str, value: &str) -> anyhow::Result<String> {
        let variable = key.strip_prefix("spark.yarn.appMasterEnv.");
        if let Some(name) = variable {
            ensure!(
                !value.contains('$') && !value.contains("{{"),
                "YARN would expand the variables in its value; pass --env {name}=VALUE with the final text"
            );
        }
        if let Some(name) = variable.or(key.strip_prefix("spark.kubernetes.driverEnv.")) {
            return self.add_variable(name, value);
        }

        let value = value.trim();
        if let Some(name) = key.strip_prefix("spark.kubernetes.driver.label.") {
            check_label(name)?;
            self.result.driver_labels.push((name.to_owned(), value.to_owned()));
            return Ok("a label of the driver".to_owned());
        }
        if let Some(name) = key.strip_prefix("spark.kubernetes.executor.label.") {
            return self.add_task_label(name, value);
        }
        if let Some(name) = placement::strip_selector(key) {
            return self.add_selector(name, value);
        }
        self.translate_fixed_name(key, value)
    }

    fn translate_fixed_name(&mut self, key: &str, value: &str) -> anyhow::Result<String> {
        match key {
            QUEUE => self.set_role(value),
            ATTEMPTS => self.limit_attempts(value),
            ATTEMPT_WINDOW => {
                ensure!(self.settings.get(ATTEMPTS).is_some(), "set {ATTEMPTS} too, or pass --within");
                parse_window(value).map(|_| format!("the window of {ATTEMPTS}"))
            }
            "spark.yarn.submit.waitAppCompletion" | "spark.kubernetes.submission.waitAppCompletion" => {
                self.set_wait(key, value)
            }

            "spark.yarn.dist.archives" => self.add_files(key, uploads::ARCHIVES),
            "spark.yarn.dist.files" => self.add_files(key, uploads::FILES),
            "spark.yarn.dist.jars" => self.add_files(key, uploads::JARS),
            "spark.yarn.dist.pyFiles" => self.add_files(key, uploads::PYTHON_FILES),

            "spark.yarn.driver.memoryOverhead" | "spark.yarn.executor.memoryOverhead" => {
                self.settings.get_mib(key)?;
                self.set(&key.replace(".yarn.", "."), value)
            }
            "spark.kubernetes.memoryOverheadFactor" => self.set_overhead_factor(key, value),
            "spark.yarn.max.executor.failures" => {
                parse_count(value)?;
                self.set("spark.executor.maxNumFailures", value)
            }
            "spark.kubernetes.driver.request.cores" => {
                ensure!(self.driver.resources.is_none(), "--resources takes precedence");
                self.result.driver_cpus = Some(parse_cpus(value)?);
                Ok("the driver's CPUs".to_owned())
            }
            "spark.kubernetes.executor.request.cores" => {
                self.set("spark.tepui.executor.cpus", &parse_cpus(value)?.to_string())
            }

            "spark.kubernetes.container.image" | MESOS_IMAGE => {
                self.driver.image.name = Some(self.accept_image(key, value)?);
                self.result.executor_image = Some(value.to_owned());
                Ok(format!("--image {value}"))
            }
            "spark.kubernetes.driver.container.image" => {
                self.driver.image.name = Some(self.accept_image(key, value)?);
                Ok("the driver's image".to_owned())
            }
            "spark.kubernetes.executor.container.image" => {
                const OWN: &str = "spark.tepui.executor.image";
                ensure!(self.settings.get(OWN).is_none(), "{OWN} takes precedence");
                self.result.executor_image = Some(self.accept_image(key, value)?);
                Ok("the executors' image".to_owned())
            }
            "spark.kubernetes.container.image.pullPolicy" | MESOS_PULL => self.set_pull_policy(value),

            _ => {
                let advice = ADVICE.iter().find(|(part, _)| key.contains(part));
                bail!("{}", advice.map_or("", |(_, advice)| advice))
            }
        }
    }

    fn set(&mut self, key: &str, value: &str) -> anyhow::Result<String> {
        ensure!(self.settings.get(key).is_none(), "{key} takes precedence");
        self.settings.set(key, value);
        Ok(key.to_owned())
    }

    fn add_variable(&mut self, name: &str, value: &str) -> anyhow::Result<String> {
        ensure!(!name.is_empty() && !name.contains('='), "{name:?} is not the name of a variable");
        ensure!(!has_env_flag(self.driver, name), "--env takes precedence");
        self.set(&format!("{DRIVER_ENV}{name}"), value)?;
        Ok("a variable of the driver".to_owned())
    }

    fn add_task_label(&mut self, name: &str, value: &str) -> anyhow::Result<String> {
        check_label(name)?;
        ensure!(!name.contains('\\') && !value.contains('\\'), "a label cannot have a backslash");

        let escape = |text: &str| text.replace(',', "\\,").replace(':', "\\:");
        // Of two labels with one name, the later one counts.
        let others = self.settings.get(TASK_LABELS).map(|labels| format!(",{labels}")).unwrap_or_default();
        self.settings.set(TASK_LABELS, &format!("{}:{}{others}", escape(name), escape(value)));
        Ok("a label of the executors".to_owned())
    }

    fn add_selector(&mut self, name: &str, value: &str) -> anyhow::Result<String> {
        ensure!(self.settings.get(CONSTRAINTS).is_none(), "{CONSTRAINTS} takes precedence");
        ensure!(!self.selectors.contains_key(name), "the selector for executors takes precedence");
        ensure!(!value.is_empty() && !value.contains(','), "expected one value");

        let mut wanted = self.selectors.clone();
        wanted.insert(name.to_owned(), value.to_owned());
        let matches = |agent: &Attributes| wanted.iter().all(|(name, value)| agent.get(name) == Some(value));
        ensure!(
            self.circumstances.cluster.agents.iter().any(matches),
            "no agent has the attributes {}; to wait for one, set {CONSTRAINTS}",
            format_constraints(&wanted)
        );
        self.selectors = wanted;
        Ok(format!("the constraint {name}:{value}, for executors only"))
    }

    fn set_role(&mut self, queue: &str) -> anyhow::Result<String> {
        ensure!(self.driver.role.is_none(), "--role or spark.mesos.role takes precedence");
        let Some(role) = placement::to_role(queue) else { return Ok("your default role".to_owned()) };
        if let Some(refusal) = &self.circumstances.cluster.queue_refusal {
            bail!("{refusal}; the application runs in your default role");
        }
        ensure!(
            self.circumstances.has_queue_flag || !self.driver.has_secrets(),
            "another role has other secrets; pass --role {role} if it has those of this command"
        );

        let target = format!("--role {role}");
        self.driver.role = Some(role);
        Ok(target)
    }

    fn limit_attempts(&mut self, value: &str) -> anyhow::Result<String> {
        let attempts = parse_count(value)?;
        // An invalid window gets a warning of its own.
        let window = self.settings.get(ATTEMPT_WINDOW).and_then(|text| parse_window(text).ok()?);
        self.driver.limit_attempts(attempts, window);
        Ok(format!("the default of --max-restarts, {}", attempts - 1))
    }

    fn set_wait(&mut self, key: &str, value: &str) -> anyhow::Result<String> {
        if value.eq_ignore_ascii_case("false") {
            ensure!(!self.driver.wait, "--wait takes precedence");
            return Ok("the default, which is not to wait".to_owned());
        }

        ensure!(value.eq_ignore_ascii_case("true"), "expected true or false");
        ensure!(
            self.driver.wait || !self.circumstances.inherited.contains(key),
            "from spark-defaults.conf, it would make every submission block; pass --wait"
        );
        ensure!(!self.driver.never_ends(), "with --policy always, the application does not end");

        // Unlike the flag, the setting says nothing about attempts.
        if !self.driver.wait
            && self.settings.get(ATTEMPTS).is_none_or(|text| parse_count(text.trim()).is_err())
        {
            self.driver.limit_attempts(DEFAULT_ATTEMPTS, Some(DEFAULT_ATTEMPT_WINDOW));
            self.driver.wait = true;
            return Ok(format!("--wait, but a failed application runs again unless you set {ATTEMPTS}=1"));
        }
        self.driver.wait = true;
        Ok("--wait".to_owned())
    }

    /// A file that cannot be uploaded is left out, with a warning of its own.
    fn add_files(&mut self, key: &str, target: &'static str) -> anyhow::Result<String> {
        let mut added = 0;
        for item in self.settings.get_list(key) {
            match self.uploads.add_item(target, item) {
                Ok(()) => added += 1,
                Err(error) => {
                    self.result.messages.push(format!("warning: {item} in {key} is left out: {error:#}"))
                }
            }
        }
        ensure!(added > 0, "it lists no usable file");
        Ok(format!("part of {target}"))
    }

    fn set_overhead_factor(&mut self, key: &str, value: &str) -> anyhow::Result<String> {
        self.settings.get_positive(key)?;
        let targets = ["spark.driver.memoryOverheadFactor", "spark.executor.memoryOverheadFactor"];
        let set: Vec<String> = targets.iter().filter_map(|target| self.set(target, value).ok()).collect();
        ensure!(!set.is_empty(), "{} take precedence", targets.join(" and "));
        Ok(set.join(" and "))
    }

    fn accept_image(&self, key: &str, image: &str) -> anyhow::Result<String> {
        ensure!(!self.has_image_flag, "--image takes precedence");
        ensure!(!image.is_empty(), "it is empty");
        ensure!(
            key == MESOS_IMAGE || !self.circumstances.inherited.contains(key),
            "spark-defaults.conf may name the image of another cluster; to use it, pass --image {image}"
        );
        Ok(image.to_owned())
    }

    fn set_pull_policy(&mut self, value: &str) -> anyhow::Result<String> {
        ensure!(self.driver.image.pull.is_none(), "--pull takes precedence");
        let is_always = match value.to_ascii_lowercase().as_str() {
            "always" | "true" => true,
            "ifnotpresent" | "false" => false,
            _ => bail!("an agent pulls an image either always or if it is missing; pass --pull"),
        };
        self.driver.image.pull = Some(if is_always { PullPolicy::Always } else { PullPolicy::Missing });
        Ok(format!("--pull {}", if is_always { "always" } else { "missing" }))
    }

    fn finish(self) -> Translation {
        if !self.selectors.is_empty() {
            self.settings.set(CONSTRAINTS, &format_constraints(&self.selectors));
        }
        self.result
    }
}

pub(super) fn has_env_flag(driver: &DriverArgs, name: &str) -> bool {
    driver.env.iter().any(|flag| flag.split('=').next() == Some(name))
}

fn format_constraints(attributes: &Attributes) -> String {
    let constraints: Vec<String> = attributes.iter().map(|(name, value)| format!("{name}:{value}")).collect();
    constraints.join(";")
}

fn check_label(name: &str) -> anyhow::Result<()> {
    ensure!(!name.is_empty(), "the label has no name");
    ensure!(!name.starts_with("tepui."), "labels that start with `tepui.` are Tepui's own");
    Ok(())
}

fn parse_count(text: &str) -> anyhow::Result<u32> {
    let count = text.parse::<i32>().ok().filter(|count| *count > 0);
    count.map(i32::unsigned_abs).with_context(|| format!("'{text}' is not a positive whole number"))
}

/// Parses a quantity of Kubernetes, such as `0.5` or `500m`.
fn parse_cpus(text: &str) -> anyhow::Result<f64> {
    let cpus = match text.strip_suffix('m') {
        Some(thousandths) => thousandths.parse::<f64>().map(|number| number / 1000.0),
        None => text.parse::<f64>(),
    };
    let cpus = cpus.ok().filter(|cpus| cpus.is_finite() && *cpus >= MIN_CPUS);
    cpus.with_context(|| format!("'{text}' is not a number of CPUs, such as 2, 0.5 or 500m"))
}

/// Parses a time in Spark's syntax, where a plain number means milliseconds. One that is not positive means no window.
fn parse_window(text: &str) -> anyhow::Result<Option<Duration>> {
    let lower = text.trim().to_ascii_lowercase();
    let digits = lower.trim_end_matches(char::is_alphabetic);
    let unit_ms = match &lower[digits.len()..] {
        "" | "ms" => Some(1),
        "s" => Some(1000),
        "m" | "min" => Some(60_000),
        "h" => Some(3_600_000),
        "d" => Some(86_400_000),
        _ => None,
    };

    let milliseconds = unit_ms.and_then(|unit| digits.parse::<i64>().ok()?.checked_mul(unit));
    let milliseconds = milliseconds.with_context(|| format!("'{text}' is not a time such as 30m or 1h"))?;
    Ok((milliseconds > 0).then(|| Duration::from_millis(milliseconds.unsigned_abs())))
}
