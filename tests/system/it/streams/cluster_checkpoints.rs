//! Streams whose checkpoint is in the cluster: the size bound, savepoints, moves and dead letters, with real processes.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};
use tepui_streaming::Job;
use tepui_streaming::checkpoint::DeadLetterFiles;
use tepui_streaming::local::published_files;
use tepui_tests::harness::{self, TestCluster};

use crate::TEPUI;
use crate::drivers::run_tepui;

const JOB: &str = "name = 'sums'
    slots = 2
    batch.interval_ms = 50
    supervision = { max_restarts = 0, on_exhausted = 'stop' }
    sink = { kind = 'files', path = 'out' }
    aggregate.values = [{ function = 'sum', column = 'n', as = 'sum' }]
    [source]
    kind = 'files'
    path = 'in'
    columns = [{ name = 'n', type = 'int' }]
    on_bad_record = 'dead_letter'\n";

struct Fixture {
    test: TestCluster,
    dir: PathBuf,
}

impl Fixture {
    async fn start() -> anyhow::Result<Self> {
        let mut options = harness::options(TEPUI, 1, 1);
        options.master_args.push("--checkpoint-job-size=1MiB".to_owned());
        let test = harness::start(options).await?;

        let dir = test.cluster.dir().join("job");
        fs::create_dir_all(dir.join("in"))?;
        fs::write(dir.join("cluster.toml"), JOB)?;
        fs::write(dir.join("directory.toml"), format!("{JOB}[checkpoint]\npath = 'state'"))?;
        Ok(Self { test, dir })
    }

    /// Runs a command, in which `./` is the job's directory.
    async fn run(&self, line: &str) -> anyhow::Result<String> {
        let base = format!("{}/", self.dir.display());
        let words: Vec<_> = line.split(' ').map(|word| word.replace("./", &base)).collect();
        run_tepui(&self.test.cluster.masters(), &words.iter().map(String::as_str).collect::<Vec<_>>()).await
    }

    /// Adds an input file with a bad record and the number.
    fn add_input(&self, number: u64, bad_record: &str) -> anyhow::Result<()> {
        fs::write(self.dir.join("new"), format!("n\n{bad_record}\n{number}\n"))?;
        Ok(fs::rename(self.dir.join("new"), self.dir.join(format!("in/{number}.csv")))?)
    }

    async fn wait_for_sums(&self, expected: &[&str]) -> anyhow::Result<()> {
        let files = harness::eventually("the next sum", || async {
            published_files(&self.dir.join("out")).ok().filter(|files| files.len() >= expected.len())
        })
        .await?;
        let text = files.iter().map(fs::read_to_string).collect::<Result<String, _>>()?;
        assert_eq!(text.lines().filter(|line| *line != "sum").collect::<Vec<_>>(), expected);
        Ok(())
    }

    async fn save_from_dashboard(&self, name: &str) -> anyhow::Result<()> {
        let path = self.dir.join(name);
        let action =
            json!({"kind": "stream", "action": "savepoint", "id": "sums", "path": path, "key": name});
        let url = format!("http://{}/tepui/v1/actions", self.test.cluster.masters()[0]);
        let request = reqwest::Client::builder().no_proxy().build()?.post(url);

        let response =
            request.header("content-type", "application/json").body(action.to_string()).send().await?;
        let text = response.text().await?;
        assert!(text.contains("saved sums after batch"), "{text}");
        assert!(fs::read_dir(path.join("state"))?.next().is_some());
        Ok(())
    }

