//! Conversion of a Marathon app definition into a job file.
//!
//! Each converted value is removed from the JSON document. Whatever remains is reported, so no setting is dropped
//! silently, including those that this module does not know.

mod container;
mod document;
#[cfg(test)]
mod tests;

use serde_json::{Value as Json, json};
use tepui_proto::text::escape_control;
use toml::{Table, Value};

use self::document::AppDocument;

/// Fields of Marathon's responses that are not settings.
const STATUS_FIELDS: [&str; 11] = [
    "version",
    "versionInfo",
    "deployments",
    "tasks",
    "tasksStaged",
    "tasksRunning",
    "tasksHealthy",
    "tasksUnhealthy",
    "taskStats",
    "lastTaskFailure",
    "readinessCheckResults",
];

/// Why a file cannot be converted at all.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("invalid JSON: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("expected one app with an `id`; import the apps of a group one by one (pods are not supported)")]
    NotAnApp,
}

/// A converted app.
#[derive(serde::Serialize)]
pub struct ImportedApp {
    /// The job file, with the warnings as comments.
    pub job_file: String,
    /// Settings that were dropped or behave differently, each beginning with its JSON path.
    pub warnings: Vec<String>,
}

/// Converts an app definition, or the response of `GET /v2/apps/ID`.
pub fn import(text: &str) -> Result<ImportedApp, ImportError> {
    let mut json: Json = serde_json::from_str(text)?;
    let json = json.get_mut("app").map(Json::take).unwrap_or(json);
    let is_app = ["apps", "groups", "containers"].iter().all(|key| json.get(key).is_none());
    if !is_app {
        return Err(ImportError::NotAnApp);
    }

    let mut converter = AppConverter { app: AppDocument::new(json), keys: Vec::new(), secrets: Vec::new() };
    let id = converter.app.take_text("/id").ok_or(ImportError::NotAnApp)?;
    converter.convert_command(&id);
    converter.convert_container();
    let ports = converter.convert_ports();
    converter.convert_health(&ports);
    converter.convert_readiness();
    converter.convert_environment();
    converter.convert_constraints();
    converter.convert_policies();

    let warnings = converter.app.into_warnings();
    let comments = warnings.iter().map(|warning| format!("# {}\n", escape_control(warning)));
    let keys = converter.keys.iter().map(|(key, value)| format!("{key} = {value}\n"));
    Ok(ImportedApp { job_file: comments.chain(keys).collect(), warnings })
}

struct AppConverter {
    app: AppDocument,
    /// The job file's keys, in the order in which they are written.
    keys: Vec<(&'static str, Value)>,
    /// Marathon's name of each secret in use, and its target, such as `env=NAME`.
    secrets: Vec<(String, String)>,
}

impl AppConverter {
    fn set(&mut self, key: &'static str, value: Value) {
        let is_empty =
            value.as_array().is_some_and(Vec::is_empty) || value.as_table().is_some_and(Table::is_empty);
        if !is_empty && value.as_str() != Some("") && value.as_bool() != Some(false) {
            self.keys.push((key, value));
        }
    }

    fn copy(&mut self, key: &'static str, pointer: &str) {
        if let Some(value) = self.app.take_value(pointer) {
            self.set(key, value);
        }
    }

