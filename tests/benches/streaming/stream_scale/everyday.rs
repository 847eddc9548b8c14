//! The benchmark `workloads`: everyday formats and operators with default settings, beside DuckDB.
//!
//! DuckDB generates the input. Each output must have the number of rows and the sum of row hashes of a result that is
//! computed from the generating query, without reading those files. Tepui's time runs from `tepui submit` on a new
//! cluster until the driver has finished. DuckDB's is that of its statement; it keeps no checkpoints.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use futures::future::try_join_all;
use tempfile::TempDir;
use tepui::cluster::CLUSTER_VARIABLE;
use tepui_sdk::tepui::operator::DriverState;
use tepui_testkit::{Wait, run_command};
use tepui_tests::harness::MachineLock;

use super::{JOB_TIMEOUT, POLL_INTERVAL, peers};
use crate::cluster::{BenchCluster, create_dir};
use crate::meter::{Cost, Memory, Meter};
use crate::{CheckpointLocation, Figure, Settings};

const ID: &str = "workloads";
const FILES: u64 = 4;
/// The factor of the rows with `--growth`.
const GROWTH: u64 = 10;
const MEMORY_PERIOD: Duration = Duration::from_millis(100);

/// Six hours of events in time order, with 100 pages and 200,000 visitors. Every fifth event repeats the one before.
const EVENTS: &str =
    "SELECT seq, 'e' || hex(hash(n)) AS id, epoch_ms(1735689600000 + n * 21600000 // $rows) AS time,
        '/p/' || hash(n || 'p') % 100 AS page, 'v' || hash(n || 'v') % 200000 AS visitor,
        (hash(n || 'a') % 5000)::BIGINT AS amount
    FROM (SELECT seq, CASE WHEN seq % 5 = 4 THEN seq - 1 ELSE seq END AS n FROM range($start, $end) t(seq))";
const FLAT: &str = "id, strftime(time, '%Y-%m-%dT%H:%M:%S.%gZ') AS time, page, visitor, amount";
const FLAT_TYPES: &str = "{id: 'TEXT', time: 'TIMESTAMP', page: 'TEXT', visitor: 'TEXT', amount: 'BIGINT'}";
const BROWSER: &str = "Mozilla/5.0 (X11; Linux x86_64) ExampleKit/537.36 ExampleBrowser/120.0";
const LOG_TIME: &str = "%d/%b/%Y:%H:%M:%S";
const LOG_PATTERN: &str =
    r#"^\S+ \S+ .+? \[(?P<time>[^\]]+)\] "\S+ (?P<page>\S+) [^"]*" \d{3} (?P<amount>\d+) .*"#;

const BY_PAGE: &str = "source.event_time.column = 'time'\naggregate.keys = ['page']";
const SUMS: &str = "aggregate.values = [{ function = 'count', as = 'n' },
    { function = 'sum', column = 'amount', as = 'total' }]";

/// A form in which the events are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    /// CSV with so few rows that only the fixed cost remains.
    Tiny,
    Csv,
    Gzip,
    Json,
    /// Nested objects of about 500 bytes, of which three members are read.
    WideJson,
    Parquet,
    AccessLog,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Query {
    Window,
    /// An hour, by a minute.
    SlidingByMinute,
    /// A quarter of an hour, by a second. A window has at most a thousand slides.
    SlidingBySecond,
    CountDistinct,
    Deduplicate,
    ToParquet,
}

struct Workload {
    name: &'static str,
    format: Format,
    query: Query,
    /// For the ratio to DuckDB.
    target: &'static str,
}

/// Those of one format are adjacent, because they share their input.
const WORKLOADS: [Workload; 11] = [
    Workload { name: "startup", format: Format::Tiny, query: Query::Window, target: "" },
    Workload { name: "csv-window", format: Format::Csv, query: Query::Window, target: "<= 1.5" },
    Workload { name: "count-distinct", format: Format::Csv, query: Query::CountDistinct, target: "<= 2" },
    Workload { name: "deduplicate", format: Format::Csv, query: Query::Deduplicate, target: "<= 2.5" },
    Workload { name: "sliding", format: Format::Csv, query: Query::SlidingByMinute, target: "<= 2" },
    Workload { name: "sliding-second", format: Format::Csv, query: Query::SlidingBySecond, target: "" },
    Workload { name: "gzip-csv", format: Format::Gzip, query: Query::Window, target: "<= 1.5" },
    Workload { name: "wide-json", format: Format::WideJson, query: Query::Window, target: "<= 2" },
    Workload { name: "access-log", format: Format::AccessLog, query: Query::Window, target: "" },
    Workload { name: "parquet-in", format: Format::Parquet, query: Query::Window, target: "<= 2.5" },
    Workload { name: "json-to-parquet", format: Format::Json, query: Query::ToParquet, target: "<= 1.5" },
];

