//! Python functions in SQL statements.

use std::fs;

use super::{Fixture, JOB, run};
use crate::language::job::{Job, JobError};

const CODE: &str = "
def half(n):
    with open('calls', 'a') as file:
        file.write('.')
    assert n % 2 == 0
    return n // 2
def Show(*values): return ' '.join(map(str, values))
def odd(n): return None if n == 0 else n % 2 == 1
def upto(n): return list(range(n))
def length(n): return -n
def twice(r): return [r, r]
";
const FUNCTIONS: &str =
    "python.functions = { half = 'int', Show = 'text', odd = 'bool', upto = 'json', length = 'int' }";
const TABLE: &str = "tables.t = { path = 't.csv', key = 'k', columns = [{ name = 'v' }] }";

fn write_job(sql: &str) -> String {
    let others: Vec<&str> = JOB.lines().filter(|line| !line.starts_with("operators")).collect();
    format!("sql = \"{sql}\"\n{FUNCTIONS}\n{TABLE}\n{}", others.join("\n"))
}

fn plan(sql: &str) -> Result<Job, JobError> {
    Job::from_toml_str(&write_job(sql))
}

/// Returns the rows for the numbers below `count`, the bad records and the calls of `half`.
async fn query(sql: &str, count: u32) -> Option<(String, u64, u64)> {
    let fixture = Fixture::new(CODE, count)?;
    fixture.write("t.csv", "k,v\n1,one\n");
    fixture.write("calls", "");
    let job = plan(sql).map_err(|error| format!("{sql}: {error}")).unwrap();
    let job = job.with_base(fixture.0.path()).unwrap();

    let totals = Box::pin(run(&job)).await.unwrap().totals;
    let calls = fs::metadata(fixture.0.path().join("calls")).unwrap().len();
    Some((fixture.read_rows().join(";"), totals.bad_records, calls))
}

#[tokio::test]
async fn a_function_can_be_called_wherever_a_record_is_at_hand() {
    for (sql, rows) in [
        ("SELECT show(), show(n, 'a', n + 0.5, NULL) AS s FROM source WHERE n = 1", "\"\",1 a 1.5 None"),
        ("SELECT * FROM source WHERE odd(n)", "1;3"),
        ("SELECT n FROM source WHERE NOT odd(n)", "2"),
        ("SELECT length(n) AS n, length(length(n)) + n AS m FROM source WHERE n > 1", "-2,4;-3,6"),
        (
            "SELECT odd(n), sum(length(n)) FROM source WHERE n > 0 GROUP BY odd(n) ORDER BY 2",
            "true,-4;false,-2",
        ),
        ("SELECT n FROM source ORDER BY length(n) LIMIT 2", "3;2"),
        ("SELECT DISTINCT odd(n + 1) FROM source", "true;false"),
        ("SELECT n, v FROM source JOIN t ON t.k = show(n - 2)", "3,one"),
        ("SELECT n, e FROM source, unnest(upto(n)) AS u(e INT) WHERE length(n) = -2", "2,0;2,1"),
        ("SELECT length(n) FROM twice(source) AS w(n BIGINT) WHERE odd(n)", "-1;-1;-3;-3"),
        ("SELECT length(n) FROM (SELECT length(n) AS n FROM source) WHERE n < -2", "3"),
        (
            "SELECT show(a), b * 3 FROM (SELECT q AS a, q AS b FROM (SELECT n / 3.0 AS q FROM source WHERE n = 1))",
            "0.333333,1",
        ),
        ("SELECT show(q), q * 3 FROM (SELECT n / 3.0 AS q FROM source WHERE n = 1)", "0.333333,1"),
        ("SELECT sum(q) FROM (SELECT 1 / 3.0 AS q, n FROM source) WHERE n > 0 AND show(q) <> ''", "1"),
        (
            "SELECT if(q > 0, show(q), 'no'), q * 3 FROM (SELECT n / 3.0 AS q FROM source WHERE n < 2)",
            "no,0;0.333333,1",
        ),
    ] {
        let Some(result) = query(sql, 4).await else { return };
        assert_eq!(result, (rows.to_owned(), 0, 0), "{sql}");
    }
}

