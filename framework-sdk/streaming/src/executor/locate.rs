//! Driver discovery: reads the driver's address from the job's register at the leading master.

use std::future::Future;

use serde::Deserialize;
use tepui_sdk::operator::{Client, OperatorError};

use crate::register::REGISTER_KEY;

/// The driver's location according to the register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DriverLocation {
    Driver {
        address: String,
        generation: u64,
        /// Name of the driver's sentinel file in the shared directories.
        mark: Option<String>,
    },
    /// No driver has written the register yet.
    Unknown,
    /// The job has finished, so executors are no longer needed.
    Finished,
}

/// Why the driver's location is unavailable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LocateError {
    #[error(transparent)]
    Masters(#[from] OperatorError),
    #[error("failed to parse the register: {0}")]
    Parse(serde_json::Error),
}

/// Finds the driver.
pub(crate) trait DriverLocator: Send + Sync {
    /// Returns the driver's location.
    fn locate(&self) -> impl Future<Output = Result<DriverLocation, LocateError>> + Send;
}

/// Reads the job's register at the masters.
pub(crate) struct MastersLocator {
    client: Client,
    job: String,
}

impl MastersLocator {
    pub(crate) fn new(client: Client, job: &str) -> Self {
        Self { client, job: job.to_owned() }
    }
}

impl DriverLocator for MastersLocator {
    async fn locate(&self) -> Result<DriverLocation, LocateError> {
        let found = self.client.state_get(&self.job, REGISTER_KEY).await?;
        if found.version.unwrap_or(0) == 0 {
            return Ok(DriverLocation::Unknown);
        }
        parse_location(&found.value.unwrap_or_default())
    }
}

/// Parses only the register fields that executors need, since the rest may be in a newer format.
fn parse_location(value: &[u8]) -> Result<DriverLocation, LocateError> {
    #[derive(Deserialize)]
    struct RegisterFields {
        driver: Option<Driver>,
        finished: bool,
    }
    #[derive(Deserialize)]
    struct Driver {
        address: String,
        generation: u64,
        mark: Option<String>,
    }
    let part: RegisterFields = serde_json::from_slice(value).map_err(LocateError::Parse)?;
    Ok(match part.driver {
        _ if part.finished => DriverLocation::Finished,
        None => DriverLocation::Unknown,
        Some(Driver { address, generation, mark }) => DriverLocation::Driver { address, generation, mark },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_driver_location_is_read_from_the_register() {
        let at = |text: &str| parse_location(text.as_bytes()).map_err(|error| error.to_string());
        let found = at(r#"{"format":9,"finished":false,"driver":{"address":"h:1","generation":3},"new":1}"#);
        assert_eq!(found, Ok(DriverLocation::Driver { address: "h:1".into(), generation: 3, mark: None }));
        let found = at(r#"{"finished":false,"driver":{"address":"h:1","generation":3,"mark":"m"}}"#);
        assert!(matches!(found, Ok(DriverLocation::Driver { mark: Some(mark), .. }) if mark == "m"));
        assert_eq!(at(r#"{"finished":false,"driver":null}"#), Ok(DriverLocation::Unknown));
        assert_eq!(at(r#"{"finished":true,"driver":null}"#), Ok(DriverLocation::Finished));
        assert!(at("nonsense").is_err());
    }
}
