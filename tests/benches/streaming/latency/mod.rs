//! Benchmarks of streams with little input, and `latency`: the time from a record to its output.
//!
//! Every case has a new cluster of three masters and two agents. CPU time and memory are those of the whole cluster,
//! without the sender and the sink's server.

mod light_streams;
mod many_streams;
mod nats;
mod outputs;
mod postgres;
mod quiet_streams;
mod senders;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use tepui_tests::harness::{MachineLock, WAIT_TIMEOUT};

pub(crate) use self::light_streams::measure_light_streams;
pub(crate) use self::many_streams::measure_many_streams;
use self::outputs::{FileOutput, KafkaOutput, Output, Webhook};
use self::postgres::PostgresOutput;
pub(crate) use self::quiet_streams::measure_quiet_streams;
use self::senders::{Input, Sender, create_http_client};
use crate::cluster::BenchCluster;
use crate::meter::{Memory, Meter};
use crate::{CheckpointLocation, Figure, Settings};

const AGENT_RESOURCES: &str = "cpus:10;mem:8192";
const SMALLEST_INTERVAL: &str = "batch.interval_ms = 10";
const RECORDS_PER_SECOND: usize = 50;
const CHAIN_STAGES: [&str; 2] = ["second", "third"];
const MEMORY_PERIOD: Duration = Duration::from_secs(5);
/// The time after which idle streams have finished the work on their first record.
const SETTLING_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
enum Route {
    HttpToFiles,
    HttpToWebhook,
    /// The same with [`CHAIN_STAGES`] further streams.
    HttpThroughChain,
    HttpToPostgres,
    HttpToKafka,
    KafkaToKafka,
}

struct LatencyCase {
    name: &'static str,
    route: Route,
    interval: &'static str,
    /// For p50 and p99.
    targets: [&'static str; 2],
}

const LATENCY_CASES: [LatencyCase; 7] = [
    LatencyCase { name: "files", route: Route::HttpToFiles, interval: "", targets: ["<= 600", ""] },
    LatencyCase {
        name: "files-10ms",
        route: Route::HttpToFiles,
        interval: SMALLEST_INTERVAL,
        targets: ["<= 15", "<= 30"],
    },
    LatencyCase { name: "webhook", route: Route::HttpToWebhook, interval: "", targets: ["<= 50", ""] },
    // Each further stage may add 20 ms to the previous case.
    LatencyCase { name: "chain", route: Route::HttpThroughChain, interval: "", targets: ["<= 90", ""] },
    LatencyCase { name: "postgres", route: Route::HttpToPostgres, interval: "", targets: ["<= 50", ""] },
    LatencyCase { name: "kafka", route: Route::HttpToKafka, interval: "", targets: ["<= 50", ""] },
    LatencyCase { name: "kafka-to-kafka", route: Route::KafkaToKafka, interval: "", targets: ["<= 50", ""] },
];

pub(crate) async fn measure_latency(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let cases = settings.select(&LATENCY_CASES, |case| case.name)?;
    let _lock = MachineLock::exclusive()?;

    let mut rounds = Vec::new();
    for _ in 0..settings.count_rounds_or_one() {
        let mut figures = Vec::new();
        for case in &cases {
            figures.extend(Box::pin(case.run(settings)).await.with_context(|| format!("run {}", case.name))?);
        }
        rounds.push(figures);
    }
    Ok(Figure::combine_rounds(rounds))
}

impl LatencyCase {
    /// Returns no figures if the sink's server is not installed.
    async fn run(&self, settings: &Settings) -> anyhow::Result<Vec<Figure>> {
        match self.route {
            Route::HttpToFiles => Box::pin(self.measure(settings, None, &mut FileOutput::create()?)).await,
            Route::HttpToWebhook | Route::HttpThroughChain => {
                Box::pin(self.measure(settings, None, &mut Webhook::start().await?)).await
            }
            Route::HttpToPostgres => {
                let Some(mut output) = Box::pin(PostgresOutput::start()).await? else {
                    return Ok(Vec::new());
                };
                Box::pin(self.measure(settings, None, &mut output)).await
            }
            Route::HttpToKafka => {
                let Some(mut output) = Box::pin(KafkaOutput::start()).await? else { return Ok(Vec::new()) };
                Box::pin(self.measure(settings, None, &mut output)).await
            }
            Route::KafkaToKafka => {
                let Some(mut output) = Box::pin(KafkaOutput::start()).await? else { return Ok(Vec::new()) };
                let input = Box::pin(Input::kafka(output.server.address())).await?;
                Box::pin(self.measure(settings, Some(input), &mut output)).await
            }
        }
    }