#[tokio::test]
async fn a_function_is_called_once_and_only_where_its_result_is_needed() {
    for (sql, rows, calls) in [
        ("SELECT half(n), half(n) + 1 AS m FROM source WHERE n % 2 = 0 AND half(n) > 0", "1,2", 2),
        ("SELECT n FROM source WHERE odd(n) OR half(n) = 0", "0;1;3", 2),
        ("SELECT n % 2 = 0 AND half(n) = 1 FROM source", "false;false;true;false", 2),
        (
            "SELECT CASE WHEN odd(n) THEN 9 WHEN n > 0 THEN half(4 / n) ELSE half(n) END FROM source",
            "0;9;1;9",
            2,
        ),
        ("SELECT CASE n WHEN 2 THEN half(n) ELSE 9 END FROM source", "9;9;1;9", 1),
        ("SELECT if(odd(n), 9, half(n)) FROM source", "0;9;1;9", 2),
        ("SELECT coalesce(nullif(n, 2), half(n)) FROM source", "0;1;1;3", 1),
        ("SELECT sum(half(n)) FILTER (WHERE n % 2 = 0) FROM source", "1", 2),
    ] {
        let Some(result) = query(sql, 4).await else { return };
        assert_eq!(result, (rows.to_owned(), 0, calls), "{sql}");
    }
}

#[tokio::test]
async fn results_stay_with_their_records_among_bad_ones() {
    let Some(result) = query("SELECT n, length(n), half(n), show(n) FROM source", 5000).await else { return };
    let rows: Vec<String> = (0..5000).step_by(2).map(|n| format!("{n},{},{},{n}", -n, n / 2)).collect();
    assert!(result == (rows.join(";"), 2500, 5000));
}

#[tokio::test]
async fn a_record_keeps_its_event_time_through_a_call() {
    let Some(fixture) = Fixture::new(CODE, 0) else { return };
    let lines = (1..=4).map(|n| format!("{{\"n\":{n},\"t\":\"2024-01-01T00:0{n}:00Z\"}}\n"));
    fixture.write("in/a.jsonl", &lines.collect::<String>());
    fixture.write("t.csv", "k,v\n");

    let sql = "SELECT odd(n), sum(length(n)) FROM source GROUP BY date_bin(INTERVAL '3 minutes', t), 1";
    let time = "{ name = 't', type = 'time' }]\nevent_time.column = 't'";
    let text = write_job(sql).replace("type = 'int' }]", &format!("type = 'int' }}, {time}"));
    let job = Job::from_toml_str(&text).unwrap().with_base(fixture.0.path()).unwrap();
    Box::pin(run(&job)).await.unwrap();

    let mut rows = fixture.read_rows();
    rows.sort();
    let expected = [
        "2024-01-01T00:00:00Z,2024-01-01T00:03:00Z,false,-2",
        "2024-01-01T00:00:00Z,2024-01-01T00:03:00Z,true,-1",
        "2024-01-01T00:03:00Z,2024-01-01T00:06:00Z,false,-4",
        "2024-01-01T00:03:00Z,2024-01-01T00:06:00Z,true,-3",
    ];
    assert_eq!(rows, expected);
}

#[test]
fn a_call_that_cannot_run_names_the_form_that_can() {
    for (sql, advice) in [
        ("SELECT half(count(*)) FROM source", "`half`: a Python function runs on the stream's records"),
        ("SELECT half(n), count(*) FROM source GROUP BY n", "repeat the call in GROUP BY"),
        ("SELECT n FROM source JOIN t ON t.k = n AND odd(v)", "before or after a join"),
        ("SELECT half(n => 1) FROM source", "only expressions, without names"),
        ("SELECT undeclared(n) FROM source", "declare its result type in `python.functions`"),
    ] {
        let error = plan(sql).unwrap_err().to_string();
        assert!(error.contains(advice), "{sql}: {error}");
    }
}

#[test]
fn state_is_tied_to_the_arguments() {
    let hash = |call: &str| {
        plan(&format!("SELECT sum({call}) FROM (SELECT n, n + 1 AS m FROM source)")).unwrap().topology_hash()
    };
    assert_ne!(hash("half(n)"), hash("half(m)"));
}
