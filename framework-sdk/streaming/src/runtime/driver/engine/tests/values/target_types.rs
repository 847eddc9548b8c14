//! Tests of values that are converted for the columns of a table in PostgreSQL: local times, arrays and whole numbers.

use super::types::{create_input, run_job};
use crate::language::job::Job;
use crate::testing::Postgres as Server;

const TIMES: &str = "source.columns = [{ name = 'at', type = 'time' }]\nzone = 'Europe/Berlin'";
const DAYS: &str = "sql = \"SELECT date_trunc('day', at) AS day, count(*) AS n FROM source GROUP BY 1\"";

/// Runs a new job, and returns its notes about the table's columns.
async fn run(url: &str, name: &str, table: &str, settings: &str, lines: &str) -> Result<String, String> {
    let dir = create_input("a.jsonl", lines);
    let text = format!(
        "name = '{name}'\nslots = 1\ncheckpoint.path = 'state'\nsink.kind = 'postgres'\nsink.url = '{url}'\n\
         sink.table = '{table}'\nsource.kind = 'files'\nsource.path = 'in'\nsource.finite = true\n{settings}"
    );
    let job = Job::from_toml_str(&text).unwrap().with_base(dir.path()).unwrap();
    let notes = Box::pin(run_job(&job)).await?;
    Ok(notes.into_iter().filter(|note| note.contains("in the table")).collect())
}

async fn query(url: &str, text: &str) -> String {
    Vec::from_iter(Server::query(url, text).await.iter().map(|row| row.join(","))).join(" | ")
}

