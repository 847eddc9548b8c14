//! One test for each conformance scenario, each on its own cluster.

use tepui_tests::conformance::{self, Settings};

use crate::TEPUI;

macro_rules! test {
    ($name:ident built) => {
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() -> anyhow::Result<()> {
            check(stringify!($name)).await
        }
    };
    ($name:ident later) => {};
}

macro_rules! tests {
    ($($name:ident: $kind:ident $details:tt;)*) => {
        $(test!($name $kind);)*
    };
}

tepui_tests::conformance_scenarios!(tests);

/// Runs a scenario in each of its encodings.
async fn check(name: &str) -> anyhow::Result<()> {
    let settings =
        Settings { executable: TEPUI.into(), selectors: vec![name.to_owned()], default_timers: false };
    let summary = Box::pin(conformance::run(&settings, |_| {})).await?;
    assert!(!summary.reports.is_empty(), "{name} did not run");
    let failures: Vec<String> =
        summary.failures().iter().map(|(name, reason)| format!("{name}: {reason}")).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
