//! In-process receiver tests over real connections. Agents die and lose their disks under load, and every record must
//! count exactly once.

mod admission;
mod backlog;
mod broken_disk;
mod damage;
mod gaps;
mod gone;
mod keeper;
mod rejections;
mod silence;
mod tls;
mod waiting;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tepui_testkit::Wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{RECEIVERS_KEY, ReceiverHost, run_receiver, run_registrar};
use crate::language::job::{Input, Job};
use crate::runtime::driver::{Engine, EngineError, EngineSetup, NoProbe};
use crate::runtime::environment::DriverOptions;
use crate::storage::Disk;
use crate::storage::conditions::Conditions;
use crate::storage::job_key::JobKey;
use crate::storage::probe::{Probe, ProbeRef};
use crate::storage::register::{Register, RegisterStore};
use crate::storage::wal::MAX_REQUEST_BYTES;
use crate::storage::wal::client::WalClient;
use crate::storage::wal::endpoint::{EndpointFiles, WalEndpoint};
use crate::tools::local::{LocalSlots, MemoryRegister, published_files};

const TIMEOUT: Duration = Duration::from_secs(120);
const AGENTS: [&str; 3] = ["a1", "a2", "a3"];
/// Kills slow the senders down, so a slow machine would otherwise get ever more of them.
const MAX_KILLS: u32 = 30;

async fn run_local_registrar(job: &Job, store: &impl RegisterStore) -> anyhow::Result<Infallible> {
    Box::pin(run_registrar(job, store, Ipv4Addr::LOCALHOST.into(), Conditions::default())).await
}

/// A job with running receivers, and a driver that the test starts and stops.
struct Fixture {
    dir: TempDir,
    job: Job,
    register: MemoryRegister,
    /// If not, the disks are only in the roster, as with a checkpoint in the cluster.
    has_endpoint_files: bool,
    /// If so, the letter of an agent's name is its zone.
    has_zones: bool,
    http: reqwest::Client,
    /// One runtime per agent, standing in for a process.
    agents: BTreeMap<&'static str, Runtime>,
}

impl Fixture {
    fn new(source: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().display();
        // A unique name keeps out requests that another test sends to a reused port.
        let name = uuid::Uuid::new_v4().simple();
        let text = format!(
            "name = 'r{name}'\nslots = 3\n[source]\nlisten = '127.0.0.1:0'\nwal = '{root}/{{agent}}'\n{source}\n\
             columns = [{{ name = 'sender' }}, {{ name = 'n', type = 'int' }}]\n\
             [sink]\nkind = 'files'\npath = '{root}/out'\n[checkpoint]\npath = '{root}/state'\n\
             [batch]\ninterval_ms = 20\nmax_records = 50\n[backpressure]\nenabled = false\n"
        );
        let job = Job::from_toml_str(&text).unwrap();
        JobKey::load_or_create(&job.checkpoint.location()).unwrap();
        tepui_sdk::transport::install_crypto();
        let http = reqwest::Client::builder()
            .tls_certs_only([])
            .no_proxy()
            .timeout(Duration::from_secs(5))
            .build()
            .unwrap();
        Self {
            dir,
            job,
            register: MemoryRegister::default(),
            has_endpoint_files: true,
            has_zones: false,
            http,
            agents: BTreeMap::new(),
        }
    }

    /// Returns the job as a new process has it, which shares no WAL client with the others.
    fn load_job(&self) -> Job {
        let job = Job::from_toml_str(self.job.as_toml()).unwrap();
        if !self.has_endpoint_files {
            let client = job.wal_client.get_or_init(|| WalClient::new(&job, None));
            assert!(client.files().is_none());
        }
        job
    }

