//! Context selection: which of the flags, the environment and the default client file configures a client.

use std::path::{Path, PathBuf};

use super::refresh::ContextSource;
use super::{ClientConfig, ClientConfigError, ClientFile, Result, read_variable};
use crate::environment::{
    CA_CERT, CLIENT_FILE, CONTEXT, DRIVER_TOKEN, MASTERS, REGISTER_TOKEN, TOKEN, parse_masters,
};
use crate::master_detector::authority;
use crate::transport;

const DEFAULT_MASTER: &str = "127.0.0.1:5050";
/// An agent sets at least one of these in every container.
const TASK_VARIABLES: [&str; 2] = ["TEPUI_CONTAINER_ID", "MESOS_SANDBOX"];

type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The flags with which a command line selects a cluster.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ContextSelector<'a> {
    /// Comma-separated addresses, which replace those of the context.
    pub masters: Option<&'a str>,
    /// Name of a context, or [`Self::NO_CONTEXT`].
    pub context: Option<&'a str>,
    /// Path of a client file.
    pub client_file: Option<&'a Path>,
}

impl ContextSelector<'_> {
    /// The name that selects no context.
    pub const NO_CONTEXT: &'static str = "none";

    /// Returns the configuration from the first of these sources that applies:
    ///
    /// 1. `context` and `client_file`
    /// 2. `TEPUI_TOKEN`
    /// 3. `TEPUI_CONTEXT` and `TEPUI_CLIENT_FILE`
    /// 4. `TEPUI_CA_CERT`
    /// 5. The default client file, unless the process is a task, or the masters are given and no context lists one
    /// 6. Plain HTTP
    pub fn resolve(&self) -> Result<ClientConfig> {
        let config = self.select(&read_variable, true)?;
        let entrances = config.masters();
        Ok(config.with_tunnel(&entrances))
    }

    /// Returns the path of the selected client file, which may not exist.
    pub fn path(&self) -> Result<PathBuf> {
        self.find_path(&read_variable)
    }

    pub(super) fn select(&self, variable: Variables<'_>, use_default_file: bool) -> Result<ClientConfig> {
        let has_flag =
            self.client_file.is_some() || self.context.is_some_and(|name| name != Self::NO_CONTEXT);
        let masters = match self.masters {
            Some(list) => Some(list.to_owned()),
            None if has_flag => None,
            None => variable(MASTERS),
        };
        let requires_tls = masters.as_ref().is_some_and(|list| list.contains("https://"));
        let masters = masters.map(|list| parse_masters(&list.replace("https://", "")));

        let context = self.find_context(variable, masters.as_deref(), use_default_file)?;
        let masters = masters.or_else(|| context.as_ref().map(ClientConfig::masters));
        let mut config = match context {
            Some(config) if has_flag || variable(TOKEN).is_none() => config,
            _ => from_variables(variable)?,
        };

        if masters.as_ref() != Some(&config.masters) {
            config.source = None;
        }
        if requires_tls && !config.is_tls() {
            let reason = "no context lists this https address; see `tepui context add --help`";
            return Err(ClientConfigError::NoContext(reason.to_owned()));
        }
        Ok(ClientConfig { masters: masters.unwrap_or_else(|| vec![DEFAULT_MASTER.to_owned()]), ..config })
    }

    fn find_path(&self, variable: Variables<'_>) -> Result<PathBuf> {
        if let Some(path) = self.client_file.map(Path::to_owned).or(variable(CLIENT_FILE).map(PathBuf::from))
        {
            return Ok(path);
        }

        let missing = |reason| ClientConfigError::NoContext(format!("{reason}; set {CLIENT_FILE}"));
        // A task inherits the agent's home directory, and must not act as the operator who owns it.
        if TASK_VARIABLES.iter().any(|name| variable(name).is_some()) {
            return Err(missing("a task has no default client file"));
        }

        let dir = variable("XDG_CONFIG_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute());
        let dir = dir.or_else(|| Some(PathBuf::from(variable("HOME")?).join(".config")));
        Ok(dir
            .ok_or_else(|| missing("there is no default client file without HOME"))?
            .join("tepui/client.toml"))
    }

    fn find_context(
        &self,
        variable: Variables<'_>,
        masters: Option<&[String]>,
        use_default_file: bool,
    ) -> Result<Option<ClientConfig>> {
        let name = self.context.map(str::to_owned).or_else(|| variable(CONTEXT));
        let is_explicit = name.is_some() || self.client_file.is_some() || variable(CLIENT_FILE).is_some();
        let is_configured = variable(CA_CERT).is_some() || (masters.is_some() && variable(TOKEN).is_some());
        let path = self.find_path(variable);
        let has_default = use_default_file && !is_configured && path.as_ref().is_ok_and(|path| path.exists());
        if name.as_deref() == Some(Self::NO_CONTEXT) || !(is_explicit || has_default) {
            return Ok(None);
        }

        let path = path?;
        let file = match ClientFile::read(&path) {
            Err(error) if !is_explicit && masters.is_some() => {
                tracing::warn!(%error, "ignoring the default client file");
                return Ok(None);
            }
            file => file?,
        };

        let name = match (name, masters) {
            (None, Some(masters)) => find_by_address(&file, masters)?,
            (name, _) => name,
        };
        let may_use_current = is_explicit || masters.is_none();
        let name = if name.is_none() && may_use_current { file.current.clone() } else { name };
        if name.is_none() && !is_explicit {
            return Ok(None);
        }

        let config = file.context(name.as_deref())?.config();
        let source = name.clone().map(|name| Box::new(ContextSource { path: path.clone(), name }));
        let context = format!("context {:?}", name.unwrap_or_default());
        let origin = Some(format!("{context} of {}", path.display()));
        match config {
            Ok(config) => Ok(Some(ClientConfig { origin, source, ..config })),
            Err(error) => Err(ClientConfigError::File { path, reason: format!("{context}: {error}") }),
        }
    }
}

