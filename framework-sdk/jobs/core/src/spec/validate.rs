//! Rules and limits of a job specification. The client checks them to report lines, and the scheduler checks again.

mod files;

use std::collections::BTreeSet;

use tepui_proto::{child_driver, secret, task_setup};

use super::{JobKind, JobSpec, TaskTemplate};
use crate::task_info::{RESERVED_LABELS, RESERVED_VARIABLES, port_variable};

/// Maximum size of an array.
pub const MAX_BATCH_COUNT: u32 = 100_000;
/// Maximum size of a service or a gang.
pub const MAX_SERVICE_COUNT: u32 = 1000;
/// Maximum size of the stored form. Two versions fit in one register.
pub const MAX_SPEC_BYTES: usize = 24 << 10;
/// Each page of published endpoints repeats the rules, and must fit in one register.
const MAX_ROUTES_BYTES: usize = 4 << 10;
const MAX_PORTS: usize = 16;
/// Linux's `PATH_MAX`, with room for the path of the sandbox.
const MAX_PATH_BYTES: usize = 4000;
const MAX_DURATION_MS: u64 = 366 * 86_400_000;
const NAME_RULE: &str =
    "a name has 1 to 63 lowercase letters, digits, `-` and `_`, and begins with a letter or digit";

/// A mistake in a job, under its key in the job file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {message}")]
pub struct SpecError {
    pub key: String,
    pub message: String,
}

impl JobSpec {
    /// Checks all rules and limits.
    ///
    /// # Errors
    /// The first mistake.
    pub fn validate(&self) -> Result<(), SpecError> {
        self.find_errors().into_iter().next().map_or(Ok(()), Err)
    }

    /// Returns what a valid job sets to no effect.
    pub fn find_warnings(&self) -> Vec<SpecError> {
        let reserved = RESERVED_LABELS.into_iter().chain([child_driver::LEASE_LABEL]);
        let reserved = reserved.filter(|name| self.task.labels.contains_key(*name));
        let message =
            "ignored, because Tepui sets this label; use `preemptible`, `priority`, `timeout` or `gang`";
        reserved
            .map(|name| SpecError { key: format!("labels.{name}"), message: message.to_owned() })
            .collect()
    }

    /// Returns all mistakes.
    pub fn find_errors(&self) -> Vec<SpecError> {
        let mut validator = Validator(Vec::new());
        validator.check_job(self);
        validator.check_durations(self);
        validator.check_command(&self.task);
        validator.check_working_dir(&self.task);
        validator.check_variables(&self.task);
        validator.check_fetch(&self.task);
        validator.check_files(self);
        validator.check_init(&self.task);
        validator.check_resources(&self.task);
        validator.check_ports(self);
        validator.check_port_names(&self.task);
        validator.check_checks(&self.task);
        validator.check_size(self);
        validator.0
    }
}

struct Validator(Vec<SpecError>);

impl Validator {
    fn require(&mut self, holds: bool, key: &str, message: &str) {
        if !holds {
            self.0.push(SpecError { key: key.to_owned(), message: message.to_owned() });
        }
    }

    fn check_range(&mut self, key: &str, value: u32, min: u32, max: u32) {
        self.require((min..=max).contains(&value), key, &format!("must be between {min} and {max}"));
    }

