//! Environment variables that the supervisor passes to a supervised driver, and their parsing.
//!
//! The `Debug` output hides the token.

use std::fmt;

use thiserror::Error;

use crate::v1;

/// Comma-separated `host:port` of all masters.
pub const MASTERS: &str = "TEPUI_MASTERS";
/// The driver's name, which is also the scope of its registers.
pub const DRIVER_NAME: &str = "TEPUI_DRIVER_NAME";
/// Generation of this launch. Older generations are fenced.
pub const DRIVER_GENERATION: &str = "TEPUI_DRIVER_GENERATION";
/// Token that authenticates the generation to the masters.
pub const DRIVER_TOKEN: &str = "TEPUI_DRIVER_TOKEN";
/// Framework ID that the driver subscribes with; the same in every generation.
pub const FRAMEWORK_ID: &str = "TEPUI_FRAMEWORK_ID";
/// Token that a driver passes to its tasks so that they can read its registers; the same in every generation.
pub const REGISTER_TOKEN: &str = "TEPUI_REGISTER_TOKEN";

/// Principal for masters that require authentication.
pub const PRINCIPAL: &str = "TEPUI_PRINCIPAL";
/// The principal's secret.
pub const SECRET: &str = "TEPUI_SECRET";
/// The cluster's CA certificates as PEM text. Switches TLS on. The agents of a secure cluster set it for every task.
pub const CA_CERT: &str = "TEPUI_CA_CERT";
/// A user's token. Switches TLS on.
pub const TOKEN: &str = "TEPUI_TOKEN";
/// Path of a client file.
pub const CLIENT_FILE: &str = "TEPUI_CLIENT_FILE";
/// Name of a context in the client file.
pub const CONTEXT: &str = "TEPUI_CONTEXT";

/// Parsed environment of a supervised driver.
#[derive(Clone, PartialEq, Eq)]
pub struct DriverEnvironment {
    /// `host:port` of all masters.
    pub masters: Vec<String>,
    /// Name of the driver.
    pub name: String,
    /// Generation of this launch.
    pub generation: u64,
    /// Token of this generation.
    pub token: String,
    /// Framework ID to subscribe with.
    pub framework_id: String,
}

/// Error from reading the environment of a driver or an executor.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum EnvironmentError {
    /// A required variable is not set. The launcher sets all of them, so the process was probably started manually.
    #[error("environment variable {0} is not set; this process must be launched by the cluster")]
    Missing(&'static str),
    /// A variable has an invalid value. The fields are its name, its value and what was expected.
    #[error("environment variable {0} is {1:?}, expected {2}")]
    Malformed(&'static str, String, &'static str),
}

impl DriverEnvironment {
    /// Reads the process environment.
    pub fn from_env() -> Result<Self, EnvironmentError> {
        Self::from_lookup(|name| std::env::var(name).ok())
    }

    /// Returns the masters that this process's clients know by now, the last known leader first. Give these to a
    /// task that calls the masters.
    pub fn current_masters(&self) -> Vec<String> {
        let detector = crate::MasterDetector::new(self.masters.clone());
        let mut masters = detector.masters();
        detector.list().put_leader_first(&mut masters);
        masters
    }

    /// Reads the variables through `lookup`, so that tests need not change the process environment.
    pub fn from_lookup(lookup: impl Fn(&str) -> Option<String>) -> Result<Self, EnvironmentError> {
        let get =
            |name| lookup(name).filter(|value| !value.is_empty()).ok_or(EnvironmentError::Missing(name));

        let masters = parse_masters(&get(MASTERS)?);
        if masters.is_empty() {
            return Err(EnvironmentError::Malformed(MASTERS, get(MASTERS)?, "a list of host:port"));
        }

        let generation = get(DRIVER_GENERATION)?;
        let generation = generation
            .parse()
            .map_err(|_| EnvironmentError::Malformed(DRIVER_GENERATION, generation, "a number"))?;

        Ok(DriverEnvironment {
            masters,
            name: get(DRIVER_NAME)?,
            generation,
            token: get(DRIVER_TOKEN)?,
            framework_id: get(FRAMEWORK_ID)?,
        })
    }

    /// Returns the framework ID as a protocol message.
    pub fn framework_id(&self) -> v1::FrameworkId {
        v1::FrameworkId { value: Some(self.framework_id.clone()) }
    }
}

impl fmt::Debug for DriverEnvironment {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("DriverEnvironment")
            .field("masters", &self.masters)
            .field("name", &self.name)
            .field("generation", &self.generation)
            .field("token", &"(hidden)")
            .field("framework_id", &self.framework_id)
            .finish()
    }
}

/// Splits a comma-separated list of `host:port`, trimming whitespace and ignoring empty items.
pub fn parse_masters(list: &str) -> Vec<String> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lookup(name: &str) -> Option<String> {
        let value = match name {
            MASTERS => "127.0.0.1:1, 127.0.0.1:2,",
            DRIVER_NAME => "flights",
            DRIVER_GENERATION => "3",
            DRIVER_TOKEN => "secret",
            FRAMEWORK_ID => "tepui-driver-flights",
            _ => return None,
        };
        Some(value.to_owned())
    }

    #[test]
    fn parses_the_supervisors_variables_and_hides_the_token() {
        let environment = DriverEnvironment::from_lookup(lookup).unwrap();
        assert_eq!(environment.masters, ["127.0.0.1:1", "127.0.0.1:2"]);
        assert_eq!(environment.generation, 3);
        assert!(!format!("{environment:?}").contains("secret"));
    }

    #[test]
    fn errors_name_the_invalid_variable() {
        let without = |hidden: &'static str| {
            DriverEnvironment::from_lookup(move |name| lookup(name).filter(|_| name != hidden))
        };
        for name in [MASTERS, DRIVER_NAME, DRIVER_GENERATION, DRIVER_TOKEN, FRAMEWORK_ID] {
            assert_eq!(without(name), Err(EnvironmentError::Missing(name)));
        }
        let wrong = DriverEnvironment::from_lookup(|name| {
            if name == DRIVER_GENERATION { Some("three".into()) } else { lookup(name) }
        });
        assert!(wrong.unwrap_err().to_string().contains("TEPUI_DRIVER_GENERATION"));
    }
}