/// Returns the context that lists one of `masters`. Among several, only the current one is a safe choice.
fn find_by_address(file: &ClientFile, masters: &[String]) -> Result<Option<String>> {
    let is_given = |listed: &String| masters.iter().any(|master| authority(master) == authority(listed));
    let matches = file.contexts.iter().filter(|(_, context)| context.masters.iter().any(is_given));
    let names: Vec<String> = matches.map(|(name, _)| name.clone()).collect();
    match &file.current {
        Some(current) if names.contains(current) => Ok(Some(current.clone())),
        _ if names.len() <= 1 => Ok(names.into_iter().next()),
        _ => Err(ClientConfigError::NoContext(format!(
            "the contexts {names:?} all list these masters; choose one with --context or {CONTEXT}"
        ))),
    }
}

fn from_variables(variable: Variables<'_>) -> Result<ClientConfig> {
    let invalid = |name, error| ClientConfigError::Invalid(format!("{name}: {error}"));
    let mut config = ClientConfig::plain();
    if let Some(pem) = variable(CA_CERT) {
        config = ClientConfig::trusting(&pem)
            .map_err(|error| invalid("TEPUI_CA_CERT must hold PEM text, not a path", error))?;
        config.origin = Some(CA_CERT.to_owned());
        let tokens = [(transport::DRIVER_TOKEN, DRIVER_TOKEN), (transport::REGISTER_TOKEN, REGISTER_TOKEN)];
        config.workload_token = tokens.into_iter().find_map(|(header, name)| Some((header, variable(name)?)));
    }

    if let Some(token) = variable(TOKEN) {
        config = config.with_token(&token).map_err(|error| invalid(TOKEN, error))?;
        config.origin.get_or_insert_with(|| TOKEN.to_owned());
    }
    Ok(config)
}
