//! Registry memory benchmark (part of P12): 50,000 agents and 500,000 running tasks of 300 frameworks.
//!
//! It measures how much its own process grows, so it must not follow a benchmark that has freed memory.

use tepui_testkit::rss;

use super::synthetic_registry::{ClusterSize, SyntheticCluster};
use crate::{Figure, Settings};

pub(crate) fn measure_memory(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let size = if settings.short { ClusterSize::short() } else { ClusterSize::full() };
    let pid = std::process::id().cast_signed();

    let before_mib = rss(pid)?;
    let mut cluster = SyntheticCluster::new(size);
    cluster.build();
    let added_mib = rss(pid)? - before_mib;

    let what = format!("memory of the Registry, {}", size.name());
    Ok(vec![Figure::single("registry", &what, "MiB", "<= 1024", added_mib)])
}
