//! Parts that many views have: pages, details, amounts of resources and the origin of a response.

use std::collections::BTreeMap;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::cluster::Problem;

/// Amounts of scalar resources by name.
pub type Quantities = BTreeMap<String, f64>;

/// The four standard scalar resources. `mem` and `disk` are in MiB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Scalars {
    pub cpus: f64,
    pub mem: f64,
    pub disk: f64,
    pub gpus: f64,
}

#[derive(Serialize, Deserialize)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// The number of rows on all pages.
    pub total: usize,
}

/// One object with its problems, and the actions on it that the client may take.
#[derive(Serialize, Deserialize)]
pub struct Detail<T> {
    #[serde(flatten)]
    pub object: T,
    pub problems: Vec<Problem>,
    pub actions: Vec<String>,
}

/// Fields that the responding master adds to every view.
#[derive(Serialize, Deserialize)]
pub struct Origin {
    pub now_ms: u64,
    pub node_id: u64,
    /// False if a standby has served its own copy of the state.
    pub from_leader: bool,
}

/// A view with its origin.
#[derive(Deserialize)]
pub struct Stamped<T> {
    #[serde(flatten)]
    pub origin: Origin,
    #[serde(flatten)]
    pub view: T,
}

/// A view that serializes as it was received, with the keys that this build does not know, for `--output json`.
#[derive(Serialize)]
#[serde(transparent)]
pub struct Verbatim<T> {
    #[serde(skip)]
    pub view: T,
    pub json: Value,
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        Ok(Self { view: T::deserialize(&json).map_err(D::Error::custom)?, json })
    }
}