    /// Starts a receiver. Agents whose names end in the same digit have the same address.
    fn start(&mut self, agent: &'static str) {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let job = self.load_job();
        let store = self.register.writer(0);
        let zone = self.has_zones.then(|| agent[..1].to_owned());
        runtime.spawn(async move {
            let Input::Received(receiver) = &job.source.input else {
                unreachable!("the job has a receiver source")
            };
            let host = ReceiverHost {
                agent: agent.to_owned(),
                agent_address: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, agent[1..].parse().unwrap()))),
                task: format!("task-{agent}"),
                own_ip: Ipv4Addr::LOCALHOST.into(),
                // As during a migration, receivers with and without TLS replicate to each other.
                uses_tls: agent == "a3",
                zone,
                provided_dir: None,
                disk: Disk::VOLATILE,
            };
            panic!(
                "{agent}: {}",
                run_receiver(
                    &job,
                    receiver,
                    host,
                    || store.read_note(RECEIVERS_KEY),
                    || sleep(Duration::from_secs(1))
                )
                .await
            );
        });
        self.agents.insert(agent, runtime);
    }

    fn kill(&mut self, agent: &str) {
        self.agents.remove(agent).unwrap().shutdown_background();
    }

    fn wal_dir(&self, agent: &str) -> PathBuf {
        self.dir.path().join(agent).join(&self.job.name)
    }

    /// Runs one driver generation until `work` completes.
    async fn with_driver<T>(&self, work: impl Future<Output = T>) -> Result<T, EngineError> {
        self.with_probed_driver(NoProbe, work).await
    }

    async fn with_probed_driver<T>(
        &self,
        probe: impl Probe,
        work: impl Future<Output = T>,
    ) -> Result<T, EngineError> {
        let job = self.load_job();
        let generation = self.register.next_generation();
        let mut engine = Box::new(Engine::new(EngineSetup {
            job: job.clone(),
            store: self.register.writer(generation),
            slots: LocalSlots::new(&job, Disk::VOLATILE, NoProbe),
            probe: ProbeRef(&probe),
            disk: Disk::VOLATILE,
            generation,
            address: None,
            options: DriverOptions::default(),
        }));
        Box::pin(engine.claim()).await?;

        let store = self.register.writer(generation);
        tokio::select! {
            result = Box::pin(engine.run()) => Err(result.unwrap_err()),
            result = run_local_registrar(&job, &store) => panic!("{result:?}"),
            output = Box::pin(work) => Ok(output),
        }
    }

    /// Starts a driver that runs no batch, as if its sink were down. It stops when the returned tasks are dropped.
    async fn start_stalled_driver(&self) -> (WalClient, JoinSet<()>) {
        let job = self.load_job();
        let generation = self.register.next_generation();
        let store = self.register.writer(generation);
        super::load_disks(&job, &store, generation, &[], Disk::VOLATILE).await.unwrap();

        let client = WalClient::of(&job);
        let registrar = async move {
            panic!("{:?}", run_local_registrar(&job, &store).await);
        };
        (client, JoinSet::from_iter([registrar]))
    }

    /// Returns the content of an agent's WALs by file name.
    fn read_wals(&self, agent: &str) -> BTreeMap<String, Vec<u8>> {
        let files = std::fs::read_dir(self.wal_dir(agent)).into_iter().flatten().flatten();
        let files = files.filter_map(|file| {
            Some((file.file_name().into_string().ok()?, std::fs::read(file.path()).ok()?))
        });
        files.filter(|(name, _)| name.ends_with(".log")).collect()
    }

    /// Runs one driver generation until it has processed `records` records or `limit` has elapsed.
    async fn run_driver(&self, records: u64, limit: Duration) -> u64 {
        let processed = async {
            // A committed batch may not be published yet.
            let is_done = |register: Register| register.totals.records >= records && register.published;
            while !is_done(self.committed().await) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        let _ = self.with_driver(timeout(limit, processed)).await.unwrap();
        self.committed().await.totals.records
    }

    async fn endpoints(&self) -> Vec<WalEndpoint> {
        if let Some(files) = EndpointFiles::of(&self.job).filter(|_| self.has_endpoint_files) {
            return files.read().unwrap().unwrap_or_default();
        }
        let value = self.register.writer(0).read_note(RECEIVERS_KEY).await.unwrap();
        crate::storage::wal::roster::Roster::decode(&value).unwrap().unwrap_or_default().disks
    }

    fn edit(&mut self, key: &str, value: impl Into<toml::Value>) {
        let text = crate::language::job::edit(self.job.as_toml(), &[(key, value.into())]).unwrap();
        self.job = Job::from_toml_str(&text).unwrap();
    }

    async fn committed(&self) -> Register {
        // The driver may sweep a spilled part between the two reads.
        let wait = Wait::up_to(TIMEOUT);
        loop {
            let found = self.register.writer(0).get().await.unwrap().unwrap();
            match crate::storage::register::decode(&found.value, &self.job.checkpoint.state_dir()) {
                Ok(state) => return state.view(),
                Err(error) => wait.retry(|| error.to_string()).await.unwrap(),
            }
        }
    }

    /// Sends one record to this agent's receiver, retrying until it is acknowledged.
    async fn send_record(&self, agent: &str, n: u64) {
        self.send_numbered(agent, &format!("{agent}-{n}"), 1, n).await;
    }

    async fn send_numbered(&self, agent: &str, sender: &str, number: u64, n: u64) {
        let wait = Wait::up_to(TIMEOUT);
        loop {
            let endpoints = self.endpoints().await;
            if let Some(address) = endpoints
                .into_iter()
                .find(|endpoint| endpoint.agent == agent)
                .and_then(|endpoint| endpoint.listens)
            {
                let request =
                    self.http.post(format!("http://{address}/records")).header("tepui-job", &self.job.name);
                let request = request.header("tepui-sender", sender).header("tepui-number", number);
                let response = request.body(format!("{{\"sender\":\"{agent}\",\"n\":{n}}}\n")).send().await;
                if response.is_ok_and(|response| response.status().is_success()) {
                    return;
                }
            }
            wait.retry(|| format!("{agent} did not accept the record")).await.unwrap();
        }
    }

    /// Returns how often each record occurs in the output.
    fn output(&self) -> BTreeMap<String, u32> {
        let mut seen = BTreeMap::new();
        for file in published_files(&self.job.sink.path).unwrap() {
            for record in csv::Reader::from_path(file).unwrap().records() {
                *seen.entry(record.unwrap().iter().collect::<Vec<_>>().join("-")).or_default() += 1;
            }
        }
        seen
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        for runtime in std::mem::take(&mut self.agents).into_values() {
            runtime.shutdown_background();
        }
    }
}