/// Runs `workloads`. The input of only one format exists at a time.
pub(crate) async fn compare_workloads(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let workloads = settings.select(&WORKLOADS, |workload| workload.name)?;
    peers::locate("duckdb")?;
    let _lock = MachineLock::exclusive()?;
    let rows = settings.rows.map_or(if settings.short { 100_000 } else { 4_000_000 }, u64::from);

    let mut figures = Vec::new();
    for group in workloads.chunk_by(|first, second| first.format == second.format) {
        let input = Input::write(group[0].format, rows).await?;
        let large_input =
            if settings.growth { Some(Input::write(input.format, GROWTH * rows).await?) } else { None };

        for workload in group {
            let measured = match &large_input {
                Some(large_input) => Box::pin(workload.measure_growth(settings, &input, large_input)).await,
                None => Box::pin(workload.compare(settings, &input)).await,
            };
            figures.extend(measured.with_context(|| format!("run {}", workload.name))?);
        }
    }
    Ok(figures)
}

impl Workload {
    /// The engines take turns, in reverse order in every other round.
    async fn compare(&self, settings: &Settings, input: &Input) -> anyhow::Result<Vec<Figure>> {
        let name = self.name;
        let job = Job::prepare(input, self.query).await?;

        let mut rounds = Vec::new();
        for round in 0..settings.count_rounds_or_one() {
            let tepui;
            let duckdb;
            if round.is_multiple_of(2) {
                tepui = Box::pin(job.run_tepui(settings)).await?;
                duckdb = job.run_duckdb().await?;
            } else {
                duckdb = job.run_duckdb().await?;
                tepui = Box::pin(job.run_tepui(settings)).await?;
            }
            eprintln!("{name}: Tepui {tepui:.2?}, DuckDB {duckdb:.2?}");

            let ratio = tepui.wall_seconds / duckdb.wall_seconds;
            let mut figures =
                vec![Figure::single(ID, &format!("{name}: tepui / duckdb"), "x", self.target, ratio)];
            figures.extend(tepui.describe_work(ID, &format!("{name}, tepui")));
            figures.extend(duckdb.describe_work(ID, &format!("{name}, duckdb")));
            rounds.push(figures);
        }
        Ok(Figure::combine_rounds(rounds))
    }

    async fn measure_growth(
        &self,
        settings: &Settings,
        small_input: &Input,
        large_input: &Input,
    ) -> anyhow::Result<Vec<Figure>> {
        let name = self.name;
        let small_job = Job::prepare(small_input, self.query).await?;
        let large_job = Job::prepare(large_input, self.query).await?;

        let mut rounds = Vec::new();
        for _ in 0..settings.count_rounds_or_one() {
            let small = Box::pin(small_job.run_tepui(settings)).await?;
            let large = Box::pin(large_job.run_tepui(settings)).await?;
            eprintln!("{name}: {small:.2?}, and {large:.2?} with {GROWTH} times the rows");

            let growth = |what: &str, ratio| {
                Figure::single(ID, &format!("{name}: growth of {what}"), "x", "<= 10", ratio)
            };
            let mut figures = vec![
                growth("wall time", large.wall_seconds / small.wall_seconds),
                growth("CPU time", large.cpu_seconds / small.cpu_seconds),
                growth("peak memory", large.peak_mb / small.peak_mb),
            ];
            figures.extend(small.describe_work(ID, &format!("{name}, {} rows", small_input.rows)));
            figures.extend(large.describe_work(ID, &format!("{name}, {} rows", large_input.rows)));
            rounds.push(figures);
        }
        Ok(Figure::combine_rounds(rounds))
    }
}

/// The files of the events in one format. Dropping it deletes them.
struct Input {
    dir: TempDir,
    format: Format,
    rows: u64,
}

