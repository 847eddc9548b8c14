//! Reads at standbys: redirected by default or served locally on request. With `consistent=true` they never miss an
//! acknowledged write, even across a leader change.

use reqwest::redirect::Policy;
use serde_json::Value;
use tepui_tests::harness;

use crate::TEPUI;

const PATH: &str = "/weights?tepui_read=local&consistent=true";

struct Masters {
    http: reqwest::Client,
    addresses: Vec<String>,
}

impl Masters {
    /// Sets a role's weight at the current leader. Returns whether the write was acknowledged.
    async fn set_weight(&self, weight: usize) -> bool {
        let body = format!(r#"[{{"role":"reads","weight":{weight}}}]"#);
        for master in &self.addresses {
            let response = self.http.put(format!("http://{master}/weights")).body(body.clone()).send().await;
            if response.is_ok_and(|response| response.status() == 200) {
                return true;
            }
        }
        false
    }

    /// Reads the weight from one master with `consistent=true`. Returns `None` if the master cannot serve such a read
    /// now.
    async fn read_consistent(&self, master: &str) -> anyhow::Result<Option<f64>> {
        let Ok(response) = self.http.get(format!("http://{master}{PATH}")).send().await else {
            return Ok(None);
        };
        if response.status() == 503 {
            return Ok(None);
        }
        anyhow::ensure!(response.status() == 200, "{master} responded with {}", response.status());
        for header in ["tepui-applied-index", "tepui-applied-age-ms"] {
            anyhow::ensure!(response.headers().contains_key(header), "{master} does not send {header}");
        }
        let weights: Value = response.json().await?;
        let entry = weights.as_array().into_iter().flatten().find(|weight| weight["role"] == "reads");
        Ok(Some(entry.and_then(|weight| weight["weight"].as_f64()).unwrap_or_default()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consistent_read_never_misses_an_acknowledged_write() -> anyhow::Result<()> {
    let mut test = harness::start(harness::stable_options(TEPUI, 3, 0)).await?;
    let http = reqwest::Client::builder().no_proxy().redirect(Policy::none()).build()?;
    let masters = Masters { http, addresses: test.cluster.masters() };
    let leader = test.cluster.wait_for_leader(harness::WAIT_TIMEOUT).await?;

    for weight in 1..40 {
        assert!(masters.set_weight(weight).await, "weight {weight} was not acknowledged");
        for master in &masters.addresses {
            assert_eq!(masters.read_consistent(master).await?, Some(weight as f64), "{master}");
        }
    }
    let standby = &masters.addresses[(leader + 1) % 3];
    let plain = masters.http.get(format!("http://{standby}/state")).send().await?;
    assert_eq!(plain.status(), 307);
    let local = masters.http.get(format!("http://{standby}/state?tepui_read=local")).send().await?;
    assert_eq!(local.status(), 200);
    assert_eq!(local.headers()["tepui-absent"], "offers, connections");
    let tag = local.headers()["etag"].clone();
    let revalidation = masters.http.get(format!("http://{standby}/state?tepui_read=local"));
    let revalidation = revalidation.header("if-none-match", tag).send().await?.status();
    assert!(revalidation == 304 || revalidation == 200, "unexpected status {revalidation}");

    // No master serves a stale consistent read during or after a leader change.
    test.cluster.kill_master(leader);
    let others: Vec<&String> = masters
        .addresses
        .iter()
        .enumerate()
        .filter(|(index, _)| *index != leader)
        .map(|(_, address)| address)
        .collect();
    for master in &others {
        if let Some(weight) = masters.read_consistent(master).await? {
            assert_eq!(weight, 39.0, "{master} lost an acknowledged write");
        }
    }
    harness::eventually("acknowledged write", || async { masters.set_weight(100).await.then_some(()) })
        .await?;
    for master in &others {
        let weight_read = harness::eventually("a consistent read", || async {
            masters.read_consistent(master).await.ok().flatten()
        });
        assert_eq!(weight_read.await?, 100.0, "{master}");
    }
    // Without a majority, consistent reads fail, but the standby still serves its local replica.
    let next = test.cluster.wait_for_leader(harness::WAIT_TIMEOUT).await?;
    let last = (0..3).find(|index| ![leader, next].contains(index)).unwrap_or_default();
    test.cluster.kill_master(next);
    harness::eventually("a rejected read", || async {
        let response = masters.http.get(format!("http://{}{PATH}", masters.addresses[last])).send().await;
        response.ok().filter(|response| response.status() == 503)
    })
    .await?;
    let copy = masters.http.get(format!("http://{}/weights?tepui_read=local", masters.addresses[last]));
    assert_eq!(copy.send().await?.status(), 200);
    Ok(())
}
