//! Tests of computed columns, stateful clauses, rejected clauses and limits.

use super::{assert_plans, plan};

#[test]
fn computed_columns_overwrite_nothing_that_is_still_needed() {
    assert_plans(&[
        (
            "SELECT *, dep_delay * 2 AS twice FROM source",
            "operators = [{ map = 'dep_delay * 2', as = 'twice' }]",
        ),
        (
            "SELECT CAST(fare AS DOUBLE) AS fare FROM source",
            "operators = [{ project = [{ column = 'fare', cast = 'float' }] }]",
        ),
        (
            "SELECT dep_delay + 1 AS fare, fare + 1 AS dep_delay FROM source",
            "operators = [
                { map = 'dep_delay + 1', as = 'fare_' },
                { map = 'fare + 1', as = 'dep_delay' },
                { project = [{ column = 'fare_', as = 'fare' }, { column = 'dep_delay' }] },
            ]",
        ),
        (
            "SELECT unnest(split(carrier)) AS word FROM source",
            "operators = [{ split = { column = 'carrier', into = 'word' } }, { project = [{ column = 'word' }] }]",
        ),
        (
            "SELECT *, unnest(split(carrier, ',')) AS word FROM source",
            "operators = [
                { map = 'carrier', as = 'word' },
                { split = { column = 'word', into = 'word', separator = ',' } },
            ]",
        ),
        (
            "SELECT * FROM source JOIN carriers ON upper(carrier) = code",
            "operators = [{ map = 'upper(carrier)', as = 'code' }, { join = 'carriers', on = 'code', missing = 'drop' }]",
        ),
        (
            "SELECT * FROM words((SELECT carrier FROM source)) AS t(word TEXT, letters BIGINT)",
            "operators = [
                { project = [{ column = 'carrier' }] },
                { call = 'words', columns = { word = 'text', letters = 'int' } },
                { project = [{ column = 'word' }, { column = 'letters' }] },
            ]",
        ),
    ]);
}

#[test]
fn expressions_keep_their_meaning() {
    for (sql, expected) in [
        ("carrier LIKE 'U%'", "carrier like 'U%'"),
        ("carrier NOT ILIKE '!%' ESCAPE '!'", "not carrier ilike '!%' escape '!'"),
        ("(fare - (1 - fare)) * -fare > (1 * 2) + 3", "(fare - (1 - fare)) * -(fare) > 1 * 2 + 3"),
        ("(fare > 1) = (NOT late)", "(fare > 1) == (not late == true)"),
        ("late IS FALSE", "not coalesce(late, true)"),
        ("fare IN (1, NULL)", "fare in (1, null)"),
        ("TRIM(LEADING 'x' FROM carrier) IN ('''\"')", "ltrim(carrier, 'x') in ('''\"')"),
        ("EXTRACT(HOUR FROM time_hour) BETWEEN 1 AND 2", "date_part('hour', time_hour) between 1 and 2"),
        ("CASE fare WHEN 1 THEN late ELSE false END", "case fare when 1 then late else false end"),
        (
            "time_hour + INTERVAL '1' DAY > DATE '2013-01-02'",
            "time_hour + interval '1d' > timestamp '2013-01-02 00:00Z'",
        ),
    ] {
        let job = plan(&format!("SELECT * FROM source WHERE {sql}")).unwrap();
        assert_eq!(job["operators"][0]["filter"].as_str(), Some(expected));
    }
}

