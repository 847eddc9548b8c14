//! The checks of an application against the cluster.

use std::time::Duration;

use tepui_proto::failure::ENGINE_LABEL;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{Call, DriverSpec, call};
use tepui_sdk::v1;
use tepui_streaming::submit::apply_defaults;

use crate::drivers::{self, IfActive};
use crate::error::{Context, Result, require};

/// The level that adds exclusive leases and the deletion of registers. Older masters would ignore the former.
const MIN_FEATURE_LEVEL: u32 = 6;
/// The level that adds the container of a driver. Older masters would run the driver on the host.
const IMAGE_FEATURE_LEVEL: u32 = 10;
const FEATURE_LEVEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the name of the engine whose command submitted a driver.
pub fn engine_of(spec: &DriverSpec) -> Option<&str> {
    spec.labels.iter().find(|label| label.key() == ENGINE_LABEL).map(v1::Label::value)
}

/// Checks that the cluster can run the driver of an application, and gives it the defaults of its user.
pub async fn admit(client: &Client, spec: &mut DriverSpec, if_active: IfActive) -> Result<()> {
    let needed = if spec.container.is_some() { IMAGE_FEATURE_LEVEL } else { MIN_FEATURE_LEVEL };
    wait_for_feature_level(client, needed).await?;
    apply_defaults(client, spec).await?;

    // A replacement inherits tasks and registers, which another kind of driver cannot interpret.
    let name = spec.name();
    if if_active != IfActive::Refuse
        && let Some(active) = drivers::find_active(client, name).await?
    {
        require!(
            engine_of(&active) == engine_of(spec),
            Conflict,
            "driver {name} does not run this engine; use another --name, or end it with `tepui kill-driver`"
        );
    }
    Ok(())
}

pub async fn fetch_feature_level(client: &Client) -> Result<u32> {
    let call = Call { r#type: Some(call::Type::GetRaft as i32), ..Call::default() };
    let response = client.tepui(&call).await.context("get the cluster's feature level")?;
    Ok(response.get_raft.unwrap_or_default().cluster_feature_level())
}

/// Waits because a new cluster raises its feature level only after the leader has heard from all masters.
async fn wait_for_feature_level(client: &Client, needed: u32) -> Result<()> {
    let deadline = client.deadline();
    loop {
        let level = fetch_feature_level(client).await?;
        if level >= needed {
            return Ok(());
        }
        require!(
            tokio::time::Instant::now() < deadline,
            Conflict,
            "the cluster has feature level {level}, but this driver needs {needed}; upgrade and start all \
             masters, and check them with `tepui raft status`"
        );
        tokio::time::sleep(FEATURE_LEVEL_POLL_INTERVAL).await;
    }
}
