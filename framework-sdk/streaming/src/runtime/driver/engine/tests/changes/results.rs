//! Tests of results that must hold across restarts and changes: rewritten keys, local days and hours, exact decimals.

use std::fs;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::Fixture;
use crate::language::job::{Job, Rules};
use crate::language::time::{Zone, format_rfc3339_ms, parse_rfc3339_ms};
use crate::runtime::driver::{EngineError, Point};
use crate::runtime::environment::DriverOptions;
use crate::storage::register::StoredJob;
use crate::tools::change::{ChangePlan, PositionHolder};

const ENDLESS: &str = "source.finite = false\nbatch.max_records = 100";
const TIMES: &str = "source.columns = [{ name = 't', type = 'time' }]\nsource.event_time = { column = 't' }";
const AMOUNTS: &str = "source.columns = [{ name = 'x', type = 'decimal(18,8)' }]\nbatch.max_records = 2";

fn sql(statement: &str) -> String {
    format!("sql = \"{statement}\"")
}

impl Fixture {
    fn with_input(csv: &str) -> Self {
        let fixture = Self::new();
        fs::write(fixture.dir.path().join("in/a.csv"), csv).unwrap();
        fixture
    }

    async fn has_problem(&self, kind: &str) -> bool {
        self.stored().await["problems"].to_string().contains(kind)
    }

    async fn plan_change(&self, changes: &[&str]) -> ChangePlan {
        let stored = StoredJob::parse(&self.read_register().await.unwrap()).unwrap();
        ChangePlan::new(PositionHolder::Cluster, &stored, &self.job(changes))
    }
}

#[tokio::test]
async fn a_changed_aggregate_writes_all_its_keys_once_even_if_its_driver_dies() {
    let filtered = sql("SELECT n % 2 AS k, sum(n) AS s FROM source GROUP BY 1 HAVING sum(n) > 210");
    let all = sql("SELECT n % 2 AS k, sum(n) AS s FROM source GROUP BY 1");
    let in_cents = sql("SELECT n % 2 AS k, sum(n) * 100 AS s FROM source GROUP BY 1");
    let mut fixture = Fixture::new();
    fixture.run_until(&[ENDLESS, &filtered], Point::Published, 1).await;

    assert!(fixture.plan_change(&[ENDLESS, &all]).await.notes.concat().contains("all its keys again"));
    fixture.run_until(&[ENDLESS, &all], Point::BeforeCommit, 2).await;
    fixture.run_until(&[ENDLESS, &all], Point::Published, 2).await;
    assert_eq!(fixture.output("out"), "k,s 1,225 k,s 0,210 1,225");

    fs::write(fixture.dir.path().join("in/b.csv"), "n\n2\n").unwrap();
    fixture.run_until(&[ENDLESS, &all], Point::Published, 3).await;
    assert_eq!(fixture.output("out"), "k,s 1,225 k,s 0,210 1,225 k,s 0,212");

    let savepoint = Some(fixture.stop_with_savepoint(&[ENDLESS, &all]).await);
    let second = [ENDLESS, &in_cents, "name = 'second'\nsink.path = 'out2'\ncheckpoint.path = 'state2'"];
    let options = DriverOptions { savepoint, ..DriverOptions::default() };
    fixture.run_with(&second, options, Some((Point::Published, 1))).await.unwrap_err();
    assert_eq!(fixture.output("out2"), "k,s 0,21200 1,22500");
}

#[tokio::test]
async fn a_live_top_n_in_a_keyed_sink_gets_a_lower_limit_only_through_a_savepoint() {
    let top = |limit: u32| {
        let place = "row_number() OVER (ORDER BY sum(n) DESC) AS place";
        let query =
            sql(&format!("SELECT {place}, n % 5 AS k FROM source GROUP BY 2 QUALIFY place <= {limit}"));
        format!("{ENDLESS}\n{query}\nsink = {{ kind = 'register', key = ['place'] }}")
    };
    let mut fixture = Fixture::new();
    fixture.run_until(&[&top(3)], Point::Published, 1).await;

    assert!(fixture.plan_change(&[&top(4)]).await.accepted);
    let refusal = fixture.plan_change(&[&top(2)]).await.describe_refusal();
    assert!(refusal.starts_with("`aggregate.rank.n` (was 3, now 2)") && refusal.contains("savepoint"));
    assert!(matches!(fixture.finish(&[&top(2)]).await, Err(EngineError::OtherTopology { .. })));

    let savepoint = Some(fixture.stop_with_savepoint(&[&top(3)]).await);
    let second: [&str; 2] = [&top(2), "name = 'second'\ncheckpoint.path = 'state2'"];
    let options = DriverOptions { savepoint, ..DriverOptions::default() };
    let error = fixture.run_with(&second, options, Some((Point::Published, 1))).await.unwrap_err();
    assert!(matches!(error, EngineError::Stopped(_)), "{error}");
}

