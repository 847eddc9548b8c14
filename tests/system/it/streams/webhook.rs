//! The webhook sink of a stream whose driver is terminated by its agent.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::http::HeaderMap;
use axum::routing::post;
use tepui_streaming::Job;
use tepui_tests::harness::{self, eventually};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::TEPUI;
use crate::streams::fixture::SubmittedJob;

#[tokio::test(flavor = "multi_thread")]
async fn stopping_a_busy_stream_repeats_no_request() -> anyhow::Result<()> {
    let keys = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&keys);
    let accept = move |headers: HeaderMap| {
        received.lock().unwrap().push(headers["idempotency-key"].to_str().unwrap().to_owned());
        std::future::ready(())
    };
    let router: Router = Router::new().route("/", post(accept));

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let mut server = JoinSet::new();
    server.spawn(async move { axum::serve(listener, router).await });

    // Batches this small and frequent embed their output in the register.
    let job = Job::from_toml_str(&format!(
        "name = 'hook'\nexecutors.count = 1\nbatch.interval_ms = 10\n\
         source = {{ kind = 'generator', records_per_second = 100 }}\n\
         sink = {{ kind = 'webhook', url = 'http://{address}/' }}\n"
    ))?;
    let test = harness::start(harness::stable_options(TEPUI, 1, 1)).await?;
    let job = SubmittedJob::new(&test, job, &[]).await?;

    let count_requests = || keys.lock().unwrap().len();
    for round in 0..3 {
        let before = count_requests();
        if round > 0 {
            job.submit().await?;
        }
        eventually("ten requests", || async { (count_requests() >= before + 10).then_some(()) }).await?;
        job.stop().await?;
    }

    let keys = keys.lock().unwrap();
    assert_eq!(keys.iter().collect::<BTreeSet<_>>().len(), keys.len(), "{keys:?}");
    Ok(())
}
