//! The benchmark `workloads`: everyday formats and operators with default settings, beside DuckDB.
//!
//! DuckDB generates the input. Each output must have the number of rows and the sum of row hashes of a result that is
//! computed from the generating table, without reading those files. Tepui's time runs from the submission to a running
//! cluster until all output is published. DuckDB's is that of its statement; it keeps no checkpoints.

use std::fs::{self, File};
use std::path::Path;
use std::time::Instant;

use anyhow::Context;
use tepui_streaming::Job;

use super::{JOB_TIMEOUT, peers, streams, submit_and_wait};
use crate::benches::{Figure, Settings};
use crate::harness::{MachineLock, Watchdog};

const FILES: u64 = 4;

/// Six hours of events in time order, with 100 pages and 200,000 visitors. Every fifth event repeats the one before.
const EVENTS: &str = "CREATE TABLE events AS
    SELECT seq, 'e' || hex(hash(n)) AS id, epoch_ms(1735689600000 + n * 21600000 // $rows) AS time,
        '/p/' || hash(n, 1) % 100 AS page, 'v' || hash(n, 2) % 200000 AS visitor, (hash(n, 3) % 5000)::BIGINT AS amount
    FROM (SELECT seq, CASE WHEN seq % 5 = 4 THEN seq - 1 ELSE seq END AS n FROM range($rows) t(seq))";
const FLAT: &str = "id, strftime(time, '%Y-%m-%dT%H:%M:%S.%gZ') AS time, page, visitor, amount";
const FLAT_TYPES: &str = "{id: 'TEXT', time: 'TIMESTAMP', page: 'TEXT', visitor: 'TEXT', amount: 'BIGINT'}";
const BROWSER: &str = "Mozilla/5.0 (X11; Linux x86_64) ExampleKit/537.36 ExampleBrowser/120.0";
const LOG_TIME: &str = "%d/%b/%Y:%H:%M:%S";
const LOG_PATTERN: &str =
    r#"^\S+ \S+ .+? \[(?P<time>[^\]]+)\] "\S+ (?P<page>\S+) [^"]*" \d{3} (?P<amount>\d+) .*"#;

const HOURLY: &str = "source.event_time.column = 'time'\nwindow.size = '1h'\naggregate.keys = ['page']";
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
    Sliding,
    CountDistinct,
    Deduplicate,
    ToParquet,
}

/// Each workload with its name and its target for the ratio to DuckDB.
const WORKLOADS: [(&str, Format, Query, &str); 10] = [
    ("startup", Format::Tiny, Query::Window, ""),
    ("CSV", Format::Csv, Query::Window, "<= 1.5"),
    ("gzip", Format::Gzip, Query::Window, "<= 1.5"),
    ("wide JSON", Format::WideJson, Query::Window, "<= 2"),
    ("access log", Format::AccessLog, Query::Window, ""),
    ("Parquet", Format::Parquet, Query::Window, "<= 6"),
    ("JSON to Parquet", Format::Json, Query::ToParquet, "<= 1.5"),
    ("count_distinct", Format::Csv, Query::CountDistinct, "<= 2"),
    ("deduplication", Format::Csv, Query::Deduplicate, "<= 2.5"),
    ("sliding window", Format::Csv, Query::Sliding, "<= 2"),
];

/// Runs `workloads`.
pub(crate) async fn compare_workloads(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    peers::locate("duckdb")?;
    let _lock = MachineLock::exclusive()?;
    let temporary = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let root = &temporary.path().canonicalize()?;
    let rows = if settings.short { 100_000 } else { 4_000_000 };
    query_duckdb(root, &["ATTACH 'events.db' AS db; USE db", &EVENTS.replace("$rows", &rows.to_string())])
        .await?;

    let mut figures = Vec::new();
    for (name, format, query, target) in WORKLOADS {
        write_input(root, format, rows).await?;
        let table = format!("FROM events WHERE {}", format.select_rows());
        let result = format!("(WITH t AS ({table}) {})", query.to_sql());
        let expected =
            query_duckdb(root, &["ATTACH 'events.db' AS db; USE db", &query.digest(&result)]).await?;

        let workload = Workload { input: &root.join(format!("{format:?}")), format, query, expected };
        let mut tepui = Vec::new();
        let mut duckdb = Vec::new();
        for _ in 0..settings.count_rounds() {
            tepui.push(Box::pin(workload.run_tepui(settings)).await.with_context(|| format!("run {name}"))?);
            duckdb.push(workload.run_duckdb().await.with_context(|| format!("run {name} in DuckDB"))?);
        }

        eprintln!("{name}: Tepui {tepui:.2?} s, DuckDB {duckdb:.2?} s");
        let ratios = tepui.iter().zip(&duckdb).map(|(tepui, duckdb)| tepui / duckdb).collect();
        figures.extend([
            Figure::of("workloads", &format!("{name}: tepui"), "s", "", tepui),
            Figure::of("workloads", &format!("{name}: duckdb"), "s", "", duckdb),
            Figure::of("workloads", &format!("{name}: tepui / duckdb"), "x", target, ratios),
        ]);
    }
    Ok(figures)
}