    fn check_job(&mut self, job: &JobSpec) {
        let task = &job.task;
        let is_service = job.kind == JobKind::Service;
        self.require(is_name(&job.name), "name", NAME_RULE);

        let max_count = if is_service || job.gang { MAX_SERVICE_COUNT } else { MAX_BATCH_COUNT };
        let min_count = if is_service { 0 } else { 1 };
        self.check_range("count", job.count, min_count, max_count);
        self.check_range("priority", job.priority, 0, 100);
        self.check_range("retries", job.retries, 0, 100);
        self.check_range("max_parallel", job.max_parallel.unwrap_or(1), 1, MAX_BATCH_COUNT);
        self.check_range("max_per_agent", job.max_per_agent.unwrap_or(1), 1, MAX_BATCH_COUNT);
        self.check_range("update.max_parallel", job.update.max_parallel, 1, MAX_SERVICE_COUNT);
        self.check_range("max_unavailable", job.max_unavailable.unwrap_or(1), 0, MAX_SERVICE_COUNT);

        let starts_together = job.max_parallel.is_none_or(|max| max >= job.count);
        self.require(
            !job.gang || starts_together,
            "max_parallel",
            "a gang starts all tasks together; remove this key",
        );
        self.require(job.after.iter().all(|name| is_name(name)), "after", NAME_RULE);
        self.require(
            !job.after.contains(&job.name),
            "after",
            "a job cannot wait for itself; remove its name",
        );

        for (key, length, max) in [
            ("after", job.after.len(), 64),
            ("spread", job.spread.len(), 4),
            ("constraints", task.constraints.len(), 16),
            ("persistent_volumes", task.persistent_volumes.len(), 8),
            ("secrets", task.secrets.iter().chain(&task.image_secret).count(), secret::MAX_PER_CONTAINER),
        ] {
            self.require(length <= max, key, &format!("has {length} entries, at most {max} are allowed"));
        }

        for (key, is_set, kind) in [
            ("per_agent", job.per_agent, JobKind::Service),
            ("routes", !job.routes.is_empty(), JobKind::Service),
            ("max_unavailable", job.max_unavailable.is_some(), JobKind::Service),
            ("health", task.health.is_some(), JobKind::Service),
            ("readiness", task.readiness.is_some(), JobKind::Service),
            ("persistent_volumes", !task.persistent_volumes.is_empty(), JobKind::Service),
            ("max_parallel", job.max_parallel.is_some(), JobKind::Batch),
            ("retries", job.retries > 0, JobKind::Batch),
            ("preemptible", job.preemptible.is_some(), JobKind::Batch),
            ("timeout", task.timeout_ms.is_some(), JobKind::Batch),
            ("gang", job.gang, JobKind::Batch),
            ("schedule", job.schedule.is_some(), JobKind::Batch),
            ("expire_after", job.expire_after_ms.is_some(), JobKind::Batch),
        ] {
            self.require(!is_set || job.kind == kind, key, &format!("needs kind = \"{}\"", kind.as_str()));
        }

        self.require(
            job.expire_after_ms.is_none() || job.schedule.is_none(),
            "expire_after",
            "a job with a `schedule` never ends; remove one of the two",
        );
        self.require(
            !job.after.is_empty() || job.schedule.as_ref().is_none_or(|schedule| !schedule.follows()),
            "schedule",
            "\"@after\" follows the first job in `after`; name one there",
        );
        self.0.extend(job.schedule.as_ref().and_then(|schedule| schedule.validate().err()));
    }

    fn check_durations(&mut self, job: &JobSpec) {
        let task = &job.task;
        let update = &job.update;
        let health = task.health.clone().unwrap_or_default();
        let readiness = task.readiness.clone().unwrap_or_default();
        let deadline_ms = job.schedule.as_ref().and_then(|schedule| schedule.starting_deadline_ms);
        for (key, value, min) in [
            ("lost_after", Some(job.lost_after_ms), 0),
            ("shutdown_delay", Some(job.shutdown_delay_ms), 0),
            ("restart.delay", Some(job.restart.delay_ms), 10),
            ("restart.max_delay", Some(job.restart.max_delay_ms), job.restart.delay_ms),
            ("update.min_healthy_time", Some(update.min_healthy_time_ms), 0),
            ("update.healthy_deadline", Some(update.healthy_deadline_ms), 100),
            ("health.interval", Some(health.interval_ms), 10),
            ("health.timeout", Some(health.timeout_ms), 10),
            ("health.grace_period", Some(health.grace_period_ms), 0),
            ("readiness.interval", Some(readiness.interval_ms), 10),
            ("readiness.timeout", Some(readiness.timeout_ms), 10),
            ("kill_grace_period", task.kill_grace_period_ms, 0),
            ("timeout", task.timeout_ms, 1),
            ("expire_after", job.expire_after_ms, 1000),
            ("spark.lease", task.spark.map(|driver| driver.lease_ms), child_driver::MIN_LEASE_MS),
            ("schedule.starting_deadline", deadline_ms, 1000),
        ] {
            let holds = value.is_none_or(|value| (min..=MAX_DURATION_MS).contains(&value));
            self.require(holds, key, &format!("must be between {min}ms and 366d"));
        }

        self.require(
            update.min_healthy_time_ms < update.healthy_deadline_ms,
            "update",
            "`healthy_deadline` must be longer than `min_healthy_time`",
        );
    }