impl Input {
    async fn write(format: Format, rows: u64) -> anyhow::Result<Self> {
        let input = Self { dir: create_dir()?, format, rows };

        // DuckDB generates a range in one thread, so each file gets a process.
        let (extension, options) = format.describe_file();
        let columns = format.select_columns();
        let mut copies = Vec::new();
        for part in 0..FILES {
            let events = input.select_events(part * rows / FILES, (part + 1) * rows / FILES);
            copies
                .push(format!("COPY (SELECT {columns} FROM ({events})) TO '{part}.{extension}' ({options})"));
        }
        try_join_all(copies.iter().map(|copy| query_duckdb(input.dir.path(), copy))).await?;

        // Writeback would otherwise slow down the first run.
        rustix::fs::syncfs(File::open(input.dir.path())?)?;
        Ok(input)
    }

    /// Returns the query for the events from `start` to before `end` that the format stores.
    fn select_events(&self, start: u64, end: u64) -> String {
        let events = EVENTS
            .replace("$rows", &self.rows.to_string())
            .replace("$start", &start.to_string())
            .replace("$end", &end.to_string());
        format!("{events} WHERE {}", self.format.select_rows())
    }
}

async fn query_duckdb(dir: &Path, statement: &str) -> anyhow::Result<String> {
    peers::read_output(peers::prepare_duckdb(dir, &[statement])?).await
}

/// A query over an input.
struct Job<'a> {
    input: &'a Path,
    format: Format,
    query: Query,
    /// The digest of the result.
    expected: String,
}

impl<'a> Job<'a> {
    async fn prepare(input: &'a Input, query: Query) -> anyhow::Result<Self> {
        let sql = match query {
            // The repeated events are known, so this needs no memory.
            Query::Deduplicate => "FROM t WHERE seq % 5 <> 4".to_owned(),
            _ => query.to_sql(),
        };
        let result = format!("(WITH t AS ({}) {sql})", input.select_events(0, input.rows));

        let scratch = create_dir()?;
        let expected = query_duckdb(scratch.path(), &query.digest(&result)).await?;
        Ok(Self { input: input.dir.path(), format: input.format, query, expected })
    }

    async fn run_tepui(&self, settings: &Settings) -> anyhow::Result<Cost> {
        let cluster = BenchCluster::start(settings, 2, "cpus:8;mem:8192").await?;
        let checkpoint = settings.checkpoint.unwrap_or(CheckpointLocation::Directory);

        let meter = Meter::start(cluster.servers.dir(), Memory::Anonymous, MEMORY_PERIOD);
        cluster.submit_stream("job", &self.write_job(), checkpoint).await?;
        let launches = Box::pin(wait_for_end(&cluster)).await?;
        let cost = meter.stop();

        // A driver that outgrows its memory is launched again with more, which is part of the job's time.
        if launches > 1 {
            eprintln!("the driver was launched {launches} times");
        }
        let dir = cluster.stop();
        self.verify(dir.path(), "out/batch=*/part-*").await.context("verify Tepui's output")?;
        Ok(cost)
    }

    async fn run_duckdb(&self) -> anyhow::Result<Cost> {
        let dir = create_dir()?;
        let options =
            if self.query == Query::ToParquet { "FORMAT parquet, COMPRESSION zstd" } else { "FORMAT csv" };
        let table = self.format.read_in_duckdb(&format!("'{}/*'", self.input.display()));
        let copy = format!("COPY (WITH t AS ({table}) {}) TO 'out' ({options})", self.query.to_sql());
        let mut command = peers::prepare_duckdb(dir.path(), &[".timer on", &copy])?;
        command.env(CLUSTER_VARIABLE, dir.path());

        let meter = Meter::start(dir.path(), Memory::Anonymous, MEMORY_PERIOD);
        let wall_seconds = peers::run(command).await.context("run DuckDB")?;
        let cost = Cost { wall_seconds, ..meter.stop() };

        self.verify(dir.path(), "out").await.context("verify DuckDB's output")?;
        Ok(cost)
    }

    async fn verify(&self, dir: &Path, files: &str) -> anyhow::Result<()> {
        let output = match self.query {
            Query::ToParquet => format!("read_parquet('{files}')"),
            _ => format!("read_csv('{files}', header = true, all_varchar = true)"),
        };
        let found = query_duckdb(dir, &self.query.digest(&output)).await?;
        anyhow::ensure!(
            found == self.expected,
            "the output has the digest\n{found}instead of\n{}",
            self.expected
        );
        Ok(())
    }