/// Writes the files of `format`, unless an earlier workload has.
async fn write_input(root: &Path, format: Format, rows: u64) -> anyhow::Result<()> {
    if root.join(format!("{format:?}")).exists() {
        return Ok(());
    }

    fs::create_dir(root.join(format!("{format:?}")))?;
    let (extension, options) = format.describe_file();
    for part in 0..FILES {
        let events = format!("events WHERE {} AND seq * {FILES} // {rows} = {part}", format.select_rows());
        let copy = format!(
            "COPY (SELECT {} FROM {events}) TO '{format:?}/{part}.{extension}' ({options})",
            format.select_columns()
        );
        query_duckdb(root, &["ATTACH 'events.db' AS db; USE db", &copy]).await?;
    }
    // Writeback would otherwise slow down the first run.
    Ok(rustix::fs::syncfs(File::open(root)?)?)
}

async fn query_duckdb(dir: &Path, statements: &[&str]) -> anyhow::Result<String> {
    peers::read_output(peers::prepare_duckdb(dir, statements)?).await
}

struct Workload<'a> {
    input: &'a Path,
    format: Format,
    query: Query,
    /// The digest of the result.
    expected: String,
}

impl Workload<'_> {
    async fn run_tepui(&self, settings: &Settings) -> anyhow::Result<f64> {
        let temporary = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
        let dir = &temporary.path().canonicalize()?;
        let _watchdog = Watchdog::start(dir)?;
        let job = Job::from_toml_str(&self.write_job())?.with_base(dir)?;
        let cluster = streams::start_cluster(settings, dir).await?;

        let started = Instant::now();
        let spec = tepui_streaming::submit::driver_spec(&job)?;
        tokio::time::timeout(JOB_TIMEOUT, submit_and_wait(&cluster, spec, dir)).await??;
        let seconds = started.elapsed().as_secs_f64();

        drop(cluster);
        self.verify(dir, "out/batch=*/*").await.map(|()| seconds)
    }

    async fn run_duckdb(&self) -> anyhow::Result<f64> {
        let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
        let options =
            if self.query == Query::ToParquet { "FORMAT parquet, COMPRESSION zstd" } else { "FORMAT csv" };
        let table = self.format.read_in_duckdb(&format!("'{}/*'", self.input.display()));
        let copy = format!("COPY (WITH t AS ({table}) {}) TO 'out' ({options})", self.query.to_sql());

        let seconds = peers::run(peers::prepare_duckdb(dir.path(), &[".timer on", &copy])?).await?;
        self.verify(dir.path(), "out").await.map(|()| seconds)
    }

    async fn verify(&self, dir: &Path, files: &str) -> anyhow::Result<()> {
        let output = match self.query {
            Query::ToParquet => format!("read_parquet('{files}')"),
            _ => format!("read_csv('{files}', header = true, all_varchar = true)"),
        };
        let found = query_duckdb(dir, &[&self.query.digest(&output)]).await?;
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
            "name = 'job'\nsource.kind = 'files'\nsource.path = '{}'\nsource.finite = true\nsource.columns = [{}]\n\
             sink.kind = 'files'\nsink.path = 'out'\n{format_keys}\n{}",
            self.input.display(),
            columns.join(", "),
            self.query.to_job_keys()
        )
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
            Self::Window | Self::Sliding => &["time", "page", "amount"],
            Self::CountDistinct => &["time", "page", "visitor"],
            Self::Deduplicate | Self::ToParquet => &["id", "time", "page", "visitor", "amount"],
        }
    }

    fn to_job_keys(self) -> String {
        match self {
            Self::Window => format!("{HOURLY}\n{SUMS}"),
            Self::Sliding => format!("{HOURLY}\n{SUMS}\nwindow.every = '1m'"),
            Self::CountDistinct => {
                format!(
                    "{HOURLY}\naggregate.values = [{{ function = 'count_distinct', column = 'visitor', as = 'n' }}]"
                )
            }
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
            Self::Sliding => format!(
                "SELECT m.window_start - to_minutes(k) AS window_start, page, sum(n) AS n, sum(total) AS total \
                 FROM ({}) m, range(60) r(k) GROUP BY 1, 2",
                group_by("minute", sums)
            ),
            Self::CountDistinct => group_by("hour", "count(DISTINCT visitor) AS n"),
            Self::Deduplicate => "SELECT DISTINCT ON (id) * FROM t".to_owned(),
            Self::ToParquet => "FROM t".to_owned(),
        }
    }

    /// Returns the query for the digest of the rows of `result`, which does not depend on their order.
    fn digest(self, result: &str) -> String {
        let row = match self {
            Self::Window | Self::Sliding => "epoch_ms(window_start::TIMESTAMP), page, n, total",
            Self::CountDistinct => "epoch_ms(window_start::TIMESTAMP), page, n",
            Self::Deduplicate | Self::ToParquet => "id, epoch_ms(time::TIMESTAMP), page, visitor, amount",
        };
        format!("SELECT count(*) AS count, sum(hash(concat_ws('|', {row}))) AS hashes FROM {result}")
    }
}
