//! The views `roles`, `role`, `role-usage`, `frameworks` and `framework`.

use serde::{Deserialize, Serialize};

use crate::agents::{Offer, Reservation};
use crate::{Page, Quantities};

#[derive(Clone, Serialize)]
pub struct RoleRow {
    pub name: String,
    pub weight: f64,
    /// The dominant share, from 0 to 1.
    pub share: f64,
    pub frameworks: usize,
    pub allocated: Quantities,
    pub offered: Quantities,
    pub reserved: Quantities,
    pub consumed: Quantities,
    pub guarantees: Quantities,
    pub limits: Quantities,
}

#[derive(Serialize)]
pub struct Role {
    #[serde(flatten)]
    pub row: RoleRow,
    pub reservations: Vec<Reservation>,
    pub offers: Option<Vec<Offer>>,
}

#[derive(Serialize, Deserialize)]
pub struct RoleUsagePage {
    #[serde(flatten)]
    pub page: Page<RoleUsage>,
    /// False until all masters are new enough to count.
    pub counted: bool,
    pub as_of_ms: u64,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct RoleUsage {
    pub role: String,
    pub cpu_hours: f64,
    pub mem_gib_hours: f64,
    pub gpu_hours: f64,
    pub since_ms: u64,
}

#[derive(Clone, Serialize)]
pub struct FrameworkRow {
    pub framework_id: String,
    pub name: String,
    pub state: FrameworkState,
    pub roles: Vec<String>,
    pub user: Option<String>,
    pub webui_url: Option<String>,
    pub allocated: Quantities,
    pub tasks: usize,
}

#[derive(Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FrameworkState {
    Connected,
    Disconnected,
    Completed,
    BuiltIn,
}

#[derive(Serialize)]
pub struct Framework {
    #[serde(flatten)]
    pub row: FrameworkRow,
    pub principal: Option<String>,
    pub driver: Option<String>,
    pub registered_ms: u64,
    pub failover_timeout_ms: Option<u64>,
    pub capabilities: Vec<&'static str>,
    pub offers: Option<Vec<Offer>>,
    /// Why it gets no offers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub explanation: Option<Vec<String>>,
}
