//! Driver discovery: reads the driver's address from the job's register at the leading master.

use std::future::Future;

use serde::Deserialize;
use tepui_sdk::operator::Client;

use crate::register::REGISTER_KEY;

/// The driver's location according to the register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    Driver {
        address: String,
        generation: u64,
        /// Name of the driver's sentinel file in the shared directories.
        mark: Option<String>,
    },
    /// No driver has written the register yet.
    Nowhere,
    /// The job has finished, so executors are no longer needed.
    Finished,
}

/// Finds the driver.
pub(crate) trait Locate: Send + Sync {
    /// Returns the driver's location, or why the lookup failed.
    fn locate(&self) -> impl Future<Output = Result<Location, String>> + Send;
}

/// Reads the job's register at the masters.
pub(crate) struct MastersLocate {
    client: Client,
    job: String,
}

impl MastersLocate {
    pub(crate) fn new(client: Client, job: &str) -> Self {
        Self { client, job: job.to_owned() }
    }
}

impl Locate for MastersLocate {
    async fn locate(&self) -> Result<Location, String> {
        let found =
            self.client.state_get(&self.job, REGISTER_KEY).await.map_err(|error| error.to_string())?;
        if found.version.unwrap_or(0) == 0 {
            return Ok(Location::Nowhere);
        }
        read(&found.value.unwrap_or_default())
    }
}

/// Parses only the register fields that executors need, since the rest may be in a newer format.
fn read(value: &[u8]) -> Result<Location, String> {
    #[derive(Deserialize)]
    struct Part {
        driver: Option<Driver>,
        finished: bool,
    }
    #[derive(Deserialize)]
    struct Driver {
        address: String,
        generation: u64,
        mark: Option<String>,
    }
    let part: Part =
        serde_json::from_slice(value).map_err(|error| format!("failed to parse the register: {error}"))?;
    Ok(match part.driver {
        _ if part.finished => Location::Finished,
        None => Location::Nowhere,
        Some(Driver { address, generation, mark }) => Location::Driver { address, generation, mark },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_driver_location_is_read_from_the_register() {
        let at = |text: &str| read(text.as_bytes());
        let found = at(r#"{"format":9,"finished":false,"driver":{"address":"h:1","generation":3},"new":1}"#);
        assert_eq!(found, Ok(Location::Driver { address: "h:1".into(), generation: 3, mark: None }));
        let found = at(r#"{"finished":false,"driver":{"address":"h:1","generation":3,"mark":"m"}}"#);
        assert!(matches!(found, Ok(Location::Driver { mark: Some(mark), .. }) if mark == "m"));
        assert_eq!(at(r#"{"finished":false,"driver":null}"#), Ok(Location::Nowhere));
        assert_eq!(at(r#"{"finished":true,"driver":null}"#), Ok(Location::Finished));
        assert!(at("nonsense").is_err());
    }
}