async fn wait_until(what: &str, condition: impl AsyncFn() -> bool) {
    let wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(10));
    while !condition().await {
        wait.retry(|| format!("waiting for {what}")).await.unwrap();
    }
}

/// Returns the current ingestion addresses.
fn listen_addresses(job: &Job) -> Vec<String> {
    let endpoints = EndpointFiles::of(job).unwrap().read().unwrap().unwrap_or_default();
    endpoints.into_iter().filter_map(|endpoint| endpoint.listens).collect()
}

async fn wait_for_address(job: &Job) -> String {
    let wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(10));
    loop {
        if let Some(address) = listen_addresses(job).pop() {
            return address;
        }
        wait.retry(|| "no receiver is listening".to_owned()).await.unwrap();
    }
}

/// Sends requests in sequence, retrying each until it is acknowledged: at least 100, and more until `stop` is
/// canceled. Returns the number of records sent.
async fn run_sender(
    job: Job,
    http: reqwest::Client,
    name: String,
    stop: CancellationToken,
    seed: u64,
) -> u64 {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut sent = 0;
    for number in (1u64..).take_while(|number| *number <= 100 || !stop.is_cancelled()) {
        let count = rng.random_range(0..6);
        let body: String =
            (0..count).map(|i| format!("{{\"sender\":\"{name}\",\"n\":{}}}\n", sent + i)).collect();
        let retries = Wait::up_to(TIMEOUT).every(Duration::from_millis(5));
        let mut max_wait_ms: u64 = 300;
        loop {
            let addresses = listen_addresses(&job);
            if let Some(address) = addresses.get(rng.random_range(0..addresses.len().max(1))) {
                let request = http
                    .post(format!("http://{address}/records"))
                    .header("tepui-job", &job.name)
                    .body(body.clone());
                let request = request.header("tepui-sender", &name).header("tepui-number", number);
                // A sender that times out does not know whether its request was stored.
                let wait = Duration::from_millis(rng.random_range(1..max_wait_ms));
                match timeout(wait, request.timeout(TIMEOUT).send()).await {
                    Ok(Ok(response)) if response.status().is_success() => break,
                    Ok(_) => {}
                    // The machine may be too slow for any shorter wait.
                    Err(_) => max_wait_ms *= 2,
                }
            }
            retries.retry(|| format!("request {number} of {name} was not acknowledged")).await.unwrap();
        }
        sent += count;
    }
    sent
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_record_counts_once_when_agents_die() {
    let mut fixture = Fixture::new("kind = 'http'\nnumbered = true");
    for agent in AGENTS {
        fixture.start(agent);
    }
    let (mut senders, stop) = (JoinSet::new(), CancellationToken::new());
    for seed in 0..4 {
        senders.spawn(run_sender(
            fixture.job.clone(),
            fixture.http.clone(),
            format!("s{seed}"),
            stop.clone(),
            seed,
        ));
    }
    let mut rng = StdRng::seed_from_u64(7);
    let mut kills = 0;
    let mut sent = 0;
    while !senders.is_empty() && kills < MAX_KILLS {
        while let Some(done) = senders.try_join_next() {
            sent += done.unwrap();
        }
        fixture.run_driver(u64::MAX, Duration::from_millis(rng.random_range(50..400))).await;
        let agent = AGENTS[rng.random_range(0..3)];
        fixture.kill(agent);
        kills += 1;
        // At least five kills happen while senders are active, however fast the machine is.
        if kills == 5 {
            stop.cancel();
        }
        sleep(Duration::from_millis(rng.random_range(0..100))).await;
        if agent == "a3" {
            // Its data has a replica elsewhere. No other agent may lose its disk before that data is processed.
            let disk = fixture.wal_dir(agent);
            let wait = Wait::up_to(TIMEOUT);
            while disk.exists() && std::fs::remove_dir_all(&disk).is_err() {
                wait.retry(|| format!("{} cannot be removed", disk.display())).await.unwrap();
            }
        }
        fixture.start(agent);
    }

    // Only a driver lets a receiver accept records again that an earlier one has avoided.
    let remaining = fixture.with_driver(senders.join_all()).await.unwrap();
    sent += remaining.into_iter().sum::<u64>();
    assert_eq!(fixture.run_driver(sent, TIMEOUT).await, sent, "after {kills} kills");
    let output = fixture.output();
    assert!(output.values().all(|count| *count == 1), "twice: {output:?}");
    assert_eq!(output.len() as u64, sent);
    assert!(kills > 3, "{kills} kills");
    assert_eq!(
        crate::connectors::source::received::sequence_numbers(&fixture.committed().await.committed.position)
            .len(),
        4
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_on_unreachable_agents_do_not_become_late() {
    for unreachable in [&["a1"][..], &["a1", "a2"]] {
        let mut fixture = Fixture::new(
            "kind = 'http'\nnumbered = true\nevent_time = { column = 'n', format = 'unix_ms', max_idle = '0s' }",
        );
        let counted = "[window]\nsize = '10ms'\n[aggregate]\nkeys = ['sender']\nvalues = [{ function = 'count', as = 'all' }]";
        fixture.job = Job::from_toml_str(&format!("{}\n{counted}", fixture.job.as_toml())).unwrap();
        ["a1", "a2"].into_iter().for_each(|agent| fixture.start(agent));
        fixture.send_record("a1", 5).await;
        unreachable.iter().for_each(|agent| fixture.kill(agent));
        ["a3", "a4"].into_iter().for_each(|agent| fixture.start(agent));
        fixture.send_record("a3", 1_000).await;
        fixture.run_driver(1, TIMEOUT).await;
        unreachable.iter().for_each(|agent| fixture.start(agent));
        assert_eq!(fixture.run_driver(2, TIMEOUT).await, 2);
        assert_eq!(fixture.committed().await.totals.dropped_late, 0, "without {unreachable:?}");
        let what = format!("a window to close after the return of {unreachable:?}");
        let has_output = async || !fixture.output().is_empty() && fixture.committed().await.published;
        fixture.with_driver(wait_until(&what, has_output)).await.unwrap();
        let rows: Vec<String> = fixture.output().into_keys().collect();
        assert!(matches!(&rows[..], [row] if row.ends_with("-a1-1")), "{rows:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreplicated_invalid_and_unauthenticated_requests_are_rejected() {
    let mut fixture = Fixture::new("kind = 'http'");
    fixture.start("a1");
    let address = wait_for_address(&fixture.job).await;
    let http = fixture.http.clone();
    let post = |path: &str, headers: &[(&'static str, &str)], body: &str| {
        let mut request = http.post(format!("http://{address}{path}")).body(body.to_owned());
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        async move {
            let response = request.send().await.unwrap();
            (response.status().as_u16(), response.text().await.unwrap())
        }
    };
    let record = "{\"sender\":\"x\",\"n\":1}\n";
    let (status, text) = post("/records", &[], record).await;
    assert!(status == 503 && text.contains("no other agent accepts a replica"), "{status} {text}");
    for (headers, body, expected) in [
        (&[("tepui-sender", "x")][..], record, "must be set together"),
        (&[("tepui-sender", "x/y"), ("tepui-number", "1")], record, "Tepui-Sender"),
        (&[("tepui-sender", "x"), ("tepui-number", "0")], record, "Tepui-Number"),
        (&[], "\x01", "byte 0x01"),
    ] {
        let (status, text) = post("/records", headers, body).await;
        assert!(status == 400 && text.contains(expected), "{status} {text}");
    }
    assert_eq!(post("/records", &[], &"x".repeat(MAX_REQUEST_BYTES + 1)).await.0, 413);

    fixture.start("a2");
    let wait = Wait::up_to(TIMEOUT);
    while post("/records", &[], record).await.0 != 200 {
        wait.retry(|| "no agent accepts replicas".to_owned()).await.unwrap();
    }
    for agent in ["a1", "a2"] {
        let logs = std::fs::read_dir(fixture.wal_dir(agent)).unwrap().filter_map(Result::ok);
        let with = logs.filter(|file| std::fs::read(file.path()).unwrap().ends_with(record.as_bytes()));
        assert_eq!(with.count(), 1, "{agent}");
    }
    let endpoints = fixture.endpoints().await;
    for path in [format!("/{}/logs", endpoints[0].id), "/other/logs".to_owned()] {
        let response =
            fixture.http.get(format!("http://{}{path}", endpoints[0].address)).send().await.unwrap();
        assert_eq!(response.status().as_u16(), 401);
    }
    assert_eq!(fixture.run_driver(1, TIMEOUT).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_lines_are_acknowledged_with_a_running_count() {
    let mut fixture = Fixture::new("kind = 'tcp'\ncopies = 1\nformat = 'csv'");
    fixture.start("a1");
    let mut stream = TcpStream::connect(wait_for_address(&fixture.job).await).await.unwrap();
    stream.write_all(b"x,1\nx,2\nx,").await.unwrap();
    let mut counted = Vec::new();
    while !counted.ends_with(b"2\n") {
        assert!(timeout(TIMEOUT, stream.read_buf(&mut counted)).await.unwrap().unwrap() > 0);
    }
    stream.write_all(b"3\n").await.unwrap();
    while !counted.ends_with(b"3\n") {
        assert!(timeout(TIMEOUT, stream.read_buf(&mut counted)).await.unwrap().unwrap() > 0);
    }
    assert_eq!(fixture.run_driver(3, TIMEOUT).await, 3);
    assert_eq!(fixture.output().into_keys().collect::<Vec<_>>(), ["x-1", "x-2", "x-3"]);

    // After its writer has exited, a fully read WAL is deleted.
    let old_wals = fixture.read_wals("a1");
    fixture.kill("a1");
    fixture.start("a1");
    let is_deleted = async || old_wals.keys().all(|name| !fixture.wal_dir("a1").join(name).exists());
    fixture.with_driver(wait_until("the deletion of the old WAL", is_deleted)).await.unwrap();

    // The new receiver has deleted it, so the listed address is no longer that of the old one.
    for n in 4..=5 {
        let mut stream = TcpStream::connect(wait_for_address(&fixture.job).await).await.unwrap();
        stream.write_all(format!("x,{n}\n").as_bytes()).await.unwrap();
        assert_eq!(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap(), b'1');
    }
    assert_eq!(fixture.run_driver(5, TIMEOUT).await, 5);
    assert_eq!(fixture.read_wals("a1").len(), 1);
}