    fn convert_command(&mut self, id: &str) {
        let command = self.app.get("/cmd").to_string();
        for variable in ["MARATHON_", "HOST", "PORTS"] {
            if command.replace("${", "$").replace("$HOSTNAME", "").contains(&format!("${variable}")) {
                self.app.warn(
                    "/cmd",
                    &format!(
                        "Marathon's ${variable} is not set; use $TEPUI_JOB_NAME, $TEPUI_TASK_HOST or $PORT0"
                    ),
                );
            }
        }

        self.set("name", to_name(id).into());
        self.set("kind", "service".into());
        for (key, pointer) in [
            ("role", "/role"),
            ("count", "/instances"),
            ("command", "/cmd"),
            ("args", "/args"),
            ("user", "/user"),
            ("labels", "/labels"),
        ] {
            self.copy(key, pointer);
        }

        let mut resources = Table::from_iter([("cpus".to_owned(), 1.into()), ("mem".to_owned(), 128.into())]);
        resources.extend(self.app.take_table("", &["cpus", "mem", "disk", "gpus"].map(|name| (name, name))));
        self.set("resources", resources.into());

        let fields = [
            ("uri", "uri"),
            ("extract", "extract"),
            ("executable", "executable"),
            ("cache", "cache"),
            ("output_file", "destPath"),
            ("output_file", "outputFile"),
        ];
        let mut fetch: Vec<Table> =
            self.app.list("/fetch").iter().map(|item| self.app.take_table(item, &fields)).collect();
        for uri in self.app.list("/uris").iter().filter_map(|item| self.app.take_value(item)) {
            if !fetch.iter().any(|file| file.get("uri") == Some(&uri)) {
                fetch.push(Table::from_iter([("uri".to_owned(), uri)]));
            }
        }
        self.set("fetch", fetch.into());
    }

    fn convert_environment(&mut self) {
        let mut env = Table::new();
        for (name, pointer) in self.app.entries("/env") {
            if let Some(secret) = self.app.take_text(&format!("{pointer}/secret")) {
                self.secrets.push((secret, format!("env={name}")));
            } else if let Some(value) = self.app.take_value(&pointer) {
                env.insert(name, value);
            }
        }
        self.set("env", env.into());

        let mut bindings = Vec::new();
        for (secret, target) in &self.secrets {
            let name = to_name(self.app.get("/secrets")[secret]["source"].as_str().unwrap_or(secret));
            self.app
                .warn(&format!("/secrets/{secret}"), &format!("create it with `tepui secret set {name}`"));
            bindings.push(format!("{name},{target}"));
        }
        for (secret, _) in &self.secrets {
            self.app.take(&format!("/secrets/{secret}/source"));
        }
        self.set("secrets", bindings.into());
    }

    fn convert_health(&mut self, ports: &[Option<String>]) {
        let at = |field: &str| format!("/healthChecks/0/{field}");
        if !self.app.get("/healthChecks/0").is_object() {
            return;
        }

        let mut health = Table::new();
        let protocol = self.app.take_text(&at("protocol")).unwrap_or_else(|| "HTTP".to_owned());
        if protocol == "COMMAND" {
            health = self.app.take_table(&at("command"), &[("command", "value")]);
        } else {
            let index = self.app.take_number(&at("portIndex")).unwrap_or(0.0) as usize;
            let has_fixed_port = !self.app.get(&at("port")).is_null();
            let port = if has_fixed_port { None } else { ports.get(index) };
            let Some(Some(port)) = port else {
                return self
                    .app
                    .reject("/healthChecks/0", "not converted: a check needs one of the job's `ports`");
            };

            health.insert("port".to_owned(), port.as_str().into());
            match protocol.trim_start_matches("MESOS_") {
                "HTTP" => {
                    let path = self.app.take_text(&at("path")).unwrap_or_default();
                    health.insert("http".to_owned(), format!("/{}", path.trim_start_matches('/')).into());
                }
                "TCP" => {}
                _ => self.app.warn(&at("protocol"), "replaced by a TCP check"),
            }
        }

        for (key, field, default) in [
            ("grace_period", "gracePeriodSeconds", 300.0),
            ("interval", "intervalSeconds", 60.0),
            ("timeout", "timeoutSeconds", 20.0),
        ] {
            health.insert(key.to_owned(), to_duration(self.app.take_number(&at(field)).unwrap_or(default)));
        }
        if self.app.take_if(&at("maxConsecutiveFailures"), &json!(0)) {
            self.app.warn(&at("maxConsecutiveFailures"), "an unhealthy task is killed after 3 failures");
        }
        health.extend(self.app.take_table("/healthChecks/0", &[("failures", "maxConsecutiveFailures")]));
        self.app.take_if(&at("ipProtocol"), &json!("IPv4"));
        self.set("health", health.into());
    }

