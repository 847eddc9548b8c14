//! Finite aggregations and sorts over many batches, also across restarts, savepoints and changes of `source.finite`.

mod arrays_and_sketches;
mod buckets;

use std::fs;
use std::time::Duration;

use tempfile::TempDir;

use crate::language::job::{Job, Rules, edit};
use crate::runtime::driver::{EngineError, Point, Probe, Stopped};
use crate::runtime::environment::DriverOptions;
use crate::runtime::savepoint::take;
use crate::storage::Disk;
use crate::storage::register::{self, Register, RegisterStore, StoreError};
use crate::testing::Postgres;
use crate::tools::local::{MemoryRegister, published_files, run_with_options};

const JOB: &str = "
name = 'sales'
slots = 2
batch = { interval_ms = 10, max_records = 2 }
backpressure.enabled = false
sink = { kind = 'files', path = 'out' }
checkpoint.path = 'state'
[source]
kind = 'files'
path = 'in'
finite = true
columns = [
    { name = 'shop' }, { name = 'n', type = 'int' }, { name = 'price', type = 'decimal' },
    { name = 't', type = 'time_us' },
]
event_time.column = 't'
";
const SALES: &str = "shop,n,price,t
north,1,10.25,2024-03-01T10:00:00.000002Z
south,2,7.777,2024-03-01T11:00:00Z
north,4,5.1,2024-03-01T10:00:00.000001Z
west,,,2024-03-01T12:00:00Z
south,-2,0.5,2024-03-02T01:00:00Z
north,5,0.000001,2024-02-01T00:00:00Z
";

/// Stops a driver once it has published this batch.
#[derive(Clone, Copy)]
pub(crate) struct StopAfter(pub(crate) u64);

const NEVER: StopAfter = StopAfter(u64::MAX);

impl Probe for StopAfter {
    async fn reach(&self, point: Point, batch: u64) -> Result<(), Stopped> {
        if point == Point::Published && batch == self.0 { Err(Stopped(point)) } else { Ok(()) }
    }
}

struct Fixture {
    dir: TempDir,
    register: MemoryRegister,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("in")).unwrap();
        fs::write(dir.path().join("in/a.csv"), SALES).unwrap();
        Self { dir, register: MemoryRegister::default() }
    }

    fn job(&self, sql: &str, changes: &[(&str, toml::Value)]) -> Job {
        let text = edit(JOB, &[&[("sql", sql.into())], changes].concat()).unwrap();
        Job::from_toml_str(&text).unwrap().with_base(self.dir.path()).unwrap()
    }

    async fn run(&self, job: &Job, stop: StopAfter) -> Result<Register, EngineError> {
        run_with(job, &self.register, stop, DriverOptions::default()).await
    }

    async fn run_until(&self, job: &Job, batch: u64) {
        assert!(matches!(self.run(job, StopAfter(batch)).await, Err(EngineError::Stopped(_))));
    }

    async fn read_register(&self) -> Result<Vec<u8>, StoreError> {
        Ok(self.register.writer(0).get().await?.unwrap().value)
    }

    async fn notes(&self, job: &Job) -> String {
        let stored = self.read_register().await.unwrap();
        register::decode(&stored, &job.checkpoint.state_dir()).unwrap().sections.status.notes.join("\n")
    }
}

async fn run_with(
    job: &Job,
    register: &MemoryRegister,
    stop: StopAfter,
    options: DriverOptions,
) -> Result<Register, EngineError> {
    run_with_options(job, register, register.next_generation(), stop, Disk::WITH_SMALL_PARTS, options).await
}

/// Returns the header and the rows of the published files, separated by ` | `.
fn read_table(job: &Job) -> String {
    let mut lines: Vec<String> = Vec::new();
    for file in published_files(&job.sink.path).unwrap() {
        lines.extend(fs::read_to_string(file).unwrap().lines().skip(lines.len().min(1)).map(str::to_owned));
    }
    lines.join(" | ")
}

async fn assert_results(cases: &[(&str, &str)]) {
    for (sql, expected) in cases {
        let fixture = Fixture::new();
        let job = fixture.job(sql, &[]);
        fixture.run(&job, NEVER).await.unwrap();
        assert_eq!(read_table(&job), *expected, "{sql}");
    }
}