    fn check_command(&mut self, task: &TaskTemplate) {
        let has_image = task.image.is_some();
        self.require(
            task.command.is_some() || !task.args.is_empty() || has_image,
            "command",
            "missing; set `command`, `args` or `image`",
        );
        self.require(
            task.command.is_none() || task.args.is_empty(),
            "args",
            "`command` is a whole shell command; set only one of the two",
        );

        for (key, text) in [
            ("command", &task.command),
            ("image", &task.image),
            ("user", &task.user),
            ("network", &task.network),
        ] {
            self.require(text.as_deref().is_none_or(is_command), key, "must not be empty or contain NUL");
        }
        for (index, argument) in task.args.iter().enumerate() {
            self.require(!argument.contains('\0'), &format!("args[{index}]"), "must not contain NUL");
        }
        self.require(
            has_image || task.args.first().is_none_or(|program| !program.is_empty()),
            "args[0]",
            "expected the program to run",
        );

        for (key, is_set) in [
            ("force_pull", task.force_pull),
            ("image_secret", task.image_secret.is_some()),
            ("network", task.network.is_some()),
            ("shm_size", task.shm_size.is_some()),
        ] {
            self.require(!is_set || has_image, key, "needs `image`");
        }
        self.require(
            task.spark.is_none() || task.network.is_none(),
            "network",
            "executors must reach the driver at its agent's address; remove this key",
        );
        self.require(task.shm_size != Some(0), "shm_size", "expected a size in MiB, such as 256");
        if let Some(Err(error)) = task.image_secret.as_deref().map(secret::validate_name) {
            self.require(false, "image_secret", &error.to_string());
        }
    }

    fn check_working_dir(&mut self, task: &TaskTemplate) {
        let Some(dir) = &task.working_dir else { return };
        for (holds, message) in [
            (is_command(dir), "expected a path without NUL, such as \"/srv/project\""),
            (dir.len() <= MAX_PATH_BYTES, &*format!("the path has more than {MAX_PATH_BYTES} bytes")),
            (
                !dir.starts_with(['~', '$']),
                "`~` and variables are not expanded; write an absolute path, or one relative to the sandbox",
            ),
            (task.spark.is_none(), "a Spark driver runs in its sandbox; remove this key"),
        ] {
            self.require(holds, "working_dir", message);
        }
    }

    /// Checks that ports, `env` and secrets set no variable twice, and none that Tepui sets.
    fn check_variables(&mut self, task: &TaskTemplate) {
        let mut variables: BTreeSet<String> = RESERVED_VARIABLES.map(str::to_owned).into();
        variables.insert(task_setup::VARIABLE.to_owned());
        // The agent assigns no GPUs to a task that names its own, so all tasks would share the same ones.
        if task.scalars().any(|(name, _)| name == "gpus") {
            variables.insert("CUDA_VISIBLE_DEVICES".to_owned());
        }
        for (index, port) in task.ports.iter().enumerate() {
            let name = port_variable(port);
            variables.insert(format!("HOST_{name}"));
            self.require(
                variables.insert(name),
                &format_port_key(task, index),
                "another port has this name; rename one",
            );
        }

        for (name, value) in &task.env {
            let key = format!("env.{name}");
            self.require(
                !name.is_empty() && !name.contains(['=', '\0']) && !value.contains('\0'),
                &key,
                "expected a name without `=`, and a value without NUL",
            );
            self.require(variables.insert(name.clone()), &key, "Tepui sets this variable; use another name");
        }

        for (index, binding) in task.secrets.iter().enumerate() {
            let key = format!("secrets[{index}]");
            match secret::parse_binding(binding) {
                Ok(variable) => self.require(
                    variables.insert(variable.name().to_owned()),
                    &key,
                    "its variable or file is already set; choose another with NAME,env=VARIABLE",
                ),
                Err(error) => self.require(false, &key, &error.to_string()),
            }
        }
    }