#[tokio::test]
async fn state_under_rules_3_adopts_only_corrections_that_do_not_affect_it() {
    for (value, is_affected) in [("n", false), ("n::decimal(18,8)", true)] {
        let query = sql(&format!("SELECT sum({value}) AS s FROM source"));
        let fixture = Fixture::new();
        fixture.run_until(&[&query], Point::Planned, 1).await;
        let mut stored = fixture.stored().await;
        stored["rules"] = "v3".into();
        stored["topology_hash"] = fixture.job(&[&query]).with_rules(Rules::V3).topology_hash().into();
        stored["signature"].take();
        fixture.register.replace(&stored);
        fixture.run_until(&[&query], Point::Published, 1).await;

        let plan = fixture.plan_change(&[&query, "rules = 3"]).await;
        assert_eq!(
            (plan.accepted, plan.rules, plan.missing_corrections.len()),
            (true, 3, usize::from(is_affected))
        );
        assert_eq!(fixture.plan_change(&[&query, "rules = 4"]).await.accepted, !is_affected);
        fixture.finish(&[&query, "rules = 3"]).await.unwrap();
        assert_eq!(fixture.output("out"), "s 435");
    }
}

#[tokio::test]
async fn a_plan_names_the_corrections_for_a_format_that_only_the_files_show() {
    let fixture = Fixture::new();
    fs::remove_file(fixture.dir.path().join("in/a.csv")).unwrap();
    fs::write(fixture.dir.path().join("in/a.jsonl"), "{\"n\":1}\n".repeat(30)).unwrap();
    fixture.run_until(&[], Point::Published, 1).await;
    let mut stored = fixture.stored().await;
    stored["rules"] = "v3".into();
    fixture.register.replace(&stored);

    let missing = fixture.plan_change(&[]).await.missing_corrections;
    assert!(missing.concat().contains("a JSON member that disappears"), "{missing:?}");
}

#[tokio::test]
async fn a_window_is_labeled_with_its_own_day() {
    for (keys, zone, expected) in [
        ("", ", 'Europe/Berlin'", "2024-03-01,2024-03"),
        ("zone = 'Europe/Berlin'", "", "2024-03-01,2024-03"),
        ("zone = 'UTC'", ", 'Europe/Berlin'", "2024-03-01,2024-03"),
        ("source.zone = 'America/New_York'", "", "2024-02-29,2024-02"),
    ] {
        let fixture = Fixture::with_input("t\n2024-02-29T23:30:00Z\n");
        let query = sql(&format!(
            "SELECT window_start::date AS d, to_char(window_start, 'YYYY-MM') AS m FROM source \
             GROUP BY date_bin(INTERVAL '1 day', t{zone})"
        ));
        fixture.finish(&[TIMES, keys, &query]).await.unwrap();
        assert_eq!(fixture.output("out"), format!("d,m {expected}"), "{keys}{zone}");
    }
}

#[tokio::test]
async fn windows_of_local_hours_survive_restarts_in_a_repeated_hour() {
    let times =
        ["03:59", "04:00", "05:30", "06:30", "12:59", "13:00"].map(|at| format!("2024-11-03T{at}:00Z\n"));
    for (window, expected) in [
        ("date_bin(INTERVAL '8 hours', t, 'America/New_York')", "16,1 0,4 8,1"),
        (
            "hop(t, INTERVAL '2 hours', INTERVAL '8 hours', 'America/New_York')",
            "16,1 18,4 20,4 22,4 0,4 2,2 4,2 6,2 8,1",
        ),
    ] {
        let query =
            sql(&format!("SELECT hour(window_start) AS h, count(*) AS n FROM source GROUP BY {window}"));
        let job = [TIMES, "batch.max_records = 1", &query];
        let fixture = Fixture::with_input(&format!("t\n{}", times.concat()));
        for (point, batch) in [(Point::Published, 2), (Point::Committed, 3), (Point::BeforeCommit, 5)] {
            fixture.run_until(&job, point, batch).await;
        }

        fixture.finish(&job).await.unwrap();
        assert_eq!(fixture.output("out").replace("h,n ", ""), expected, "{window}");
    }
}