    async fn read_status(&self) -> anyhow::Result<Value> {
        Ok(serde_json::from_str::<Value>(&self.run("stream status sums -o json").await?)?[0].take())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_waits_at_the_size_bound_until_its_dead_letters_are_purged() -> anyhow::Result<()> {
    let fixture = Fixture::start().await?;
    fixture.add_input(1, &"x".repeat(600_000))?;
    fixture.run("submit ./cluster.toml").await?;
    fixture.wait_for_sums(&["1"]).await?;

    fixture.add_input(2, &"y".repeat(600_000))?;
    harness::eventually("a status that points to S3", || async {
        fixture.read_status().await.ok()?["waits_for"].as_str()?.contains("S3").then_some(())
    })
    .await?;
    fixture.run("stream savepoint sums ./at-the-bound").await?;
    Box::pin(fixture.save_from_dashboard("from-the-dashboard")).await?;

    let letter: Value = serde_json::from_str(&fixture.run("stream dead-letters sums --purge --yes").await?)?;
    assert_eq!(letter["file"], "1.csv");
    fixture.wait_for_sums(&["1", "3"]).await?;
    let letter: Value = serde_json::from_str(&fixture.run("stream dead-letters sums").await?)?;
    assert_eq!(letter["file"], "2.csv");
    assert_eq!(fixture.read_status().await?["generation"], 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_merged_without_disturbing_a_purge_and_expire() -> anyhow::Result<()> {
    let fixture = Fixture::start().await?;
    let text = JOB.replace("slots = 2", "slots = 8\nbatch.max_records = 8");
    fs::write(fixture.dir.join("cluster.toml"), &text)?;
    fixture.add_input(1, "first")?;
    fixture.run("submit ./cluster.toml").await?;
    fixture.wait_for_sums(&["1"]).await?;

    let client = fixture.test.operator()?;
    let job = Job::from_toml_str(&text)?;
    let before_merge = DeadLetterFiles::list(&client, &job).await?;
    let records: Vec<_> = (0..44).map(|number| format!("x{number}")).collect();
    fixture.add_input(2, &records.join("\n"))?;
    fixture.wait_for_sums(&["1", "3"]).await?;
    harness::eventually("a merge", || async {
        (DeadLetterFiles::list(&client, &job).await.ok()?.names().len() < 16).then_some(())
    })
    .await?;

    before_merge.purge().await?;
    let printed = fixture.run("stream dead-letters sums").await?;
    let letters = printed.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    assert_eq!(Vec::from_iter(letters.iter().map(|letter| letter["record"].clone())), records);
    assert!(letters.iter().all(|letter| letter.get("part").is_none()), "{printed}");

    // Release 0.3.0 prints every file. A driver that dies in a merge leaves one like this.
    let store = tepui_sdk::checkpoints::CheckpointClient::open(client.clone(), "sums", None).await?;
    store.put("dead-letters", "sums-b0000000099-t1-g1.jsonl", printed.clone().into()).await?;
    let mut count = 0;
    for name in store.list("dead-letters").await?.files.keys() {
        count += str::from_utf8(&store.get("dead-letters", name).await?)?.lines().count();
    }
    assert_eq!(count, records.len());

    fs::write(fixture.dir.join("cluster.toml"), format!("{text}[checkpoint]\ndead_letter_retention = '1s'"))?;
    fixture.run("submit --replace ./cluster.toml").await?;
    harness::eventually("the expiry", || async {
        store.list("dead-letters").await.ok()?.files.is_empty().then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_moves_out_of_the_cluster_and_back_with_uploaded_savepoints() -> anyhow::Result<()> {
    let mut fixture = Fixture::start().await?;
    fixture.add_input(1, "one\u{9b}")?;
    fixture.run("submit ./cluster.toml").await?;
    fixture.wait_for_sums(&["1"]).await?;

    let error = fixture.run("submit --replace ./directory.toml").await.unwrap_err().to_string();
    assert!(error.contains("its checkpoint is in the cluster"), "{error}");
    fixture.run("stream purge sums --yes").await.unwrap_err();

    // The driver starts only when the directory is gone, as if it were on another host.
    fixture.run("stream stop sums --savepoint ./saved").await?;
    fixture.test.cluster.kill_agent(0);
    fixture.run("submit ./directory.toml --from ./saved").await?;
    fs::remove_dir_all(fixture.dir.join("saved"))?;
    fixture.test.cluster.start_agent(0)?;
    fixture.add_input(2, "two")?;
    fixture.wait_for_sums(&["1", "3"]).await?;

    let letters = fixture.run("stream dead-letters sums").await?;
    assert_eq!(letters.lines().count(), 2, "{letters}");
    assert!(letters.contains("one\\u009b") && !letters.contains('\u{9b}'), "{letters}");

    let file = fs::read_dir(fixture.dir.join("state/dead-letters"))?.next().unwrap()?.path();
    fs::write(&file, fs::read_to_string(&file)?.replace("two", "twn"))?;
    let error = fixture.run("stream dead-letters sums --purge --yes").await.unwrap_err().to_string();
    assert!(error.contains("does not match its checksum") && file.exists(), "{error}");

    fixture.run("stream stop sums --savepoint ./saved").await?;
    let error = fixture.run("submit ./cluster.toml").await.unwrap_err().to_string();
    assert!(error.contains("previous `checkpoint.path`"), "{error}");
    fs::remove_dir_all(fixture.dir.join("state"))?;
    fixture.run("submit ./cluster.toml --from ./saved").await?;
    fixture.add_input(4, "four")?;
    fixture.wait_for_sums(&["1", "3", "7"]).await?;

    fixture.run("stream stop sums").await?;
    fixture.run("stream purge sums").await.unwrap_err();
    fixture.run("stream purge sums --yes").await?;
    assert_eq!(fixture.run("stream dead-letters sums").await?, "");
    let error = fixture.run("submit ./cluster.toml").await.unwrap_err().to_string();
    assert!(error.contains("was purged"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_purges_into_one_file_keep_each_dead_letter_once() -> anyhow::Result<()> {
    let fixture = Fixture::start().await?;
    let purge = async || {
        let mut shell = tokio::process::Command::new("sh");
        shell.args(["-c", r#""$0" stream dead-letters sums --purge >> late.jsonl"#, TEPUI]);
        shell.current_dir(&fixture.dir).env("TEPUI_MASTERS", fixture.test.cluster.masters().join(","));
        shell.output().await
    };

    fixture.run("submit ./cluster.toml").await?;
    for (number, sums) in [(1, ["1"].as_slice()), (2, ["1", "3"].as_slice())] {
        fixture.add_input(number, "bad")?;
        fixture.wait_for_sums(sums).await?;
        let output = purge().await?;
        assert!(output.status.success(), "{output:?}");
    }

    let mut files = Vec::new();
    for line in fs::read_to_string(fixture.dir.join("late.jsonl"))?.lines() {
        files.push(serde_json::from_str::<Value>(line)?["file"].take());
    }
    assert_eq!(files, ["1.csv", "2.csv"]);
    assert_eq!(fixture.run("stream dead-letters sums").await?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn late_records_do_not_fill_the_store_and_a_reset_repairs_the_watermark() -> anyhow::Result<()> {
    let fixture = Fixture::start().await?;
    let event_time = "event_time = { column = 'n', format = 'unix_s', max_idle = '0s' }";
    fs::write(fixture.dir.join("windows.toml"), format!("window.size = '1s'\n{JOB}{event_time}"))?;
    let wait_for_status = async |text: &str| {
        let read = || async { fixture.run("stream status sums").await.ok().filter(|all| all.contains(text)) };
        harness::eventually(text, read).await
    };

    fixture.add_input(1_700_000_000, "1700000000")?;
    fixture.run("stream submit ./windows.toml").await?;
    wait_for_status("2023-11-14T").await?;

    // Their dead letters would take more than the whole store.
    fixture.add_input(1_600_000_000, ["1600000000"; 9999].join("\n").as_str())?;
    let status = wait_for_status("10000 late records").await?;
    assert!(status.contains("late_records_lost") && status.contains("reset-watermark sums"), "{status}");
    assert!(fixture.run("stream dead-letters sums --purge --yes").await?.contains("late: "));

    let refusal = format!("{:#}", fixture.run("stream reset-watermark sums").await.unwrap_err());
    assert!(refusal.contains("written a second time") && refusal.contains("--yes"), "{refusal}");
    fixture.run("stream reset-watermark sums --yes").await?;
    fixture.run("stream submit ./windows.toml").await?;

    fixture.add_input(1_600_000_001, "1600000000")?;
    let find_file = || async { published_files(&fixture.dir.join("out")).ok()?.pop() };
    let rows = fs::read_to_string(harness::eventually("the first window", find_file).await?)?;
    assert!(rows.ends_with("Z,1600000000\n"), "{rows}");

    harness::eventually("the end of the problems", || async {
        fixture.run("stream status sums").await.ok().filter(|status| !status.contains("late_records"))
    })
    .await?;
    Ok(())
}