    fn write_job(&self) -> String {
        let mut columns = Vec::new();
        let mut renames = Vec::new();
        for &column in self.query.list_columns() {
            let name = match (self.format, column) {
                (Format::WideJson, "page") => "request.page",
                (Format::WideJson, "amount") => "cart.amount",
                _ => column,
            };
            let kind = match (self.format, column) {
                (Format::AccessLog, "time") => &format!("'time', format = '{LOG_TIME} %z'"),
                (_, "time") => "'time'",
                (_, "amount") => "'int'",
                _ => "'text'",
            };
            columns.push(format!("{{ name = '{name}', type = {kind} }}"));
            renames.push(format!("{{ column = '{name}', as = '{column}' }}"));
        }

        let format_keys = match self.format {
            Format::WideJson => format!("operators = [{{ project = [{}] }}]", renames.join(", ")),
            Format::AccessLog => format!("source.pattern = '{LOG_PATTERN}'"),
            _ => String::new(),
        };
        format!(
            "source.kind = 'files'\nsource.path = '{}'\nsource.finite = true\nsource.columns = [{}]\n\
             sink.kind = 'files'\nsink.path = 'out'\n{format_keys}\n{}",
            self.input.display(),
            columns.join(", "),
            self.query.to_job_keys()
        )
    }
}

/// Waits until the driver has finished, and returns how often it was launched.
async fn wait_for_end(cluster: &BenchCluster) -> anyhow::Result<u64> {
    let wait = Wait::up_to(JOB_TIMEOUT).every(POLL_INTERVAL);
    loop {
        let driver = cluster.operator.get_drivers(Some("job")).await?.pop().context("find the driver")?;
        match driver.state() {
            DriverState::DriverFinished => return Ok(driver.generation()),
            DriverState::DriverFailed => {
                let status = run_command(cluster.servers.command().args(["stream", "status", "job"])).await?;
                anyhow::bail!("the job has failed: {}\n{}", driver.message(), status.text());
            }
            state => wait.retry(|| format!("the driver is still {state:?}")).await?,
        }
    }
}

impl Format {
    /// Returns the extension of the files and the options with which DuckDB writes them.
    fn describe_file(self) -> (&'static str, &'static str) {
        match self {
            Self::Tiny | Self::Csv => ("csv", "FORMAT csv"),
            Self::Gzip => ("csv.gz", "FORMAT csv, COMPRESSION gzip"),
            Self::Json | Self::WideJson => ("jsonl", "FORMAT json"),
            Self::Parquet => ("parquet", "FORMAT parquet"),
            Self::AccessLog => ("log", "FORMAT csv, HEADER false, QUOTE '', DELIMITER '|'"),
        }
    }

    fn select_rows(self) -> &'static str {
        match self {
            Self::Tiny => "seq % 10000 = 0",
            Self::WideJson | Self::AccessLog => "seq % 3 = 0",
            _ => "true",
        }
    }

    fn select_columns(self) -> String {
        match self {
            Self::Tiny | Self::Csv | Self::Gzip | Self::Json => FLAT.to_owned(),
            Self::Parquet => "id, time::TIMESTAMPTZ AS time, page, visitor, amount".to_owned(),
            Self::WideJson => format!(
                "id, strftime(time, '%Y-%m-%dT%H:%M:%S.%gZ') AS time, 'view' AS kind, md5(id) AS trace, \
                 ['web', 'beta', page] AS tags, \
                 {{id: visitor, plan: 'free', member: amount % 2 = 0, \
                   geo: {{city: 'Zürich', lat: amount / 97, lon: 8.5}}}} AS person, \
                 {{method: 'GET', page: page, status: 200, \
                   headers: {{agent: '{BROWSER}', language: 'en-US'}}}} AS request, \
                 {{amount: amount, currency: 'EUR', \
                   items: [{{sku: 'a' || amount, n: 1}}, {{sku: 'b', n: 2}}]}} AS cart, \
                 format('served \"{{}}\" from the cache', page) AS message"
            ),
            Self::AccessLog => format!(
                "format('192.0.2.{{}} - {{}} [{{}} +0000] \"GET {{}} HTTP/1.1\" 200 {{}} \"-\" \"{BROWSER}\"', \
                 amount % 250, visitor, strftime(time, '{LOG_TIME}'), page, amount)"
            ),
        }
    }

    fn read_in_duckdb(self, files: &str) -> String {
        match self {
            Self::Tiny | Self::Csv | Self::Gzip => {
                format!("FROM read_csv({files}, header = true, auto_detect = false, columns = {FLAT_TYPES})")
            }
            Self::Json => format!("FROM read_ndjson({files}, columns = {FLAT_TYPES})"),
            Self::WideJson => format!(
                "SELECT time, request.page, cart.amount FROM read_ndjson({files}, \
                 columns = {{time: 'TIMESTAMP', request: 'STRUCT(page TEXT)', cart: 'STRUCT(amount BIGINT)'}})"
            ),
            Self::Parquet => {
                format!(
                    "SELECT make_timestamp(epoch_us(time)) AS time, page, amount FROM read_parquet({files})"
                )
            }
            Self::AccessLog => format!(
                "SELECT make_timestamp(epoch_us(strptime(m.time, '{LOG_TIME} %z'))) AS time, m.page, \
                 m.amount::BIGINT AS amount \
                 FROM (SELECT regexp_extract(line, '{LOG_PATTERN}', ['time', 'page', 'amount']) AS m \
                 FROM read_csv({files}, header = false, auto_detect = false, quote = '', delim = '|', \
                 columns = {{line: 'TEXT'}}))"
            ),
        }
    }
}