fn at(times: &[&str]) -> String {
    Vec::from_iter(times.iter().map(|time| format!("{{\"at\":\"{time}\"}}\n"))).concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_table_gets_local_times_and_keeps_their_zone() {
    let Some(server) = Server::start().await else { return };
    let url = server.url();
    let noon = at(&["2024-03-01 12:00:00", "2024-07-01 12:00:00"]);
    let windows = "source.event_time.column = 'at'\n\
                   sql = \"SELECT date_bin(INTERVAL '1 day', at) AS day, count(*) AS n FROM source GROUP BY 1\"";
    let wall_clock =
        "sql = \"SELECT date_trunc('day', at) AT TIME ZONE 'Europe/Berlin' AS day, 1 AS n FROM source\"";
    let cast = "sql = 'SELECT at::date::timestamp AS day, 1 AS n FROM source'";

    for (table, settings) in [("days", DAYS), ("windows", windows), ("clocks", wall_clock), ("casts", cast)] {
        query(&url, &format!("CREATE TABLE {table} (day timestamp PRIMARY KEY, n int)")).await;
        let settings = format!("{TIMES}\n{settings}\nsink.key = ['day']");
        for name in ["first", "second"] {
            assert_eq!(run(&url, &format!("{table}-{name}"), table, &settings, &noon).await.unwrap(), "");
            let rows = query(&url, &format!("SELECT * FROM {table} ORDER BY 1")).await;
            assert_eq!(rows, "2024-03-01 00:00:00,1 | 2024-07-01 00:00:00,1", "{table}");
        }
    }

    query(&url, "ALTER TABLE days RENAME TO renamed").await;
    let in_utc = format!("{}\n{DAYS}", TIMES.replace("Europe/Berlin", "UTC"));
    let note = run(&url, "utc", "renamed", &in_utc, &at(&["2024-12-01 12:00:00"])).await.unwrap();
    assert!(note.contains("in Europe/Berlin, not in UTC"), "{note}");
    assert_eq!(query(&url, "SELECT max(day) FROM renamed").await, "2024-12-01 01:00:00");

    query(&url, "TRUNCATE renamed").await;
    assert_eq!(run(&url, "emptied", "renamed", &in_utc, &at(&["2024-12-01 12:00:00"])).await.unwrap(), "");
    assert_eq!(query(&url, "SELECT day FROM renamed").await, "2024-12-01 00:00:00");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filled_table_keeps_utc_until_its_note_is_followed() {
    let Some(server) = Server::start().await else { return };
    let url = server.url();
    query(
        &url,
        "CREATE TABLE t (day timestamp PRIMARY KEY, n int); INSERT INTO t VALUES ('2024-02-29 23:00', 9)",
    )
    .await;
    let settings = format!("{TIMES}\n{DAYS}\nsink.key = ['day']");

    let note = run(&url, "old", "t", &settings, &at(&["2024-03-01 12:00:00"])).await.unwrap();
    assert_eq!(query(&url, "SELECT * FROM t").await, "2024-02-29 23:00:00,1");

    let command = note.split('`').find(|text| text.starts_with("SET")).unwrap();
    query(&url, &format!("{command}; ALTER TABLE t ALTER day TYPE timestamptz")).await;
    assert_eq!(run(&url, "new", "t", &settings, &at(&["2024-03-01 12:00:00"; 2])).await.unwrap(), "");
    assert_eq!(
        query(&url, "SELECT day AT TIME ZONE 'Europe/Berlin', n FROM t").await,
        "2024-03-01 00:00:00,2"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_hour_that_repeats_replaces_no_row() {
    let Some(server) = Server::start().await else { return };
    let url = server.url();
    query(&url, "CREATE TABLE keyed (at timestamp PRIMARY KEY); CREATE TABLE log (at timestamp)").await;
    let twice = at(&["2024-10-27T00:30:00Z", "2024-10-27T01:30:00Z"]);

    let note = run(&url, "keyed", "keyed", &format!("{TIMES}\nsink.key = ['at']"), &twice).await.unwrap();
    assert!(note.contains("in UTC, not in Europe/Berlin"), "{note}");
    assert_eq!(query(&url, "SELECT at::time FROM keyed ORDER BY 1").await, "00:30:00 | 01:30:00");

    assert_eq!(run(&url, "log", "log", TIMES, &twice).await.unwrap(), "");
    assert_eq!(query(&url, "SELECT at::time FROM log").await, "02:30:00 | 02:30:00");

    query(&url, "DELETE FROM log; ALTER TABLE log ADD UNIQUE (at); INSERT INTO log VALUES ('2000-01-01')")
        .await;
    let in_utc = format!("{}\nsink.key = ['at']", TIMES.replace("Europe/Berlin", "UTC"));
    let error = run(&url, "joins", "log", &in_utc, &twice).await.unwrap_err();
    assert!(error.contains("repeat keys when the clocks go back"), "{error}");

    // These clocks last went back in 2019.
    query(&url, "TRUNCATE keyed").await;
    let twice = at(&["2019-02-17T01:30:00Z", "2019-02-17T02:30:00Z"]);
    run(&url, "past", "keyed", &in_utc.replace("UTC", "America/Sao_Paulo"), &twice).await.unwrap();
    assert_eq!(query(&url, "SELECT count(*) FROM keyed").await, "2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_with_few_privileges_writes_utc_or_follows_the_record() {
    let Some(server) = Server::start().await else { return };
    let url = server.url();
    let as_writer = url.replace("user=tepui", "user=writer");
    let noon = at(&["2024-03-01 12:00:00"]);
    query(&url, "CREATE TABLE utc (at timestamp); CREATE TABLE berlin (at timestamp)").await;
    run(&url, "owner", "berlin", TIMES, &noon).await.unwrap();
    let setup = "CREATE ROLE writer LOGIN; GRANT SELECT, INSERT ON utc, berlin TO writer; \
                 GRANT SELECT, INSERT, UPDATE ON tepui_stream_commit TO writer";
    query(&url, setup).await;

    assert_eq!(run(&as_writer, "follows", "berlin", TIMES, &noon).await.unwrap(), "");
    assert_eq!(query(&url, "SELECT at::time FROM berlin").await, "12:00:00 | 12:00:00");

    let note = run(&as_writer, "unrecorded", "utc", TIMES, &noon).await.unwrap();
    assert!(note.contains("in UTC, not in Europe/Berlin"), "{note}");
    assert_eq!(query(&url, "SELECT at::time FROM utc").await, "11:00:00");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn arrays_and_whole_numbers_arrive_however_a_batch_is_loaded() {
    let Some(server) = Server::start().await else { return };
    let url = server.url();
    query(&url, "CREATE DOMAIN matrix AS int[]").await;
    let settings = "zone = 'Europe/Berlin'\nsource.on_bad_record = 'skip'\n\
        source.columns = [{ name = 'n', type = 'float' }, { name = 'texts', type = 'json' }, \
        { name = 'ints', type = 'json' }, { name = 'docs', type = 'json' }, { name = 'times', type = 'json' }]";
    let texts = r#"["a,b", "{\"q\"}", "\\\t\n", "NULL", null, "", "é"]"#;
    let good = format!(
        "{{\"n\":2.0,\"texts\":{texts},\"ints\":[[1,2.0],[3,null]],\"docs\":[\"a\",[1],{{}}],\
         \"times\":[\"2024-02-29T23:00:00Z\"]}}\n"
    );
    let rejected = "{\"n\":2.5}\n{\"ints\":[[1],[2,3]]}\n{\"texts\":[\"\\u0000\"]}\n{\"texts\":7}\n";

    for (table, lines, count) in [
        ("inline", good.clone(), 1),
        ("copied", good.repeat(4000), 4000),
        ("ranges", good.clone() + rejected, 1),
    ] {
        let columns = "n bigint, texts varchar(9)[], ints matrix, docs jsonb[], times timestamp[]";
        query(&url, &format!("CREATE TABLE {table} ({columns})")).await;
        run(&url, table, table, settings, &lines).await.unwrap();

        let select = format!(
            "SELECT count(*), n, to_jsonb(texts) = '{texts}', ints, to_jsonb(docs), times[1] FROM {table} \
             GROUP BY 2, 3, 4, 5, 6"
        );
        let expected = format!("{count},2,t,{{{{1,2}},{{3,NULL}}}},[\"a\", [1], {{}}],2024-03-01 00:00:00");
        assert_eq!(query(&url, &select).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_local_time_in_a_column_of_instants_has_a_note() {
    let Some(server) = Server::start().await else { return };
    let url = server.url();
    let noon = at(&["2024-07-01 12:00:00"]);

    for (table, value, is_noted, stored) in [
        ("shifted", "at AT TIME ZONE 'Europe/Berlin'", true, "12:00:00"),
        ("grouped", "date_trunc('hour', max(at AT TIME ZONE 'Europe/Berlin'))", true, "12:00:00"),
        ("plain", "at", false, "10:00:00"),
        ("back", "at AT TIME ZONE 'Europe/Berlin' AT TIME ZONE 'Europe/Berlin'", false, "10:00:00"),
        ("utc", "at AT TIME ZONE 'UTC'", false, "10:00:00"),
    ] {
        query(&url, &format!("CREATE TABLE {table} (c timestamptz)")).await;
        let settings = format!("{TIMES}\nsql = \"SELECT {value} AS c FROM source\"");
        let note = run(&url, table, table, &settings, &noon).await.unwrap();
        assert_eq!(note.contains("without `AT TIME ZONE`"), is_noted, "{value}: {note}");
        assert_eq!(query(&url, &format!("SELECT (c AT TIME ZONE 'UTC')::time FROM {table}")).await, stored);
    }
}