#[test]
fn stateful_clauses_become_sections() {
    assert_plans(&[
        (
            "SELECT carrier, count(*) AS n FROM source GROUP BY carrier",
            "operators = []
             aggregate = { keys = ['carrier'], values = [{ function = 'count', as = 'n' }] }",
        ),
        (
            "SELECT count(DISTINCT carrier) AS n, last(fare) FILTER (WHERE late) AS fare FROM source
             GROUP BY expire_after(INTERVAL '1 hour') HAVING fare > 1",
            "operators = [{ map = 'case when late then fare end', as = 'fare' }]
             aggregate = { keys = [], expire_after = '1h', having = 'fare > 1', values = [
                { function = 'count_distinct', column = 'carrier', as = 'n' },
                { function = 'last', column = 'fare', as = 'fare' },
             ] }",
        ),
        (
            "SELECT window_start, window_end, carrier, count(*) AS n FROM source
             GROUP BY carrier, date_bin(INTERVAL '1 day', time_hour) HAVING count(*) > 5
             QUALIFY row_number() OVER (PARTITION BY window_start ORDER BY n DESC) < 4",
            "operators = []
             window = { size = '1d' }
             aggregate = { keys = ['carrier'], having = 'n > 5', top = { by = 'n', n = 3 }, values = [
                { function = 'count', as = 'n' },
             ] }",
        ),
        (
            "SELECT late AS delayed, count(*) AS n
             FROM (SELECT DISTINCT ON (carrier, within(INTERVAL '1 hour')) * FROM source) t GROUP BY ALL",
            "operators = [{ project = [{ column = 'late', as = 'delayed' }, { column = 'carrier' }] }]
             deduplicate = { keys = ['carrier'], within = '1h' }
             aggregate = { keys = ['delayed'], values = [{ function = 'count', as = 'n' }] }",
        ),
    ]);
}

#[test]
fn windows_take_months_offsets_and_zones() {
    for (sql, expected) in [
        ("INTERVAL '1 month', time_hour", "size = '1 months'"),
        ("INTERVAL '1 year', time_hour, 'Europe/Berlin'", "size = '12 months'\nzone = 'Europe/Berlin'"),
        ("INTERVAL '1 day', time_hour, -INTERVAL '8 hours'", "size = '1d'\noffset = '-8h'"),
        ("INTERVAL '1 week', time_hour, TIMESTAMP '2024-01-01'", "size = '7d'\noffset = '4d'"),
    ] {
        let job = plan(&format!("SELECT count(*) AS n FROM source GROUP BY date_bin({sql})")).unwrap();
        assert_eq!(job["window"].as_table(), Some(&toml::from_str(expected).unwrap()));
    }
}

