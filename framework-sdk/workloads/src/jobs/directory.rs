//! What an operation looks up before it sends anything. A driver's record lists all its registers, so the resource
//! routes share these lookups among a caller's requests for a moment.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tepui_jobs::driver::{JobClient, JobClientError};
use tepui_sdk::operator::{Client, OperatorError};
use tepui_sdk::v1::master::response::GetAgents;
use tepui_std_ext::sync::lock;
use tepui_views::agents::Support;
use tokio::sync::OnceCell;

use crate::api;
use crate::error::Result;

/// The lookups of one caller for one owner. Each is made once, also by concurrent requests, unless it fails.
#[derive(Default)]
pub struct JobDirectory {
    drivers: OnceCell<Vec<JobClient>>,
    /// The driver for new jobs, by the role that was asked for.
    own_drivers: Mutex<BTreeMap<Option<String>, Arc<OnceCell<JobClient>>>>,
    agents: OnceCell<Arc<GetAgents>>,
    /// What the agents support, by the path and query of the view.
    views: Mutex<BTreeMap<String, Arc<OnceCell<Support>>>>,
}

impl JobDirectory {
    pub(super) async fn list_drivers(
        &self,
        client: Client,
        owner: Option<&str>,
    ) -> Result<Vec<JobClient>, JobClientError> {
        self.drivers.get_or_try_init(|| Box::pin(JobClient::connect_all(client, owner))).await.cloned()
    }

    pub(super) async fn find_own_driver(
        &self,
        client: Client,
        role: Option<&str>,
        owner: Option<&str>,
    ) -> Result<JobClient, JobClientError> {
        let cell = lock(&self.own_drivers).entry(role.map(str::to_owned)).or_default().clone();
        cell.get_or_try_init(|| Box::pin(JobClient::connect(client, role, owner))).await.cloned()
    }

    pub(super) async fn list_agents(&self, client: &Client) -> Result<Arc<GetAgents>, OperatorError> {
        let fetch = || async { Box::pin(client.get_agents()).await.map(Arc::new) };
        self.agents.get_or_try_init(fetch).await.cloned()
    }

    pub(super) async fn read_support(&self, client: &Client, path: &str) -> Result<Support> {
        let cell = lock(&self.views).entry(path.to_owned()).or_default().clone();
        cell.get_or_try_init(|| Box::pin(api::get(client, path))).await.cloned()
    }
}
