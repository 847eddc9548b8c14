//! The masters' artifact store: quorum, repair, garbage collection, authentication and transfer limits.

use std::fs;

use anyhow::Context;
use tepui_proto::artifact::TOKEN_HEADER;
use tepui_sdk::artifacts::ArtifactId;
use tepui_tests::harness::{self, WAIT_TIMEOUT, eventually};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::{Fixture, assert_fails, http};
use crate::TEPUI;

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_needs_a_majority_and_copies_are_repaired() -> anyhow::Result<()> {
    let mut fixture = Fixture::start(3, 0, "").await?;
    let leader = fixture.test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let (full, absent) = ((leader + 1) % 3, (leader + 2) % 3);
    let restart = async |fixture: &mut Fixture, master| {
        fixture.test.cluster.kill_master(master);
        fixture.test.cluster.start_master(master)?;
        harness::wait_for_followers(&fixture.test.cluster).await
    };
    fixture.test.cluster.master_arguments(full).push("--artifact-store-size=1MB".to_owned());
    restart(&mut fixture, full).await?;
    fixture.test.cluster.kill_master(absent);
    fixture.write("large", vec![1; 2 << 20])?;
    assert_fails(fixture.upload("large").await, "on 1 of the 2 masters");

    // Without agents the driver stays queued, which is enough to refer to its file.
    let id = fixture.write("data", vec![2; 600_000])?;
    fixture.tepui("submit --file data -- true").await?;
    assert!(fixture.locate(leader, id).exists() && fixture.locate(full, id).exists());
    fixture.test.cluster.start_master(absent)?;
    fixture.wait_for_copy(absent, id).await.context("a returning master")?;

    fs::write(fixture.locate(leader, id), vec![3; 600_000])?;
    let download =
        async { http()?.get(fixture.url(leader, id)).send().await?.error_for_status()?.bytes().await };
    assert!(download.await.is_err(), "a corrupt copy was served");
    fixture.wait_for_copy(leader, id).await.context("corruption that a download found")?;

    fs::remove_file(fixture.locate(absent, id))?;
    fixture.wait_for_copy(absent, id).await.context("a deleted file")?;
    fixture.test.cluster.kill_master(full);
    fs::write(fixture.locate(full, id), vec![3; 600_000])?;
    restart(&mut fixture, full).await?;
    fixture.wait_for_copy(full, id).await.context("corruption that scrubbing found")?;

    fixture.test.cluster.kill_master(absent);
    fixture.tepui(&format!("raft remove {}", absent + 1)).await?;
    fixture.test.cluster.replace_master(absent)?;
    fixture.test.cluster.start_master(absent)?;
    fixture.wait_for_copy(absent, id).await.context("a replaced master")
}

#[tokio::test(flavor = "multi_thread")]
async fn files_are_collected_once_no_active_driver_refers_to_them() -> anyhow::Result<()> {
    let fixture = Fixture::start(1, 0, "--artifact-grace 8secs").await?;
    let (used, unused) = (fixture.write("used", "1")?, fixture.write("unused", "2")?);
    fixture.tepui("submit --file used -- true").await?;
    fixture.upload("unused").await?;
    fixture.wait_for_deletion(0, unused).await?;
    assert!(fixture.locate(0, used).exists());
    fixture.tepui("kill-driver true").await?;
    fixture.wait_for_deletion(0, used).await
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_need_credentials_while_agents_and_masters_still_fetch() -> anyhow::Result<()> {
    let (home, mut options) = (tempfile::tempdir()?, harness::stable_options(TEPUI, 3, 1));
    let credentials = home.path().join("credentials");
    fs::write(&credentials, "ops password")?;
    options.master_args.push("--authenticate-http-frameworks".to_owned());
    options.master_args.push(format!("--credentials={}", credentials.display()));
    let fixture = Fixture { test: harness::start(options).await?, home };
    let id = fixture.write("data", "hello\n")?;
    assert_fails(fixture.upload("data").await, "401");
    assert_eq!(fixture.tepui("run -q --file data -- cat data").await?, "hello\n");

    fixture.wait_for_copy(0, id).await?;
    let (http, url) = (http()?, fixture.url(0, id));
    let secret = fs::read_to_string(fixture.test.cluster.secret_file())?;
    let [token, other] = [id, ArtifactId::from_content(b"other")].map(|id| id.sign(secret.trim()));
    let requests = [
        (http.get(&url), 401),
        (http.get(&url).header(TOKEN_HEADER, other), 401),
        (http.post(format!("{url}?node=1")), 401),
        (http.put(format!("{url}?node=1")).header(TOKEN_HEADER, &token), 401),
        (http.post(format!("{url}?node=2")).header(TOKEN_HEADER, &token), 409),
        (http.put(&url).basic_auth("ops", Some("password")).body("jello\n"), 400),
        (http.get(&url).basic_auth("ops", Some("password")), 200),
    ];
    for (index, (request, status)) in requests.into_iter().enumerate() {
        assert_eq!(request.send().await?.status(), status, "request {index}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_are_limited_and_abandoned_ones_release_their_room() -> anyhow::Result<()> {
    let fixture = Fixture::start(1, 0, "--artifact-store-size 20").await?;
    let id = fixture.write("data", "hello")?;
    let mut connections = Vec::new();
    for _ in 0..4 {
        let mut connection = TcpStream::connect(&fixture.test.cluster.masters()[0]).await?;
        let request = format!("PUT {} HTTP/1.1\r\nhost: m\r\ncontent-length: 5\r\n\r\nhe", id.to_path());
        connection.write_all(request.as_bytes()).await?;
        connections.push(connection);
    }
    let dir = &fixture.test.cluster.master_dir(0).join("artifacts");
    let wait_for_files = |count| {
        eventually("partial files", move || async move {
            (fs::read_dir(dir).ok()?.count() == count).then_some(())
        })
    };
    wait_for_files(4).await?;
    assert_eq!(http()?.post(fixture.url(0, id) + "?bytes=5").send().await?.status(), 429);
    drop(connections);
    wait_for_files(0).await?;
    fixture.upload("data").await?;
    assert_eq!(http()?.get(fixture.url(0, id)).send().await?.text().await?, "hello");
    Ok(())
}
