//! Translations that the jobs of release 0.1.0 depend on. That release planned with DataFusion 56.

use super::{assert_plans, plan};

#[test]
fn conditions_keep_their_form() {
    for (sql, expected) in [
        ("dep_delay = 1e3", "dep_delay == 1000"),
        ("dep_delay == +01_000", "dep_delay == 1000"),
        ("fare <> -.50 OR fare < 15e-3 OR fare > 2.", "fare != -0.50 or fare < 0.015 or fare > 2"),
        ("5 BETWEEN dep_delay AND fare", "dep_delay <= 5 and fare >= 5"),
        ("late AND (fare > 1 AND (fare < 2))", "late == true and fare > 1 and fare < 2"),
        ("late OR fare IN (1, 2)", "late == true or fare == 1 or fare == 2"),
        ("late AND fare IN (1)", "late == true and (fare == 1)"),
        ("NOT fare NOT BETWEEN 1 AND 2", "not not (fare >= 1 and fare <= 2)"),
        ("FALSE = Source.LATE", "late == false"),
        ("carrier IN ('it''s', $$a$$, E'\\x41')", "carrier == \"it's\" or carrier == 'a' or carrier == 'A'"),
        ("'2013-01-02'::timestamp(0) < time_hour", "time_hour > '2013-01-02 00:00Z'"),
        ("time_hour = TIMESTAMPTZ '2013-01-02 03:00:00+01:00'", "time_hour == '2013-01-02 03:00:00+01:00'"),
    ] {
        let job = plan(&format!("SELECT * FROM source WHERE {sql}")).unwrap();
        assert_eq!(job["operators"][0]["filter"].as_str(), Some(expected));
    }
    let job = plan(&format!("SELECT * FROM source WHERE {}", ["fare = 1"; 300].join(" OR ")));
    assert_eq!(
        job.unwrap(),
        plan(&format!("SELECT * FROM source WHERE fare IN ({})", ["1"; 300].join(","))).unwrap()
    );
}

#[test]
fn a_cast_to_json_that_is_ordered_still_gives_text() {
    for sql in [
        "SELECT max(CAST(carrier AS {type})) AS json FROM source",
        "SELECT min(j) AS m FROM (SELECT upper(carrier)::{type} AS j, fare AS json FROM source) t",
        "SELECT CAST(carrier AS {type}) AS j, count(*) AS n FROM source \
         GROUP BY 1, date_bin(INTERVAL '1 day', time_hour) \
         QUALIFY row_number() OVER (PARTITION BY window_start ORDER BY j DESC) <= 1",
    ] {
        let plan = |name: &str| plan(&sql.replace("{type}", name));
        assert_eq!(plan("JSON").unwrap(), plan("TEXT").unwrap(), "{sql}");
        assert!(plan("JSONB").is_err(), "{sql}");
    }
}

#[test]
fn intervals_keep_their_length() {
    for (sql, expected) in [
        ("'1' WEEK", "7d"),
        ("5 MINUTES", "5m"),
        ("'90'", "90s"),
        ("'1.5 Hours'", "90m"),
        ("'1 day -1h'", "23h"),
        ("'.25s'", "250ms"),
        ("'2000 us'", "2ms"),
        ("'0.5 month'", "15d"),
    ] {
        let job =
            plan(&format!("SELECT count(1) AS n FROM source GROUP BY date_bin(INTERVAL {sql}, time_hour)"));
        assert_eq!(job.unwrap()["window"]["size"].as_str(), Some(expected));
    }
}

#[test]
fn subqueries_keep_their_projections() {
    let fare = "operators = [{ project = [{ column = 'fare' }] }]";
    assert_plans(&[
        ("(SELECT ALL fare FROM source LIMIT ALL FOR UPDATE);", fare),
        ("SELECT source.fare FROM (SELECT * FROM source)", fare),
        ("WITH source AS (SELECT fare FROM source) SELECT * FROM source", fare),
        (
            "WITH RECURSIVE unused AS (SELECT 1), a AS (SELECT fare FROM source ORDER BY 1) SELECT a.* FROM a",
            fare,
        ),
        (
            "SELECT * FROM (SELECT fare FROM source ORDER BY late) t",
            "operators = [{ project = [{ column = 'fare' }, { column = 'late' }] }, { project = [{ column = 'fare' }] }]",
        ),
        (
            "WITH a(\"user\") AS (SELECT fare FROM source) SELECT user AS 'Fare' FROM a",
            "operators = [
                { project = [{ column = 'fare' }] },
                { project = [{ column = 'fare', as = 'user' }] },
                { project = [{ column = 'user', as = 'Fare' }] },
            ]",
        ),
        (
            "SELECT fare::timestamp AS fare FROM (SELECT fare::int AS fare FROM source) t",
            "operators = [
                { project = [{ column = 'fare', cast = 'int' }] },
                { project = [{ column = 'fare', cast = 'time' }] },
            ]",
        ),
    ]);
}

#[test]
fn joins_keep_their_column_order() {
    for (select, projection) in [
        ("* FROM s JOIN carriers c ON s.code = c.code", None),
        ("* FROM s JOIN carriers USING (code)", Some("fare code name")),
        ("* FROM s NATURAL JOIN carriers z", Some("code fare name")),
        ("* FROM s LEFT JOIN carriers z USING (code)", Some("code fare name")),
        ("code, c.name FROM (s LEFT JOIN carriers c USING (code))", Some("code name")),
        ("* FROM (SELECT * FROM s JOIN carriers c ON s.code = c.code) t", Some("code fare code:1 name")),
    ] {
        let job =
            plan(&format!("WITH s AS (SELECT carrier AS code, fare FROM source) SELECT {select}")).unwrap();
        let projections = job["operators"].as_array().unwrap()[2..].iter().map(|operator| {
            let items = operator["project"].as_array().unwrap().iter();
            items
                .map(|item| item.get("as").unwrap_or(&item["column"]).as_str().unwrap())
                .collect::<Vec<_>>()
                .join(" ")
        });
        assert_eq!(projections.collect::<Vec<_>>(), projection.as_slice(), "{select}");
    }
}

#[test]
fn aggregate_arguments_keep_their_generated_names() {
    assert_plans(&[(
        "SELECT carrier AS fare, max(carrier) AS a, sum(fare) AS b, sum(fare::int) AS c, min(fare::bigint) AS d,
                count(source.*) AS e
         FROM source GROUP BY 1, date_bin(INTERVAL '24 hours', time_hour)",
        "operators = [{ project = [
            { column = 'carrier', as = 'fare' },
            { column = 'fare', as = 'fare_' },
            { column = 'fare', as = 'fare__', cast = 'int' },
         ] }]
         window = { size = '1d' }
         aggregate = { keys = ['fare'], values = [
            { function = 'max', column = 'fare', as = 'a' },
            { function = 'sum', column = 'fare_', as = 'b' },
            { function = 'sum', column = 'fare__', as = 'c' },
            { function = 'min', column = 'fare__', as = 'd' },
            { function = 'count', as = 'e' },
         ] }",
    )]);
}