    /// Without an `input`, the source is HTTP.
    async fn measure(
        &self,
        settings: &Settings,
        input: Option<Input>,
        output: &mut impl Output,
    ) -> anyhow::Result<Vec<Figure>> {
        let cluster = BenchCluster::start(settings, 2, AGENT_RESOURCES).await?;
        let client = create_http_client()?;
        let mut senders = [Sender::new(0, input.unwrap_or_else(|| Input::http(&cluster, &client)))];
        if matches!(self.route, Route::HttpThroughChain) {
            submit_chain(settings, &cluster, &senders[0], &*output).await?;
        } else {
            submit(settings, &cluster, &senders[0], &*output, self.interval).await?;
        }

        // The first record waits for the stream's start. Those of the next second warm up the sink's server.
        pass_one_record(&mut senders, output).await?;
        pass_records(&mut senders, output, RECORDS_PER_SECOND, 1).await?;

        let entries_before = cluster.read_raft().await?.last_log_index();
        let files_before = output.count_files();
        let meter = Meter::start(cluster.servers.dir(), Memory::Proportional, MEMORY_PERIOD);
        let seconds = if settings.short { 1 } else { 10 };
        let latencies_ms = pass_records(&mut senders, output, RECORDS_PER_SECOND, seconds).await?;
        let cost = meter.stop();
        let entries = cluster.read_raft().await?.last_log_index() - entries_before;

        let name = self.name;
        let rate = |what: &str, count: f64| {
            Figure::single("latency", &format!("{name}: {what}"), "/s", "", count / cost.wall_seconds)
        };
        let what = format!("{name}: record to visible output");
        let mut figures = Vec::from(Figure::percentiles("latency", &what, self.targets, latencies_ms));
        figures.push(rate("Raft entries", entries as f64));
        if let Some((before, after)) = files_before.zip(output.count_files()) {
            figures.push(rate("output files", (after - before) as f64));
        }
        figures.extend(cost.describe_load("latency", name));

        pass_one_record(&mut senders, output).await?;
        Ok(figures)
    }
}

/// Submits a stream that copies the sender's records to `output`. Except for `keys`, it has the default settings.
async fn submit(
    settings: &Settings,
    cluster: &BenchCluster,
    sender: &Sender,
    output: &impl Output,
    keys: &str,
) -> anyhow::Result<()> {
    let keys = format!("{}\n{}\n{keys}", sender.describe_source(), output.describe_sink());
    let checkpoint = settings.checkpoint.unwrap_or(CheckpointLocation::Cluster);
    cluster.submit_stream(&sender.stream, &keys, checkpoint).await
}

/// Like [`submit`], with the records passing through further streams.
async fn submit_chain(
    settings: &Settings,
    cluster: &BenchCluster,
    sender: &Sender,
    output: &impl Output,
) -> anyhow::Result<()> {
    let checkpoint = settings.checkpoint.unwrap_or(CheckpointLocation::Cluster);
    let mut name = sender.stream.as_str();
    let mut source = sender.describe_source();
    for next in CHAIN_STAGES {
        let keys = format!("{source}\nsink = {{ kind = 'stream', to = ['{next}'] }}");
        cluster.submit_stream(name, &keys, checkpoint).await?;

        source = format!(
            "source = {{ kind = 'stream', from = ['{name}'], columns = [{{ name = 'n', type = 'int' }}] }}"
        );
        name = next;
    }
    cluster.submit_stream(name, &format!("{source}\n{}", output.describe_sink()), checkpoint).await
}

/// Shows that each stream works, and that it has repeated no earlier record in the meantime.
async fn pass_one_record(senders: &mut [Sender], output: &mut impl Output) -> anyhow::Result<()> {
    Box::pin(pass(senders, output, 1, Duration::ZERO)).await.map(drop)
}

/// Makes each sender send `rate` records a second. Returns their latencies in milliseconds.
async fn pass_records(
    senders: &mut [Sender],
    output: &mut impl Output,
    rate: usize,
    seconds: u64,
) -> anyhow::Result<Vec<f64>> {
    Box::pin(pass(senders, output, rate * usize::try_from(seconds)?, Duration::from_secs(seconds))).await
}

/// Sends `count` records with each sender, and checks that exactly those appear. Returns their latencies.
async fn pass(
    senders: &mut [Sender],
    output: &mut impl Output,
    count: usize,
    duration: Duration,
) -> anyhow::Result<Vec<f64>> {
    let total = senders.len() * count;
    let deadline = Instant::now() + duration + WAIT_TIMEOUT;
    let send = try_join_all(senders.iter_mut().map(|sender| sender.send_over(count, duration)));
    let watch = async {
        let mut seen = Vec::new();
        while seen.len() < total {
            ensure!(Instant::now() < deadline, "only {} of {total} records have appeared", seen.len());
            seen.extend(output.read_new().await?);
        }
        anyhow::Ok(seen)
    };

    let (sent, seen) = tokio::try_join!(send, watch)?;
    match_records(sent.concat(), seen)
}

/// Returns the milliseconds that each record took. Fails unless each was seen exactly once.
fn match_records(mut sent: Vec<(u64, Instant)>, mut seen: Vec<(u64, Instant)>) -> anyhow::Result<Vec<f64>> {
    ensure!(sent.len() == seen.len(), "{} records have appeared instead of {}", seen.len(), sent.len());
    sent.sort_unstable();
    seen.sort_unstable();

    let mut latencies_ms = Vec::new();
    for ((expected, due_at), (record, seen_at)) in sent.into_iter().zip(seen) {
        ensure!(record == expected, "records were lost or repeated: found {record} instead of {expected}");
        latencies_ms.push(seen_at.duration_since(due_at).as_secs_f64() * 1000.0);
    }
    Ok(latencies_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_repeated_records_are_found() {
        let start = Instant::now();
        let at = |record: u64, seconds: u64| (record, start + Duration::from_secs(seconds));
        let check = |seen: &[(u64, Instant)]| match_records(vec![at(1, 0), at(2, 1)], seen.to_vec()).ok();

        assert_eq!(check(&[at(2, 2), at(1, 3)]), Some(vec![3000.0, 1000.0]));
        assert_eq!(check(&[at(1, 2)]), None);
        assert_eq!(check(&[at(1, 2), at(1, 3)]), None);
        assert_eq!(check(&[at(1, 2), at(2, 2), at(2, 3)]), None);
    }
}
