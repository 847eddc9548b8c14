//! Tests of what follows `GROUP BY`: expressions over aggregates, default names, outer queries, `ORDER BY` and `LIMIT`.

use toml::Table;

use super::{DESCRIPTION, assert_plans, job, with_sql};
use crate::language::job::Job;

fn plan_finite(sql: &str) -> Result<Job, String> {
    let description = DESCRIPTION.replace("path = 'in'", "path = 'in'\nfinite = true");
    job(&with_sql(&description, sql)).map_err(|error| error.to_string())
}

#[test]
fn expressions_over_groups_become_a_selection() {
    assert_plans(&[
        (
            "SELECT round(avg(fare), 2) AS mean, count(*) AS n FROM source GROUP BY carrier HAVING max(fare) > 1",
            "operators = []
             [aggregate]
             keys = ['carrier']
             having = 'max > 1'
             select = [{ map = 'round(avg, 2)', as = 'mean' }, { column = 'n' }]
             values = [
                { function = 'count', as = 'n' },
                { function = 'avg', column = 'fare', as = 'avg' },
                { function = 'max', column = 'fare', as = 'max' },
             ]",
        ),
        ("SELECT carrier FROM source GROUP BY 1", "operators = []\naggregate.keys = ['carrier']"),
        (
            "SELECT n FROM (
                SELECT count(*) AS n FROM source GROUP BY carrier, date_bin(INTERVAL '1 day', time_hour)
                QUALIFY row_number() OVER (PARTITION BY window_start ORDER BY sum(dep_delay) / n DESC) <= 2
             ) t WHERE n > 5",
            "operators = []
             window.size = '1d'
             [aggregate]
             keys = ['carrier']
             top = { by = 'sum * 1.0 / n', n = 2 }
             filter = 'n > 5'
             select = [{ column = 'n' }]
             values = [{ function = 'count', as = 'n' }, { function = 'sum', column = 'dep_delay', as = 'sum' }]",
        ),
        (
            "SELECT percentile_disc(0.9) WITHIN GROUP (ORDER BY fare DESC) AS p, arg_max(carrier, fare) AS c,
                    string_agg(carrier, '; ' ORDER BY fare) AS s FROM source",
            "operators = []
             aggregate = { keys = [], values = [
                { function = 'percentile_disc', column = 'fare', fraction = 0.9, descending = true, as = 'p' },
                { function = 'max_by', column = 'carrier', by = 'fare', as = 'c' },
                { function = 'string_agg', column = 'carrier', by = 'fare', separator = '; ', as = 's' },
             ] }",
        ),
    ]);
}

#[test]
fn a_new_expression_over_the_same_aggregates_keeps_the_state() {
    let hash = |list: &str| {
        plan_finite(&format!("SELECT {list} FROM source GROUP BY carrier")).unwrap().topology_hash()
    };
    assert_eq!(hash("carrier, count(*) AS n"), hash("count(*) AS n, count(*) * 2 AS twice, upper(carrier)"));
}

#[test]
fn columns_without_a_name_get_that_of_postgresql() {
    let day = "FROM source GROUP BY date_bin(INTERVAL '1 day', time_hour)";
    for (sql, expected) in [
        ("SELECT count(*), sum(fare), SUM(dep_delay), sum(1) AS sum_1 FROM source", "count sum sum_2 sum_1"),
        (
            "SELECT fare + 1, -fare, fare::text, fare, fare, (abs(fare))::text FROM source",
            "?column? ?column?_1 fare_1 fare fare_2 abs",
        ),
        ("SELECT 1::bigint, CASE WHEN late THEN 1 END, trim(carrier) FROM source", "int8 case btrim"),
        (
            "SELECT EXTRACT(HOUR FROM time_hour), CASE WHEN late THEN 1 ELSE fare END FROM source",
            "extract fare",
        ),
        (&format!("SELECT count(*) {day}"), "window_start window_end count"),
        (&format!("SELECT window_end, count(*) {day}"), "window_start window_end count"),
        (&format!("SELECT count(*), window_end {day}"), "count window_end"),
        (&format!("SELECT date_bin(INTERVAL '1 day', time_hour) AS day {day}"), "day"),
    ] {
        let names: Vec<String> =
            plan_finite(sql).unwrap().output_columns().into_iter().map(|c| c.name).collect();
        assert_eq!(names.join(" "), expected, "{sql}");
    }
}

