//! A sample of the conformance scenarios. `tests/system/it` runs all of them.

use tepui_tests::conformance::{self, ClusterKind};

use crate::TEPUI;

#[tokio::test(flavor = "multi_thread")]
async fn every_eighth_standard_scenario_passes() -> anyhow::Result<()> {
    conformance::check_shard(TEPUI, ClusterKind::Standard, 0, 8).await
}
