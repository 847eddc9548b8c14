//! The view `queue`: demands that wait for resources.

use serde::{Deserialize, Serialize};

use crate::Quantities;
use crate::cluster::ObjectRef;

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Demand {
    /// From 1, among all demands.
    pub position: usize,
    pub kind: String,
    pub name: String,
    pub object: ObjectRef,
    pub framework_id: String,
    pub demand: String,
    pub role: String,
    pub count: u32,
    /// What one task needs.
    pub resources: Quantities,
    pub ports: Option<String>,
    pub gang: bool,
    pub priority: u32,
    pub time_limit_ms: Option<u64>,
    pub within_guarantee: bool,
    pub since_ms: u64,
    pub state: String,
    pub reason: Option<DemandReason>,
    /// The owner of the claim that comes first, if the client may see it.
    pub behind: Option<ObjectRef>,
    pub until_ms: Option<u64>,
    pub start_by_ms: Option<u64>,
    pub agents: Vec<ClaimedAgent>,
    pub agents_omitted: usize,
    pub why: String,
    pub remedy: Option<String>,
}

/// Why a demand is in the state `waiting`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DemandReason {
    Offers,
    Behind,
    ClaimsPaused,
    QuotaLimit,
    OtherGuarantees,
    LongRunningTasks,
    NeverFits,
    Declined,
    #[serde(untagged)]
    Other(String),
}

#[derive(Clone, Serialize, Deserialize)]
pub struct ClaimedAgent {
    pub agent_id: String,
    pub hostname: Option<String>,
}