#[tokio::test]
async fn a_finite_aggregation_writes_each_total_once() {
    assert_results(&[
        ("SELECT shop, sum(n) AS total FROM source GROUP BY shop", "shop,total | north,10 | south,0 | west,"),
        ("SELECT shop, count(*) FROM source GROUP BY shop", "shop,count | north,3 | south,2 | west,1"),
        ("SELECT shop FROM source GROUP BY shop HAVING count(*) = 1", "shop | west"),
        ("SELECT max(n), sum(n), sum(price) FROM source", "max,sum,sum_1 | 5,10,23.627001"),
        ("SELECT count(*), sum(n), avg(n), median(n) FROM source WHERE n > 9", "count,sum,avg,median | 0,,,"),
        ("SELECT count(*) FROM source WHERE n > 9 GROUP BY shop", ""),
        ("SELECT count(*) FROM source HAVING max(n) > 9", ""),
        ("SELECT first(n), last(n) FROM source WHERE n IN (1, 4)", "first,last | 4,1"),
        ("SELECT last(n) FROM (SELECT DISTINCT * FROM source WHERE n IN (1, 4)) t", "last | 1"),
    ])
    .await;
}

#[tokio::test]
async fn expressions_see_aggregates_before_they_are_rounded() {
    assert_results(&[
        ("SELECT round(avg(price), 1) AS mean FROM source WHERE n BETWEEN 1 AND 4", "mean | 7.7"),
        ("SELECT avg(n) * 1000000 AS x FROM source WHERE shop = 'north'", "x | 3333333.333333"),
        (
            "SELECT a * 3 AS x FROM (SELECT shop, avg(n) AS a FROM source GROUP BY 1) t WHERE a > 3.333333",
            "x | 10",
        ),
        ("SELECT round(avg(n * 0.5 - 0.000001 / 3), 0) AS x FROM source WHERE n = 1", "x | 0"),
        ("SELECT sum(n / 3000000.0) AS a, sum(n / 3000000.0) * 3 AS b FROM source", "a,b | 0.000003,0.00001"),
        ("SELECT sum(n) / count(*) AS x, count(*) / 4 AS y FROM source", "x,y | 1.666667,1"),
    ])
    .await;
}

#[tokio::test]
async fn rows_are_sorted_and_limited() {
    assert_results(&[
        ("SELECT n FROM source ORDER BY n DESC LIMIT 3", "n | \"\" | 5 | 4"),
        ("SELECT n FROM source ORDER BY 1 DESC NULLS LAST LIMIT 2 OFFSET 1", "n | 4 | 2"),
        ("SELECT n FROM source ORDER BY shop DESC, -price OFFSET 1", "n | 2 | -2 | 1 | 4 | 5"),
        ("SELECT n FROM source LIMIT 3", "n | 1 | 2 | 4"),
        ("SELECT n FROM source LIMIT 0", ""),
        ("SELECT DISTINCT shop FROM source ORDER BY shop DESC", "shop | west | south | north"),
        ("SELECT shop FROM source GROUP BY shop ORDER BY min(n) FETCH FIRST 2 ROWS ONLY", "shop | south | north"),
        ("SELECT n + 1 AS m FROM (SELECT * FROM source ORDER BY price LIMIT 2) t", "m | 6 | -1"),
        (
            "SELECT date_bin(INTERVAL '1 day', t) AS day, count(*) FROM source GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 2",
            "day,count | 2024-03-01T00:00:00Z,4 | 2024-02-01T00:00:00Z,1",
        ),
    ])
    .await;
}

#[tokio::test]
async fn decimals_are_ordered_before_they_are_rounded() {
    assert_results(&[
        ("SELECT n, n / 2000000000.0 AS x FROM source ORDER BY x, price DESC LIMIT 2", "n,x | -2,0 | 1,0"),
        ("SELECT DISTINCT n, n / 2000000000.0 AS x FROM source ORDER BY x LIMIT 1", "n,x | -2,0"),
        (
            "SELECT shop FROM source GROUP BY shop ORDER BY sum(n) / 2000000000.0",
            "shop | south | north | west",
        ),
        (
            "SELECT shop, avg(n / 2000000000.0) AS x FROM source GROUP BY 1 ORDER BY x LIMIT 1",
            "shop,x | south,0",
        ),
        (
            "SELECT max_by(n, n / 2000000000.0), min_by(n, price / 2000000000) FROM source",
            "max_by,min_by | 5,5",
        ),
    ])
    .await;
}