    fn convert_readiness(&mut self) {
        let at = |field: &str| format!("/readinessChecks/0/{field}");
        if !self.app.get("/readinessChecks/0").is_object() {
            return;
        }
        if self.app.get(&at("protocol")) == "HTTPS" {
            return self
                .app
                .reject("/readinessChecks/0", "not converted: a readiness check cannot use HTTPS");
        }

        self.app.take_if(&at("protocol"), &json!("HTTP"));
        self.app.take(&at("name"));
        let port = self.app.take_text(&at("portName")).unwrap_or_else(|| "http-api".to_owned());
        let path = self.app.take_text(&at("path")).unwrap_or_default();

        let mut readiness = Table::new();
        readiness.insert("port".to_owned(), to_name(&port).into());
        readiness.insert("http".to_owned(), format!("/{}", path.trim_start_matches('/')).into());
        for (key, field, default) in
            [("interval", "intervalSeconds", 30.0), ("timeout", "timeoutSeconds", 10.0)]
        {
            readiness
                .insert(key.to_owned(), to_duration(self.app.take_number(&at(field)).unwrap_or(default)));
        }

        self.app.warn("/readinessChecks/0", "it also runs after the deployment, and decides the endpoints");
        self.set("readiness", readiness.into());
    }

    fn convert_constraints(&mut self) {
        let mut constraints = Vec::new();
        let mut spread = Vec::new();
        let mut limits = Vec::new();
        for pointer in self.app.list("/constraints") {
            let parts = self.app.take(&pointer);
            let field = parts[0].as_str().unwrap_or_default().trim_start_matches('@');
            let limit = if parts[1] == "UNIQUE" {
                Some(1)
            } else {
                parts[2].as_str().and_then(|text| text.parse::<u32>().ok())
            };

            match (parts[1].as_str().unwrap_or_default(), parts[2].as_str().filter(|value| !value.is_empty()))
            {
                ("CLUSTER" | "IS", Some(value)) => constraints.push(format!("{field} == '{value}'")),
                ("LIKE", Some(value)) => constraints.push(format!("{field} =~ '{value}'")),
                ("UNLIKE", Some(value)) => constraints.push(format!("{field} !~ '{value}'")),
                ("UNIQUE" | "MAX_PER", _) if field == "hostname" && limit.is_some() => limits.extend(limit),
                ("UNIQUE" | "MAX_PER" | "GROUP_BY", _) => {
                    spread.push(field.to_owned());
                    self.app.warn(&pointer, "replaced by `spread`, which is a preference and not a limit");
                }
                _ => self.app.warn(&pointer, &format!("not converted: {parts}")),
            }
        }

        self.set("constraints", constraints.into());
        self.set("spread", spread.into());
        self.keys.extend(limits.into_iter().min().map(|limit| ("max_per_agent", limit.into())));
    }

    fn convert_policies(&mut self) {
        for (key, pointer, min) in [
            ("restart.delay", "/backoffSeconds", 0.01),
            ("restart.max_delay", "/maxLaunchDelaySeconds", 0.01),
            ("kill_grace_period", "/taskKillGracePeriodSeconds", 0.0),
            ("lost_after", "/unreachableStrategy/inactiveAfterSeconds", 0.0),
        ] {
            self.keys
                .extend(self.app.take_number(pointer).map(|seconds| (key, to_duration(seconds.max(min)))));
        }

        self.app.reject(
            "/upgradeStrategy",
            "not converted: instances are replaced `update.max_parallel` at a time",
        );
        self.app.reject("/backoffFactor", "not converted: the restart delay doubles");
        for field in STATUS_FIELDS {
            self.app.take(&format!("/{field}"));
        }
    }
}

/// Converts a path such as `/shop/web` into `shop-web`.
fn to_name(id: &str) -> String {
    id.trim_matches('/').to_lowercase().replace(['/', '.'], "-")
}

fn to_duration(seconds: f64) -> Value {
    if seconds.fract() == 0.0 { format!("{seconds}s") } else { format!("{:.0}ms", seconds * 1000.0) }.into()
}