#[tokio::test]
async fn the_latest_row_of_distinct_on_survives_restarts() {
    let query = sql("SELECT DISTINCT ON (n % 2) n FROM source ORDER BY n % 2, n DESC");
    let job = [ENDLESS, &query];
    let fixture = Fixture::new();
    fixture.run_until(&job, Point::Committed, 1).await;

    // Only the odd number is later than the row of its key.
    fs::write(fixture.dir.path().join("in/b.csv"), "n\n2\n31\n").unwrap();
    fixture.run_until(&job, Point::BeforeCommit, 2).await;
    fixture.run_until(&job, Point::Published, 2).await;
    assert_eq!(fixture.output("out"), "n 28 29 n 31");
}

#[tokio::test]
async fn the_origin_of_windows_is_in_the_declared_zone() {
    let query = |size: &str, origin: &str| {
        format!(
            "SELECT date_bin(INTERVAL '{size}', t, TIMESTAMPTZ '2024-01-01 {origin}') AS w FROM source GROUP BY 1"
        )
    };
    for (size, origin) in [("6 hours", "00:00"), ("6 hours", "00:00+01"), ("1 day", "00:00")] {
        let fixture = Fixture::with_input("t\n2024-02-29T23:30:00Z\n");
        fixture.finish(&[TIMES, "zone = 'Europe/Berlin'", &sql(&query(size, origin))]).await.unwrap();
        assert_eq!(fixture.output("out"), "w 2024-02-29T23:00:00Z", "{size}, {origin}");
    }

    let text = format!(
        "name = 'a'\nzone = 'Europe/Berlin'\nsource.kind = 'files'\nsource.path = '/in'\n{TIMES}\n{}",
        sql(&query("1 day", "00:00+01"))
    );
    let error = Job::from_toml_str(&text).unwrap_err().to_string();
    assert!(error.contains("without an offset"), "{error}");
}

#[tokio::test]
async fn an_ordered_local_log_has_its_true_times_however_it_is_cut() {
    let changes = [
        ("Europe/Berlin", "2024-10-27T01:00:00Z"),
        ("America/Santiago", "2024-04-07T03:00:00Z"),
        ("Australia/Lord_Howe", "2024-04-06T15:00:00Z"),
    ];
    for (seed, (name, change)) in (0..tepui_testkit::scale(6, 300)).zip(changes.iter().cycle()) {
        let mut rng = StdRng::seed_from_u64(seed);
        let zone = Zone::from_name(name).unwrap();
        let mut ms = parse_rfc3339_ms(change).unwrap() - 2 * 3_600_000;
        let mut log = "t\n".to_owned();
        let mut expected = Vec::new();
        for _ in 0..50 {
            ms += rng.random_range(0..600_i64) * 1000;
            let local = format_rfc3339_ms(zone.to_local_ms(ms)).replace('Z', "");
            let instant = format_rfc3339_ms(ms);
            log.push_str(if rng.random_bool(0.1) { &instant } else { &local });
            log.push('\n');
            expected.push(instant);
        }

        let records = rng.random_range(3..40_u64);
        let slots = rng.random_range(1..8_u32);
        let keys = format!("source.zone = '{name}'\nbatch.max_records = {records}\nslots = {slots}");
        let fixture = Fixture::with_input(&log);
        fixture.run_until(&[TIMES, &keys], Point::Committed, rng.random_range(1..=50 / records)).await;
        fixture.finish(&[TIMES, &keys]).await.unwrap();
        assert_eq!(fixture.output("out").replace("t ", ""), expected.join(" "), "seed {seed}");
        assert!(!fixture.has_problem("ambiguous_local_times").await, "seed {seed}");
    }
}

#[tokio::test]
async fn a_guessed_hour_is_a_problem() {
    let fixture = Fixture::with_input("t\n2024-10-27 01:00\n2024-10-27 02:00\n2024-10-27 03:00\n");
    fixture.finish(&[TIMES, "source.zone = 'Europe/Berlin'"]).await.unwrap();
    assert!(fixture.has_problem("ambiguous_local_times").await);
}

#[tokio::test]
async fn a_repeated_time_that_the_order_does_not_cover_is_a_problem() {
    let columns =
        "source.columns = [{ name = 't', type = 'time' }, { name = 'u', type = 'time', zone = 'CET' }]";
    for (keys, record, is_guess) in [
        ("", "2024-10-28T00:00:00Z,2024-10-27 02:30", true),
        ("", "2024-10-28T00:00:00Z,2024-10-27 02:30+02:00", false),
        ("zone = 'CET'", "2024-10-28T00:00:00Z,2024-10-27 02:30", true),
        ("zone = 'CET'", "2024-10-27T01:31:00Z,2024-10-27 02:30", false),
    ] {
        let fixture = Fixture::with_input(&format!("t,u\n{record}\n"));
        fixture.finish(&[TIMES, columns, keys]).await.unwrap();
        assert_eq!(fixture.has_problem("ambiguous_local_times").await, is_guess, "{keys}: {record}");
    }
}