#[tokio::test]
async fn decimals_are_keys_before_they_are_rounded() {
    let small = "(SELECT shop, abs(n) / 2000000000.0 AS x FROM source WHERE n <> 1)";
    assert_results(&[
        (&format!("SELECT x, count(*) FROM {small} GROUP BY x"), "x,count | 0,2 | 0,1 | 0,1"),
        (
            &format!("SELECT x * 2000000000 AS n FROM {small} GROUP BY x HAVING x > 0 ORDER BY x DESC"),
            "n | 5 | 4 | 2",
        ),
        (&format!("SELECT DISTINCT x, shop FROM {small}"), "x,shop | 0,south | 0,north | 0,north"),
        (&format!("SELECT count(*) FROM (SELECT DISTINCT x FROM {small})"), "count | 3"),
        (
            "SELECT n / 3.0 AS x, count(*) FROM source WHERE shop <> 'north' GROUP BY 1",
            "x,count | ,1 | -0.666667,1 | 0.666667,1",
        ),
    ])
    .await;
}

#[tokio::test]
async fn groups_are_ranked_before_they_are_rounded() {
    for rank in ["avg(-n / 2000000000.0)", "sum(-n) / 2000000000.0", "avg(1 - n / 2000000000.0)"] {
        let sql = format!(
            "SELECT shop FROM (SELECT shop FROM source GROUP BY shop, date_bin(INTERVAL '1 year', t) \
             QUALIFY row_number() OVER (PARTITION BY window_start ORDER BY {rank} DESC) <= 1)"
        );
        assert_results(&[(&sql, "shop | south")]).await;
    }
}

#[tokio::test]
async fn a_table_gets_final_rows_under_their_default_names() {
    let Some(server) = Postgres::start().await else { return };
    let sink = format!("kind = 'postgres'\nurl = '{}'\ntable = 'totals'\ncreate = true", server.url());
    let sink = toml::Value::Table(toml::from_str(&sink).unwrap());
    let fixture = Fixture::new();
    let sql = "SELECT shop, sum(n), sum(price), max(n) + 1, max(t) - min(t) FROM source GROUP BY shop";
    fixture.run(&fixture.job(sql, &[("sink", sink)]), NEVER).await.unwrap();

    let query =
        r#"SELECT concat_ws('|', shop, sum, sum_1::float8, "?column?", "?column?_1") FROM totals ORDER BY 1"#;
    assert_eq!(
        Postgres::query(&server.url(), query).await.concat(),
        ["north|10|15.350001|6|29 days 10:00:00.000002", "south|0|8.277|3|14:00:00", "west|00:00:00"]
    );
}

#[tokio::test]
async fn the_state_of_a_sort_is_bounded_by_its_limit() {
    let fixture = Fixture::new();
    let rows: String = (0..3000).map(|n| format!("shop,{n},1,2024-03-01T10:00:00Z\n")).collect();
    fs::write(fixture.dir.path().join("in/a.csv"), format!("shop,n,price,t\n{rows}")).unwrap();
    let job =
        fixture.job("SELECT n FROM source ORDER BY n DESC LIMIT 2", &[("batch.max_records", 1000.into())]);

    let register = fixture.run(&job, NEVER).await.unwrap();
    assert_eq!(read_table(&job), "n | 2999 | 2998");
    let largest = register.stats.iter().filter_map(|stats| stats.state_bytes).max().unwrap();
    assert!(largest < 1000, "{largest} bytes");
}

