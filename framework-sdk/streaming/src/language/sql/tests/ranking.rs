//! Tests of `row_number()` over records and groups.

use super::{DESCRIPTION, assert_plans, job, plan, with_sql};
use crate::language::job::Signature;

const LATEST: &str = "row_number() OVER (PARTITION BY carrier ORDER BY time_hour DESC)";

#[test]
fn qualify_and_a_subquery_have_one_translation() {
    let rows = "operators = []
        aggregate.keys = ['carrier']
        aggregate.rows = { n = 3, as = 'n', columns = ['fare'], by = [{ column = 'time_hour', descending = true }] }";
    let numbered = format!("SELECT carrier, fare, {LATEST} AS n FROM source");
    for sql in [
        format!("{numbered} QUALIFY n <= 3"),
        format!("{numbered} QUALIFY 4 > {LATEST}"),
        format!("SELECT * FROM ({numbered}) WHERE n < 4"),
        format!("WITH t AS ({numbered} QUALIFY n < 9) SELECT * FROM t WHERE n <= 3"),
    ] {
        assert_plans(&[(sql.as_str(), rows)]);
    }
}

#[test]
fn groups_are_filtered_before_and_after_they_are_ranked() {
    assert_plans(&[(
        "SELECT *, row_number() OVER (PARTITION BY window_start, window_end, late ORDER BY n) AS place
         FROM (SELECT late, carrier, count(*) AS n FROM source GROUP BY 1, 2, date_bin(INTERVAL '1 day', time_hour))
         WHERE n > 1 QUALIFY place = 2",
        "operators = []
         window.size = '1d'
         [aggregate]
         keys = ['late', 'carrier']
         values = [{ function = 'count', as = 'n' }]
         having = 'n > 1'
         rank = { n = 2, as = 'place', partition = ['late'], by = [{ column = 'n' }] }
         filter = 'place == 2'",
    )]);
}

#[test]
fn a_ranking_without_a_bound_or_with_retractions_is_refused() {
    for (sql, expected) in [
        ("SELECT # FROM source", "needs a limit"),
        ("SELECT * FROM source QUALIFY # > 1", "needs a limit"),
        ("SELECT * FROM source QUALIFY # = 1 OR late", "needs a limit"),
        ("SELECT * FROM source QUALIFY # <= 10001", "needs a limit"),
        ("SELECT * FROM source WHERE # = 1", "only in the SELECT list"),
        ("SELECT * FROM source QUALIFY # <= 2", "select the row's number"),
        ("SELECT # FROM source QUALIFY row_number() OVER () = 1", "only once"),
        ("SELECT * FROM (SELECT * FROM source QUALIFY # = 1) QUALIFY # = 1", "only once"),
        ("SELECT count(*) FROM (SELECT * FROM source QUALIFY # = 1)", "cannot follow the row_number()"),
        (
            "SELECT carrier FROM source GROUP BY 1, session(time_hour, INTERVAL '1 hour')
             QUALIFY row_number() OVER (PARTITION BY window_start, carrier ORDER BY count(*)) = 1",
            "complete at the same time",
        ),
        ("SELECT * FROM source QUALIFY row_number() OVER (ORDER BY proctime()) = 1", "event_time()"),
        (
            "SELECT row_number() OVER (PARTITION BY late, expire_after(INTERVAL '1 day')) AS n FROM source QUALIFY n < 3",
            "only one row for each key",
        ),
    ] {
        let error = plan(&sql.replace('#', LATEST)).unwrap_err();
        assert!(error.contains(expected), "{sql}: {error}");
    }
}

#[test]
fn a_sink_key_that_ranked_rows_could_share_is_refused() {
    let records = format!("SELECT carrier AS c, fare, {LATEST} AS n FROM source");
    let groups = "SELECT window_start, late, carrier,
                  row_number() OVER (PARTITION BY window_start, late ORDER BY count(*)) AS n
                  FROM source GROUP BY late, carrier, date_bin(INTERVAL '1 day', time_hour)";
    for (sql, limit, key, missing) in [
        (records.as_str(), 1, "'c'", None),
        (records.as_str(), 1, "'fare'", Some("c")),
        (records.as_str(), 2, "'c', 'n'", None),
        (records.as_str(), 2, "'c', 'fare'", Some("n")),
        (groups, 1, "'late'", None),
        (groups, 2, "'window_start', 'late', 'n'", None),
        (groups, 2, "'window_start', 'late', 'carrier'", None),
        (groups, 2, "'window_start', 'late'", Some("n")),
        (groups, 2, "'window_start', 'n'", Some("late")),
        (groups, 2, "'late', 'n'", Some("window_start")),
    ] {
        let description = DESCRIPTION.replace("'files'\npath = 'out'", &format!("'register'\nkey = [{key}]"));
        let error = job(&with_sql(&description, &format!("{sql} QUALIFY n <= {limit}"))).err();
        let start = error.map(|error| error.to_string().split(", so").next().unwrap().to_owned());
        assert_eq!(start, missing.map(|name| format!("sink.key: lacks `{name}`")), "{limit}, {key}");
    }
}

#[test]
fn the_state_outlasts_only_changes_that_keep_its_rows() {
    let sign = |sql: &str| Signature::of(&job(&with_sql(DESCRIPTION, sql)).unwrap());
    let sql = format!("SELECT carrier, fare, late, {LATEST} AS n FROM source QUALIFY n <= 2");
    for (old, new, expected) in [
        ("fare, late", "late, fare * 2 AS twice", ""),
        ("fare, late", "dep_delay, late", "aggregate.rows.columns"),
        ("<= 2", "<= 3", "aggregate.rows.n"),
        ("time_hour", "fare", "aggregate.rows.by"),
    ] {
        let conflicts = sign(&sql).find_conflicts(&sign(&sql.replace(old, new)), true);
        assert_eq!(conflicts.into_iter().map(|conflict| conflict.key).collect::<String>(), expected);
    }
}
