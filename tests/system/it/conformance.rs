//! All conformance scenarios. Each test runs a shard of them on one shared cluster.

use tepui_tests::conformance::{self, ClusterKind};

use crate::TEPUI;

/// Defines the tests of each kind of cluster, which divide its scenarios among them.
macro_rules! shards {
    ($($kind:ident: $($name:ident),+;)*) => {
        /// Does not compile if a kind of cluster has no test.
        fn list_shards(kind: ClusterKind) -> &'static [&'static str] {
            match kind {
                $(ClusterKind::$kind => &[$(stringify!($name)),+],)*
            }
        }

        $($(
            #[tokio::test(flavor = "multi_thread")]
            async fn $name() -> anyhow::Result<()> {
                check(ClusterKind::$kind, stringify!($name)).await
            }
        )+)*
    };
}

shards! {
    Standard: standard_1, standard_2, standard_3;
    OfferTimeout: offer_timeout;
    FastAgentTimers: fast_agent_timers;
    FastTimeouts: fast_timeouts;
    RateLimited: rate_limited;
    Replicated: replicated_1, replicated_2;
    TimedFailover: timed_failover;
    Mixed: mixed;
}

async fn check(kind: ClusterKind, name: &str) -> anyhow::Result<()> {
    let shards = list_shards(kind);
    let shard = shards.iter().position(|shard| *shard == name).expect("the macro lists every test");
    conformance::check_shard(TEPUI, kind, shard, shards.len()).await
}