impl Query {
    fn list_columns(self) -> &'static [&'static str] {
        match self {
            Self::Window | Self::SlidingByMinute | Self::SlidingBySecond => &["time", "page", "amount"],
            Self::CountDistinct => &["time", "page", "visitor"],
            Self::Deduplicate | Self::ToParquet => &["id", "time", "page", "visitor", "amount"],
        }
    }

    fn to_job_keys(self) -> String {
        match self {
            Self::Window => format!("{BY_PAGE}\n{SUMS}\nwindow.size = '1h'"),
            Self::SlidingByMinute => format!("{BY_PAGE}\n{SUMS}\nwindow = {{ size = '1h', every = '1m' }}"),
            Self::SlidingBySecond => format!("{BY_PAGE}\n{SUMS}\nwindow = {{ size = '15m', every = '1s' }}"),
            Self::CountDistinct => format!(
                "{BY_PAGE}\nwindow.size = '1h'\n\
                 aggregate.values = [{{ function = 'count_distinct', column = 'visitor', as = 'n' }}]"
            ),
            Self::Deduplicate => "deduplicate.keys = ['id']".to_owned(),
            Self::ToParquet => "sink.format = 'parquet'".to_owned(),
        }
    }

    /// Returns the query over the table `t`.
    fn to_sql(self) -> String {
        let group_by = |unit: &str, values: &str| {
            format!("SELECT date_trunc('{unit}', time) AS window_start, page, {values} FROM t GROUP BY ALL")
        };
        let sums = "count(*) AS n, sum(amount) AS total";
        match self {
            Self::Window => group_by("hour", sums),
            // Each minute is aggregated once, and then added to its 60 windows.
            Self::SlidingByMinute => format!(
                "SELECT m.window_start - to_minutes(k) AS window_start, page, sum(n) AS n, sum(total) AS total \
                 FROM ({}) m, range(60) r(k) GROUP BY 1, 2",
                group_by("minute", sums)
            ),
            // Adding each second to its 900 windows would be far slower than a moving sum over all seconds.
            Self::SlidingBySecond => format!(
                "FROM (WITH s AS MATERIALIZED ({}), \
                 starts AS (SELECT unnest(generate_series(min(window_start) - INTERVAL 899 SECOND, \
                 max(window_start), INTERVAL 1 SECOND)) AS window_start FROM s) \
                 SELECT window_start, page, sum(s.n) OVER w AS n, sum(s.total) OVER w AS total \
                 FROM starts CROSS JOIN (SELECT DISTINCT page FROM s) LEFT JOIN s USING (window_start, page) \
                 WINDOW w AS (PARTITION BY page ORDER BY window_start ROWS BETWEEN CURRENT ROW AND 899 FOLLOWING)) \
                 WHERE n > 0",
                group_by("second", sums)
            ),
            Self::CountDistinct => group_by("hour", "count(DISTINCT visitor) AS n"),
            Self::Deduplicate => "SELECT DISTINCT ON (id) * FROM t".to_owned(),
            Self::ToParquet => "FROM t".to_owned(),
        }
    }

    /// Returns the query for the digest of the rows of `result`, which does not depend on their order.
    fn digest(self, result: &str) -> String {
        let row = match self {
            Self::Window | Self::SlidingByMinute | Self::SlidingBySecond => {
                "epoch_ms(window_start::TIMESTAMP), page, n, total"
            }
            Self::CountDistinct => "epoch_ms(window_start::TIMESTAMP), page, n",
            Self::Deduplicate | Self::ToParquet => "id, epoch_ms(time::TIMESTAMP), page, visitor, amount",
        };
        format!("SELECT count(*) AS count, sum(hash(concat_ws('|', {row}))) AS hashes FROM {result}")
    }
}