#[tokio::test]
async fn a_failed_expression_stops_the_job_until_it_is_corrected_or_tolerated() {
    let sql = "SELECT shop, 10 / sum(n) AS x FROM source GROUP BY shop";
    let fixture = Fixture::new();
    let error = fixture.run(&fixture.job(sql, &[]), NEVER).await.unwrap_err();
    let expected = r#"aggregate: column `x`: division by zero, in the group {"shop":"south","sum":0}"#;
    assert!(error.is_final() && error.to_string().starts_with(expected), "{error}");

    let corrected = fixture.job(&sql.replace("sum(n)", "nullif(sum(n), 0)"), &[]);
    assert_eq!(fixture.run(&corrected, NEVER).await.unwrap().totals.records, 6);
    assert_eq!(read_table(&corrected), "shop,x | north,1 | south, | west,");

    let fixture = Fixture::new();
    let job = fixture.job(sql, &[("source.on_bad_record", "dead_letter".into())]);
    assert_eq!(fixture.run(&job, NEVER).await.unwrap().totals.bad_records, 1);
    assert_eq!(read_table(&job), "shop,x | north,1 | west,");
    let mut letters = fs::read_dir(fixture.dir.path().join("state/dead-letters")).unwrap();
    let letter = fs::read_to_string(letters.next().unwrap().unwrap().path()).unwrap();
    assert!(letter.contains("division by zero") && letter.contains("south"), "{letter}");
}

#[tokio::test]
async fn a_job_that_a_release_began_keeps_writing_updates_and_says_so() {
    let fixture = Fixture::new();
    let job = fixture.job("SELECT shop AS s, sum(n) AS n FROM source GROUP BY shop", &[]);
    fixture.run_until(&job.with_rules(Rules::V2), 1).await;

    fixture.run(&job, NEVER).await.unwrap();
    assert_eq!(read_table(&job), "s,n | north,1 | south,2 | north,5 | west,0 | north,10 | south,0");
    assert!(fixture.notes(&job).await.contains("only a key's last row is final"));
}

#[tokio::test]
async fn records_and_groups_are_ranked_for_each_key() {
    assert_results(&[
        (
            "SELECT shop, n FROM source QUALIFY row_number() OVER (PARTITION BY shop ORDER BY t DESC) = 1",
            "shop,n | north,1 | south,-2 | west,",
        ),
        (
            "SELECT third * 3 AS n FROM (SELECT n / 3.0 AS third FROM source)
             QUALIFY row_number() OVER (ORDER BY third DESC) BETWEEN 2 AND 3",
            "n | 4 | 2",
        ),
        (
            "SELECT shop, row_number() OVER (PARTITION BY length(shop) ORDER BY avg(n)) AS place FROM source
             GROUP BY shop QUALIFY place <= 2",
            "shop,place | west,1 | south,1 | north,2",
        ),
    ])
    .await;
}

#[tokio::test]
async fn top_rows_survive_restarts_and_are_written_only_when_they_change() {
    for (order, count, expected) in [
        ("t DESC", 1, "north,1,1 | south,2,1 | west,,1 | south,-2,1"),
        ("n", 2, "north,1,1 | south,2,1 | north,1,1 | north,4,2 | west,,1 | south,-2,1 | south,2,2"),
    ] {
        let sql = format!(
            "SELECT shop, n, row_number() OVER (PARTITION BY shop ORDER BY {order}) AS place FROM source
             QUALIFY place <= {count}"
        );
        let fixture = Fixture::new();
        let job = fixture.job(&sql, &[("source.finite", false.into())]);
        for batch in 1..=3 {
            fixture.run_until(&job, batch).await;
        }
        assert_eq!(read_table(&job), format!("shop,n,place | {expected}"));
    }
}

#[tokio::test]
async fn a_lookup_gives_a_row_for_each_match_of_its_condition() {
    let fixture = Fixture::new();
    fs::write(fixture.dir.path().join("tiers.csv"), "shop,n\nnorth,2\nsouth,0\nnorth,5\n").unwrap();
    let table = "path = 'tiers.csv'\nkey = ['shop', 'n']\ncolumns = [{ name = 'n', type = 'int' }]";
    let job = fixture.job(
        "SELECT s.n, a.n AS reached, b.n AS same FROM source s
         LEFT JOIN tiers a ON s.shop = a.shop AND s.n >= a.n LEFT JOIN tiers b ON s.shop = b.shop AND s.n = b.n
         WHERE s.n > 0 ORDER BY 1, 2",
        &[("tables.tiers", toml::Value::Table(toml::from_str(table).unwrap()))],
    );
    fixture.run(&job, NEVER).await.unwrap();
    assert_eq!(read_table(&job), "n,reached,same | 1,, | 2,0, | 4,2, | 5,2,5 | 5,5,5");
}

