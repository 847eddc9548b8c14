//! Tests of the forms of other engines: each is refused or warned of, with the form to use.

use super::*;

const HOUR: &str = "INTERVAL '1' HOUR";

#[test]
fn an_unknown_aggregate_is_named_instead_of_its_argument() {
    for (call, expected) in [
        ("kurtosis(fare)", "`kurtosis`: unknown function or aggregate; available aggregates: count, "),
        ("round(corr(fare, dep_delay), 2)", "`corr`: unknown function or aggregate"),
        ("kurtosis(0.5) WITHIN GROUP (ORDER BY fare)", "`kurtosis`: unknown function or aggregate"),
        (
            "approx_percentile_cont(fare, 0.5)",
            "`approx_percentile_cont`: unknown function; write approx_quantile",
        ),
        ("latest_by_offset(fare)", "last(x)"),
        ("round(fare)", "`fare`: must be in GROUP BY"),
        ("jsonb_build_array(fare)", "`fare`: must be in GROUP BY"),
    ] {
        let error = plan(&format!("SELECT carrier, {call} FROM source GROUP BY carrier")).unwrap_err();
        assert!(error.contains(expected), "{call}: {error}");
    }
}

#[test]
fn windows_and_watermarks_of_other_engines_are_refused_with_the_form_that_works() {
    let count = "SELECT count(*) FROM";
    for (sql, expected) in [
        (format!("{count} source GROUP BY TUMBLE(time_hour, {HOUR})"), "date_bin(size, time)"),
        (format!("{count} tumble(source, time_hour, {HOUR}) GROUP BY window_start"), "date_bin(size, time)"),
        (
            format!("{count} TABLE(TUMBLE(TABLE source, DESCRIPTOR(time_hour), {HOUR}))"),
            "date_bin(size, time)",
        ),
        (
            format!("{count} source WINDOW HOPPING (SIZE 1 HOUR, ADVANCE BY 1 MINUTE)"),
            "hop(time, every, size)",
        ),
        (
            format!("{count} source GROUP BY hop(time_hour, INTERVAL '1 day', {HOUR})"),
            "hop(time, every, size)",
        ),
        (format!("{count} source a JOIN source b WITHIN 1 HOUR ON a.fare = b.fare"), "to join two streams"),
        (format!("{count} source GROUP BY cumulate(time_hour, {HOUR}, {HOUR})"), "EMIT CHANGES"),
        (format!("{count} source GROUP BY date_bin({HOUR}, time_hour) EMIT FINAL"), "remove this clause"),
        (format!("CREATE STREAM a AS {count} source"), "`[sink]`"),
        (format!("CREATE MATERIALIZED VIEW a AS {count} source"), "`[sink]`"),
        ("CREATE TABLE a (t TIMESTAMP, WATERMARK FOR t AS t)".to_owned(), "`watermark_delay`"),
    ] {
        let error = plan(&sql).unwrap_err();
        assert!(error.contains(expected), "{sql}: {error}");
    }
}

#[test]
fn calls_and_hints_that_other_engines_read_differently_get_a_warning() {
    let warn = |value: &str| {
        let job = job(&with_sql(DESCRIPTION, &format!("SELECT {value} AS x FROM source"))).unwrap();
        job.with_base("/".as_ref()).unwrap().expression_warnings()
    };
    for (value, part, plain_forms) in [
        ("log(fare)", "`ln`", &["ln(fare)", "log10(fare)", "log(2, fare)"][..]),
        (
            "regexp_replace(carrier, '[0-9]', '')",
            "only the first match",
            &[
                "regexp_replace(carrier, '[0-9]', '', 'g')",
                "regexp_replace(carrier, '[0-9]', '', 1, 1)",
                "regexp_replace(carrier, '^0+', '')",
            ],
        ),
        ("regexp_replace(carrier, '^ +| +$', '')", "only the first match", &[]),
        (
            "regexp_replace(carrier, '(a)', '$1', 'g')",
            "`\\1`",
            &["regexp_replace(carrier, '(a)', '$\\1', 'g')"],
        ),
        (
            "to_char(time_hour, 'yyyy-MM-dd HH')",
            "`HH24`",
            &["to_char(time_hour, 'HH24')", "to_char(time_hour, 'HH12')", "to_char(time_hour, 'HH:MI am')"],
        ),
        ("to_timestamp(carrier, 'YYYY-MM-DD HH:MI')", "`HH24`", &["to_timestamp(dep_delay)"]),
        ("json_extract_path_text(carrier, '$.a')", "not a path", &["json_extract_path_text(carrier, 'a')"]),
        ("/*+ STATE_TTL('source' = '1d') */ count(*)", "expire_after", &["/* STATE_TTL */ count(*)"]),
        (
            "/*+ options('scan.startup.mode' = 'latest-offset') */ fare",
            "`[source]`",
            &["/*+ BROADCAST(a) */ fare", "'/*+ OPTIONS */'"],
        ),
    ] {
        let warnings = warn(value);
        assert!(warnings.len() == 1 && warnings[0].contains(part), "{value}: {warnings:?}");
        for value in plain_forms {
            assert_eq!(warn(value), [""; 0], "{value}");
        }
    }
}