    fn check_resources(&mut self, task: &TaskTemplate) {
        for (name, amount) in &task.resources {
            let key = format!("resources.{name}");
            self.require(
                !name.is_empty() && name != "ports",
                &key,
                "not a scalar resource; request ports with ports = [\"http\"]",
            );
            self.require(
                *amount == 0.0 || (0.001..=1e12).contains(amount),
                &key,
                "must be 0, or between 0.001 and 1e12",
            );
            self.require(name != "gpus" || amount.fract() == 0.0, &key, "must be a whole number");
        }
        self.require(
            task.scalars().next().is_some(),
            "resources",
            "a task needs some resources; set `cpus` or `mem` above 0",
        );

        let mut paths = BTreeSet::new();
        for (index, volume) in task.volumes.iter().enumerate() {
            self.require(
                secret::is_file_path(&volume.path) && paths.insert(&volume.path),
                &format!("volumes[{index}].path"),
                "expected a path without `..` that no other volume has",
            );
            self.require(
                volume.host_path.starts_with('/'),
                &format!("volumes[{index}].host_path"),
                "expected an absolute path",
            );
        }

        for (index, volume) in task.persistent_volumes.iter().enumerate() {
            let key = |name| format!("persistent_volumes[{index}].{name}");
            let is_file_name = secret::is_file_path(&volume.path) && !volume.path.contains('/');
            self.require(
                is_file_name && paths.insert(&volume.path),
                &key("path"),
                "expected a unique directory name such as \"data\"; put an absolute path in `mount`",
            );
            self.require(
                !matches!(volume.path.as_str(), "stdout" | "stderr"),
                &key("path"),
                "the task's output is written there; choose another name",
            );
            self.require(volume.size_mb > 0, &key("size"), "expected a size in MiB, such as 1024");
            let is_absolute = volume
                .mount
                .as_ref()
                .is_none_or(|path| path.starts_with('/') && secret::is_file_path(path) && paths.insert(path));
            self.require(is_absolute, &key("mount"), "expected an absolute path that no other volume has");
        }
    }

    fn check_ports(&mut self, job: &JobSpec) {
        let task = &job.task;
        let unknown = describe_unknown_port(task);
        self.require(
            task.container_ports.is_empty() || task.network.is_some(),
            "container_ports",
            "needs network = \"bridge\" or a CNI network",
        );
        for (name, number) in &task.container_ports {
            let key = format!("container_ports.{name}");
            self.require(task.ports.contains(name), &key, &unknown);
            self.check_range(&key, (*number).into(), 1, u16::MAX.into());
        }

        self.require(
            job.routes.values().map(String::len).sum::<usize>() <= MAX_ROUTES_BYTES,
            "routes",
            &format!("the rules have more than {MAX_ROUTES_BYTES} bytes; combine hosts with `HostRegexp`"),
        );
        for (name, rule) in &job.routes {
            self.require(
                rule.bytes().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace())
                    && rule.contains('('),
                &format!("routes.{name}"),
                "expected a Traefik rule in ASCII, such as \"Host(`example.com`)\"",
            );
            self.require(task.ports.contains(name), &format!("routes.{name}"), &unknown);
        }
    }

    fn check_port_names(&mut self, task: &TaskTemplate) {
        for (index, name) in task.ports.iter().enumerate() {
            let key = format_port_key(task, index);
            self.require(is_name(name), &key, NAME_RULE);
            self.require(
                name.parse::<u64>().is_err(),
                &key,
                "expected a name such as \"http\"; for a fixed number, write fixed_ports = { http = 8080 }",
            );
        }

        if task.network.as_deref() == Some("none") && !task.ports.is_empty() {
            self.require(false, &format_port_key(task, 0), "the network `none` has no ports; use `bridge`");
        }
        if task.ports.len() > MAX_PORTS {
            let message =
                format!("a job has at most {MAX_PORTS} ports, in `ports` and `fixed_ports` together");
            self.require(false, &format_port_key(task, MAX_PORTS), &message);
        }

        let mut numbers = BTreeSet::new();
        for (name, number) in &task.fixed_ports {
            let key = format!("fixed_ports.{name}");
            self.require(task.ports.contains(name), &key, "must also be in `ports`");
            self.check_range(&key, (*number).into(), 1, u16::MAX.into());
            self.require(
                numbers.insert(number),
                &key,
                "another port has this number; choose a different one",
            );
        }
    }

    fn check_checks(&mut self, task: &TaskTemplate) {
        let health = task
            .health
            .as_ref()
            .map(|check| ("health", &check.command, &check.http, &check.port, check.failures));
        let readiness = task.readiness.as_ref();
        let readiness =
            readiness.map(|check| ("readiness", &check.command, &check.http, &check.port, check.failures));

        for (table, command, http, port, failures) in health.into_iter().chain(readiness) {
            let key = |name| format!("{table}.{name}");
            self.check_range(&key("failures"), failures, 1, 1000);
            self.require(
                http.as_ref().is_none_or(|path| path.starts_with('/')),
                &key("http"),
                "expected a path such as \"/health\"",
            );

            if let Some(command) = command {
                self.require(is_command(command), &key("command"), "expected a shell command without NUL");
                self.require(
                    http.is_none() && port.is_none(),
                    &key("command"),
                    "a command check has neither `http` nor `port`; keep one kind of check",
                );
            } else {
                let is_known =
                    port.as_ref().or(task.ports.first()).is_some_and(|port| task.ports.contains(port));
                self.require(is_known, &key("port"), &describe_unknown_port(task));
            }
        }
    }

    /// Reports the longest key of a job that is too large.
    fn check_size(&mut self, job: &JobSpec) {
        if job.encode().len() <= MAX_SPEC_BYTES {
            return;
        }

        let task = &job.task;
        let sizes = [
            ("job", MAX_SPEC_BYTES / 4),
            ("command", task.command.as_ref().map_or(0, String::len)),
            ("args", task.args.iter().map(String::len).sum()),
            ("init", task.init.iter().map(String::len).sum()),
            ("env", task.env.iter().map(|(name, value)| name.len() + value.len()).sum()),
            ("labels", task.labels.iter().map(|(name, value)| name.len() + value.len()).sum()),
            ("fetch", task.fetch.iter().map(|file| file.uri.len()).sum()),
            ("files", task.files.iter().flat_map(|file| &file.content).map(String::len).sum()),
        ];
        let key = sizes.into_iter().max_by_key(|(_, size)| *size).map_or("job", |(key, _)| key);
        let remedy = "move long text into a file, and name that as a `source` in `files`";
        self.require(false, key, &format!("the job is larger than {MAX_SPEC_BYTES} bytes; {remedy}"));
    }
}