#[tokio::test]
async fn a_job_that_becomes_endless_writes_what_it_has_withheld() {
    for group_by in ["shop", "shop, expire_after(INTERVAL '1 minute')"] {
        let sql = format!("SELECT shop, count(*) FROM source GROUP BY {group_by}");
        let fixture = Fixture::new();
        fixture.run_until(&fixture.job(&sql, &[]), 1).await;

        let endless = fixture.job(&sql, &[("source.finite", false.into())]);
        assert_eq!(read_table(&endless), "");
        fixture.run_until(&endless, 2).await;
        assert_eq!(read_table(&endless), "shop,count | north,2 | south,1 | west,1");

        fixture.run_until(&endless, 3).await;
        // The last record of `north` is a month old.
        let (updates, late) = if group_by == "shop" { ("north,3 | south,2", 0) } else { ("south,1", 1) };
        assert_eq!(read_table(&endless), format!("shop,count | north,2 | south,1 | west,1 | {updates}"));

        let stored: Register = serde_json::from_slice(&fixture.read_register().await.unwrap()).unwrap();
        assert_eq!(stored.totals.dropped_late, late);
    }
}

#[tokio::test]
async fn a_job_that_becomes_finite_ends_with_all_totals_and_says_so() {
    let sql = "SELECT shop, count(*) FROM source GROUP BY shop";
    let fixture = Fixture::new();
    fixture.run_until(&fixture.job(sql, &[("source.finite", false.into())]), 1).await;

    let finite = fixture.job(sql, &[]);
    fixture.run(&finite, NEVER).await.unwrap();
    assert_eq!(read_table(&finite), "shop,count | north,1 | south,1 | north,3 | south,2 | west,1");
    assert!(fixture.notes(&finite).await.contains("before it became finite"));
}

#[tokio::test]
async fn nothing_expires_in_a_finite_job() {
    let fixture = Fixture::new();
    let sql = "SELECT shop, count(*) FROM source GROUP BY shop, expire_after(INTERVAL '1 second')";
    let job = fixture.job(sql, &[("source.event_time.watermark_delay", "1s".into())]);
    fixture.run_until(&job, 2).await;

    fixture.run(&job, NEVER).await.unwrap();
    assert_eq!(read_table(&job), "shop,count | north,3 | south,2 | west,1");
    assert_eq!(fixture.notes(&job).await.lines().filter(|note| note.contains("finite")).count(), 1);
}

#[tokio::test]
async fn a_savepoint_holds_withheld_rows_and_every_accumulator() {
    let sql = "SELECT shop, var_pop(n), median(n), max_by(n, price), string_agg(n, '+'), sum(n / 3.0) * 3 AS x \
               FROM source WHERE shop = 'north' GROUP BY shop";
    let fixture = Fixture::new();
    let first = fixture.job(sql, &[]);
    fixture.run_until(&first, 2).await;
    let publish_only = DriverOptions { publish_only: true, ..DriverOptions::default() };
    run_with(&first, &fixture.register, NEVER, publish_only).await.unwrap();
    let savepoint = fixture.dir.path().join("savepoint");
    take(&first, &savepoint, Duration::ZERO, async || fixture.read_register().await).await.unwrap();

    let changes = [("name", "second"), ("sink.path", "out-second"), ("checkpoint.path", "state-second")];
    let second = fixture.job(sql, &changes.map(|(key, value)| (key, value.into())));
    let options = DriverOptions { savepoint: Some(savepoint), ..DriverOptions::default() };
    run_with(&second, &MemoryRegister::default(), NEVER, options).await.unwrap();
    assert_eq!(
        read_table(&second),
        "shop,var_pop,median,max_by,string_agg,x | north,2.888888888888889,4.0,1,5+4+1,10"
    );
}