#[test]
fn sorts_and_limits_become_the_order() {
    for (sql, expected) in [
        (
            "SELECT fare FROM source ORDER BY 1 DESC LIMIT 5",
            "by = [{ column = 'fare', descending = true }]\nlimit = 5",
        ),
        (
            "SELECT carrier FROM source ORDER BY fare * 2 NULLS FIRST, late OFFSET 3",
            "by = [{ column = 'sort_key', nulls = 'first' }, { column = 'late' }]\ndrop = ['sort_key', 'late']\noffset = 3",
        ),
        (
            "SELECT * FROM (SELECT fare FROM source LIMIT 5 OFFSET 1) t LIMIT 9 OFFSET 2",
            "limit = 3\noffset = 3",
        ),
        (
            "WITH t AS (SELECT carrier, count(*) AS n FROM source GROUP BY 1 ORDER BY n) SELECT carrier FROM t LIMIT 1",
            "by = [{ column = 'n' }]\ndrop = ['n']\nlimit = 1",
        ),
    ] {
        let description: Table = toml::from_str(plan_finite(sql).unwrap().as_toml()).unwrap();
        assert_eq!(description["order"].as_table(), Some(&toml::from_str(expected).unwrap()), "{sql}");
    }
}

#[test]
fn what_cannot_be_computed_is_an_error() {
    let groups = "(SELECT carrier, count(*) AS n FROM source GROUP BY 1) t";
    let doubled = (0..14).fold("SELECT sum(fare) AS x FROM source".to_owned(), |inner, _| {
        format!("SELECT x + x AS x FROM ({inner}) t")
    });
    for (sql, expected) in [
        ("SELECT * FROM (SELECT * FROM source LIMIT 5) t WHERE late", "`WHERE`: cannot follow the LIMIT"),
        ("SELECT * FROM (SELECT * FROM source LIMIT 5) t ORDER BY fare", "sorts only once"),
        ("(SELECT * FROM source LIMIT 5) ORDER BY fare", "sorts only once"),
        ("SELECT count(*) FROM (SELECT * FROM source LIMIT 5) t", "cannot follow the LIMIT"),
        (
            "SELECT * FROM (SELECT * FROM source ORDER BY fare) t LIMIT 5",
            "put ORDER BY in the query with LIMIT",
        ),
        (
            "SELECT DISTINCT ON (late, within(INTERVAL '1 hour')) * FROM source ORDER BY fare",
            "without within",
        ),
        ("SELECT DISTINCT carrier FROM source ORDER BY fare", "only its keys"),
        ("SELECT * FROM source LIMIT -1", "a whole number of rows"),
        ("SELECT * FROM source ORDER BY fare FETCH FIRST 1 ROW WITH TIES", "WITH TIES"),
        ("SELECT carrier FROM source GROUP BY 1 ORDER BY fare", "`fare`: must be in GROUP BY"),
        (&format!("SELECT * FROM {groups} JOIN carriers ON carrier = code"), "cannot follow the GROUP BY"),
        (&format!("SELECT DISTINCT n FROM {groups}"), "cannot follow the GROUP BY"),
        ("SELECT bit_or(fare) FROM source GROUP BY late", "`bit_or`: unknown function or aggregate"),
        ("SELECT array_agg(DISTINCT carrier ORDER BY fare) FROM source", "must name the aggregated value"),
        ("SELECT approx_quantile(carrier, 0.5) FROM source", "a numeric, time or interval column"),
        ("SELECT approx_quantile(fare, 95) FROM source", "a number from 0 to 1"),
        ("SELECT stddev(carrier) FROM source", "needs a numeric column, not text"),
        ("SELECT quantile_cont(fare, 95) FROM source", "a number from 0 to 1"),
        (
            "SELECT string_agg(DISTINCT carrier, ',' ORDER BY fare) FROM source",
            "must name the aggregated value",
        ),
        (&doubled, "than"),
    ] {
        let error = plan_finite(sql).unwrap_err();
        assert!(error.starts_with("sql: ") && error.contains(expected), "{sql}: {error}");
    }
}

#[test]
fn an_endless_job_cannot_be_sorted() {
    let sql =
        job(&with_sql(DESCRIPTION, "SELECT count(*) FROM source GROUP BY carrier ORDER BY 1")).unwrap_err();
    let keys = Job::from_toml_str(&format!("order.limit = 1\n{DESCRIPTION}")).unwrap_err();
    for error in [sql, keys].map(|error| error.to_string()) {
        assert!(
            error.contains("an endless stream cannot be sorted") && error.contains("source.finite"),
            "{error}"
        );
    }
}