#[tokio::test]
async fn a_repeated_time_in_a_lookup_table_is_a_problem_until_it_has_an_offset() {
    let table = "tables = { d = { path = 'd.csv', key = 'id', settle_time = '0s', columns = [\
                 { name = 't', type = 'time', zone = 'Europe/Berlin' }] } }";
    let changes = [ENDLESS, table, &sql("SELECT d.t FROM source JOIN d ON n = d.id")];
    let fixture = Fixture::new();
    for (batch, offset) in [(1, ""), (2, "+01:00")] {
        fs::write(fixture.dir.path().join("d.csv"), format!("id,t\n2,2024-10-27 02:30{offset}\n")).unwrap();
        fs::write(fixture.dir.path().join(format!("in/b{batch}.csv")), format!("n\n{batch}\n")).unwrap();
        fixture.run_until(&changes, Point::Published, batch).await;
        assert_eq!(fixture.has_problem("lookup_ambiguous_times").await, offset.is_empty());
    }
    assert_eq!(fixture.output("out"), "t 2024-10-27T00:30:00Z t 2024-10-27T01:30:00Z");
}

#[tokio::test]
async fn aggregates_and_parquet_keep_a_declared_scale() {
    for (statement, expected) in [
        ("SELECT sum(x) a, avg(x) b, min(x) c FROM source", "a,b,c 0.00012343,0.00004114333333,-0.00000001"),
        (
            "SELECT sum(DISTINCT x) a, avg(x) * 3 b, median(x) c FROM source",
            "a,b,c 0.00012344,0.00012343,-1e-8",
        ),
        ("SELECT x, count(*) n FROM source GROUP BY x ORDER BY x DESC", "x,n 0.00012345,1 -0.00000001,2"),
        ("SELECT DISTINCT x FROM source ORDER BY x", "x -0.00000001 0.00012345"),
    ] {
        let writer = Fixture::with_input("x\n0.00012345\n-0.00000001\n-1e-8\n");
        writer.finish(&[AMOUNTS, "sink.format = 'parquet'\nsink.roll_age = '1h'"]).await.unwrap();

        let path = format!("source.path = '{}'", writer.dir.path().join("out").display());
        let changes = [AMOUNTS, &path, &sql(statement)];
        let reader = Fixture::new();
        reader.run_until(&changes, Point::Committed, 1).await;
        reader.finish(&changes).await.unwrap();
        assert_eq!(reader.output("out"), expected);
    }
}

#[tokio::test]
async fn input_with_more_digits_than_declared_is_a_bad_record() {
    for (value, advice) in [
        ("0.000000001", "decimal(38,9)"),
        ("10000000000", "raise the first number"),
        ("1e-400", "would become 0"),
    ] {
        let error = Fixture::with_input(&format!("x\n{value}\n")).finish(&[AMOUNTS]).await.unwrap_err();
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[tokio::test]
async fn a_result_that_becomes_zero_is_a_problem_until_the_job_follows_the_remedy() {
    for value in ["n / 30000000.0", "min((n + 1) / 30000000.0)", "1.0 / count(*) / 3000000"] {
        let fixture = Fixture::new();
        fixture
            .run_until(&[ENDLESS, &sql(&format!("SELECT {value} AS x FROM source"))], Point::Published, 1)
            .await;
        assert!(fixture.has_problem("rounded_to_zero").await, "{value}");

        fs::write(fixture.dir.path().join("in/b.csv"), "n\n2\n").unwrap();
        let exact = sql(&format!("SELECT ({value})::decimal(38,18) AS x FROM source"));
        fixture.run_until(&[ENDLESS, &exact], Point::Published, 2).await;
        assert!(!fixture.has_problem("rounded_to_zero").await, "{value}");
        assert!(fixture.output("out").contains("x 0.0000000"), "{}", fixture.output("out"));
    }
}

#[tokio::test]
async fn a_float_that_underflows_before_or_after_an_aggregation_is_a_problem() {
    for (value, is_reported) in [
        ("min(exp(-1000 - n))", true),
        ("exp(-1000 * count(*))", true),
        ("max(n * 1e-200) * 1e-200", true),
        ("min(n * 1e-200) * 1e-200", false),
        ("1 / (1 + exp(-1000 * count(*)))", false),
    ] {
        let fixture = Fixture::new();
        let query = sql(&format!("SELECT count(*) AS c, {value} AS x FROM source"));
        fixture.run_until(&[ENDLESS, &query], Point::Published, 1).await;
        assert_eq!(fixture.has_problem("rounded_to_zero").await, is_reported, "{value}");
    }
}