#[test]
fn clauses_without_a_translation_are_errors() {
    let groups =
        "SELECT carrier, count(*) AS n FROM source GROUP BY carrier, date_bin(INTERVAL '1 day', time_hour)";
    let unique = "SELECT DISTINCT ON (carrier, within(INTERVAL '1 hour'))";
    for (sql, expected) in [
        ("SELECT * FROM source a JOIN source b USING (late)", "Spark or Flink"),
        ("SELECT * FROM source JOIN clicks USING (late)", "Spark or Flink"),
        ("SELECT * FROM source a, source b", "Spark or Flink"),
        ("SELECT * FROM source WHERE late IN (SELECT late FROM source)", "Spark or Flink"),
        ("SELECT * FROM source JOIN carriers ON carrier = code OR late", "rows are found by key"),
        ("SELECT * FROM source FULL JOIN carriers ON carrier = code", "only JOIN and LEFT JOIN"),
        ("SELECT code FROM source LEFT JOIN carriers ON carrier = code", "after a LEFT JOIN"),
        ("SELECT * FROM source OFFSET 1", "`OFFSET`"),
        ("SELECT * FROM source FETCH FIRST 1 ROW ONLY", "`FETCH`"),
        ("SELECT * FROM source FOR JSON AUTO", "`FOR`"),
        ("SELECT * FROM source WITH ORDINALITY", "`WITH ORDINALITY`"),
        ("SELECT * FROM source s SORT BY fare", "`SORT BY`"),
        ("SELECT * FROM source HAVING late", "`HAVING`"),
        ("SELECT * FROM source s QUALIFY late", "`QUALIFY`"),
        ("SELECT * FROM source s QUALIFY late", "expected row_number()"),
        ("SELECT true AS x FROM (SELECT late AS \"true\" FROM source) t", "the name of this literal"),
        ("SELECT TOP 1 * FROM source", "`TOP`"),
        ("SELECT fare INTO other FROM source", "`INTO`"),
        ("SELECT * FROM (SELECT * FROM source LIMIT 1) t", "`LIMIT`"),
        ("SELECT fare, late AS fare FROM source", "two columns have this name"),
        ("SELECT Fare FROM (SELECT fare AS \"Fare\" FROM source) t", "write \"Fare\", in double quotes"),
        ("SELECT fare::decimal(500, 2) AS x FROM source", "`DECIMAL(500,2)`"),
        ("SELECT sum(fare) OVER () AS x FROM source", "`OVER`"),
        ("SELECT median(DISTINCT fare) AS x FROM source", "take DISTINCT"),
        ("SELECT sum(max(fare)) AS x FROM source", "cannot be nested"),
        ("SELECT late, sum(fare) AS x FROM source", "`late`: must be in GROUP BY"),
        ("SELECT first(fare ORDER BY late) AS x FROM source", "ORDER BY"),
        ("SELECT first(fare) AS x FROM (SELECT * FROM source ORDER BY late) t", "`ORDER BY`"),
        ("SELECT late, count(*) AS n FROM source GROUP BY ROLLUP (late)", "ROLLUP"),
        (
            "SELECT unnest(split(carrier)) AS a, unnest(split(carrier)) AS b FROM source",
            "only one is allowed",
        ),
        (&format!("{groups} HAVING fare > 1"), "`fare`: must be in GROUP BY"),
        (&format!("{groups}, session(time_hour, INTERVAL '1 day')"), "only one window"),
        (
            &format!("{groups} QUALIFY row_number() OVER (PARTITION BY carrier ORDER BY n DESC) = 1"),
            "add window_start to PARTITION BY",
        ),
        (
            &format!("{groups} QUALIFY rank() OVER (PARTITION BY window_end ORDER BY n DESC) = 1"),
            "rows that tie",
        ),
        (&format!("{unique} fare FROM source"), "key must be selected"),
        (&format!("SELECT * FROM ({unique} * FROM source) t WHERE late"), "only GROUP BY can follow"),
    ] {
        let error = plan(sql).unwrap_err();
        assert!(error.starts_with("sql: ") && error.contains(expected), "{sql}: {error}");
    }
}

#[test]
fn deep_and_long_statements_are_errors() {
    let nest =
        |open: &str, inner: &str, close: &str, n| format!("{}{inner}{}", open.repeat(n), close.repeat(n));
    for (sql, expected) in [
        (format!("SELECT {} FROM source", nest("(", "fare", ")", 5000)), "nested deeper than 50"),
        (format!("SELECT {} AS x FROM source", nest("abs(", "fare", ")", 100)), "nested deeper than 50"),
        (format!("SELECT {} FROM source", nest("position (", "1", ")", 11)), "nested deeper than 10"),
        (nest("SELECT * FROM (", "SELECT * FROM source", ") t", 100), "nested deeper than 50"),
        (format!("SELECT 1{} AS x FROM source", "+1".repeat(4080)), "nested deeper than 128"),
        (format!("SELECT (1, 1{}) AS x FROM source", "+1".repeat(4080)), "…`: this expression is not"),
        (format!("SELECT * FROM source{}", " JOIN t".repeat(4080)), "JOIN"),
        (format!("SELECT 1{} AS x FROM source", "+1".repeat(5000)), "more than 4096 keywords and operators"),
        (format!("SELECT 1{} AS x FROM source", "+f(1,2)".repeat(5000)), "an expression has more than 4096"),
        (format!("SELECT 1, 2{}", " UNION SELECT 1, 2".repeat(3000)), "at most 64 queries and joins"),
        (format!("SELECT '{}' AS x FROM source", "x".repeat(140_000)), "longer than 131072 bytes"),
    ] {
        let error = plan(&sql).unwrap_err();
        assert!(error.contains(expected), "{}: {error}", &sql[..40]);
    }
}
