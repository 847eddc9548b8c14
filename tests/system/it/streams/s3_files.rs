//! A stream from S3 to S3 on real processes. It names no local path: its credentials are a secret, and the cluster
//! keeps its checkpoint.

use std::fs;

use nix::sys::signal::Signal::SIGKILL;
use tepui::cluster::Options;
use tepui_streaming::Job;
use tepui_streaming::testing::Minio;
use tepui_testkit::{Prerequisite, recount, require};
use tepui_tests::harness;

use crate::TEPUI;
use crate::streams::fixture::{SubmittedJob, ensure_exactly_once, signal};

const RECORDS: u64 = 30;

#[tokio::test(flavor = "multi_thread")]
async fn objects_are_copied_once_with_a_secret_across_a_driver_kill() -> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let Some(server) = tokio::task::block_in_place(|| Minio::start(false)) else { return Ok(()) };
    let rows: Vec<String> = (1..=RECORDS).map(|seq| format!("0,{seq}")).collect();
    server.put("in/a.csv", format!("partition,seq\n{}", rows.join("\n")).as_bytes());

    let test = harness::start(Options { secure: true, ..harness::options(TEPUI, 1, 2) }).await?;
    let file = test.cluster.dir().join("credentials");
    fs::write(&file, format!("aws_access_key_id = tepui\naws_secret_access_key = {}", Minio::SECRET))?;
    let output =
        test.cluster.command().args(["secret", "set", "s3", "--from-file"]).arg(&file).output().await?;
    anyhow::ensure!(output.status.success(), "{output:?}");

    let access =
        format!("kind = 'files'\nendpoint = 'http://127.0.0.1:{}'\ncredentials_secret = 's3'", server.port());
    let job = Job::from_toml_str(&format!(
        "name = 'objects'\nslots = 2\nexecutors.count = 1\nbatch = {{ interval_ms = 50, max_records = 10 }}\n\
         [sink]\n{access}\npath = 's3://streams/out'\n\
         [source]\n{access}\npath = 's3://streams/in'\ncolumns = [{{ name = 'partition' }}, {{ name = 'seq' }}]"
    ))?;
    let stream = SubmittedJob::new(&test, job, &["MidPublish:1:pause"]).await?;
    signal(&[stream.wait_for_pause().await?], SIGKILL);
    harness::eventually("the last batch to be published", || async {
        stream
            .register()
            .await
            .ok()
            .filter(|register| register.published && register.totals.records == RECORDS)
    })
    .await?;

    let out = test.cluster.dir().join("out");
    server.download_output("out", &out);
    ensure_exactly_once(recount("records", &out, 1, RECORDS))
}