/// Returns the key that sets a port, which is not in `ports` if the port is fixed.
fn format_port_key(task: &TaskTemplate, index: usize) -> String {
    match task.ports.get(index).filter(|name| task.fixed_ports.contains_key(*name)) {
        Some(name) => format!("fixed_ports.{name}"),
        None => format!("ports[{index}]"),
    }
}

fn describe_unknown_port(task: &TaskTemplate) -> String {
    if task.ports.is_empty() {
        return "the job has no port; add one to `ports` or `fixed_ports`".to_owned();
    }
    format!("no such port; use one of {:?}", task.ports)
}

fn is_command(text: &str) -> bool {
    !text.trim().is_empty() && !text.contains('\0')
}

/// Returns whether a job or a port may have this name.
pub fn is_name(name: &str) -> bool {
    (1..=63).contains(&name.len())
        && !name.starts_with(['-', '_'])
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_that_cannot_be_published_is_rejected() {
        let find_mistake = |path: &str| {
            let mut job = JobSpec::new("web", JobKind::Service, "true");
            job.task.ports.push("http".to_owned());
            job.routes.insert("http".to_owned(), format!("PathRegexp(`{path}`)"));
            job.validate().err().map(|error| error.key)
        };
        assert_eq!(find_mistake(&"a".repeat(4000)), None);
        assert_eq!(find_mistake(&"a".repeat(4096)).unwrap(), "routes");
        // What TOML makes of "/api\b".
        assert_eq!(find_mistake("/api\u{8}").unwrap(), "routes.http");
    }

    #[test]
    fn a_job_with_gpus_cannot_name_its_devices() {
        let mut job = JobSpec::new("train", JobKind::Batch, "true");
        job.task.env.insert("CUDA_VISIBLE_DEVICES".to_owned(), "0".to_owned());
        assert_eq!(job.validate(), Ok(()));
        job.task.resources.insert("gpus".to_owned(), 1.0);
        assert_eq!(job.validate().unwrap_err().key, "env.CUDA_VISIBLE_DEVICES");
    }
}
