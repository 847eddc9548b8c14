//! Tests of decimals with a declared scale, and of numbers that are too small for their column.

use super::{Field, assert_results, parse_sql, run_on, to_statement};
use crate::language::job::Rules;
use crate::language::value::Type;
use crate::operators::Pipeline;

const RECORD: [Field<'static>; 6] = [
    ("coins", Type::Decimal8, "0.00000003"),
    ("price", Type::Decimal2, "123456789012345678901234.56"),
    ("ms", Type::Int, "1709287200250"),
    ("s", Type::Text, "0.00012345"),
    ("f", Type::Float, "1e-9"),
    ("j", Type::Json, "[1e-8]"),
];

#[test]
fn an_operand_with_a_scale_keeps_all_places_under_any_rules() {
    let cases = [
        ("-coins", "-0.00000003"),
        ("coins * price", "3703703670370370.3670370368"),
        ("coins / 7", "0.000000004285714286"),
        ("coalesce(coins, 1)", "0.00000003"),
        ("coins::numeric", "0.00000003"),
        ("price::decimal(30,1)", "123456789012345678901234.6"),
        ("TRY_CAST(coins AS DECIMAL)", "0.00000003"),
        ("TRY_CAST(price AS DECIMAL)", "123456789012345678901234.56"),
        ("TRY_CAST(price AS DECIMAL(18,6))", "null"),
        ("coins::bigint", "0"),
        ("coins::double precision", "3e-8"),
        ("coins > 0 AND coins < price AND coins > f AND coins = 0.00000003 AND coins > 0.000000029", "true"),
        ("price * price", "!out of range for decimal(38,4)"),
    ];
    for rules in [Rules::V2, Rules::V3, Rules::V4] {
        assert_results(&cases, |sql| {
            run_on(parse_sql(sql, &RECORD).map(|job| job.with_rules(rules)), &RECORD)
        });
    }
}

#[test]
fn only_a_new_job_gets_the_places_that_it_asks_for() {
    for (sql, old, new) in [
        ("s::decimal(18,8)", "0.000123", "0.00012345"),
        ("s::decimal(38,10)", "0.000123", "0.00012345"),
        ("TRY_CAST(s AS DECIMAL(38,10))", "null", "0.00012345"),
        ("round(1.0 / 3, 8)", "0.333333", "0.33333333"),
        ("3 * 0.15 / 1000000", "0", "0.00000045"),
        ("SELECT x FROM source, unnest(j) t(x DECIMAL(18,8))", "0", "0.00000001"),
        ("ms * 1.0", "1709287200250", "1709287200250"),
        ("ms * 1000000.0", "1709287200250000000", "1709287200250000000"),
    ] {
        let job = parse_sql(&to_statement(sql), &RECORD).unwrap();
        let running = job.with_rules(Rules::V3);
        assert_eq!(running.list_missing_corrections().len(), usize::from(old != new), "{sql}");
        assert_eq!([running, job].map(|job| run_on(Ok(job), &RECORD)), [old, new], "{sql}");
    }
}

#[test]
fn a_number_that_becomes_zero_is_reported_unless_that_was_asked_for() {
    for (sql, is_reported) in [
        ("1.0 / ms", true),
        ("coins / ms", true),
        ("f::decimal", true),
        ("TRY_CAST(f AS DECIMAL)", true),
        ("SELECT x FROM source, unnest(j) t(x DECIMAL)", true),
        ("SELECT x FROM (SELECT 1.0 / ms AS x FROM source) t WHERE x > 0", true),
        ("SELECT x * 1000000000 AS y FROM (SELECT 1.0 / ms AS x FROM source) t", false),
        ("coalesce(TRY_CAST(f AS DECIMAL), 1) * 100", true),
        ("coalesce(coins - coins, 1) * 100", false),
        ("1 / ms * 1.5", false),
        ("round(1.0 / ms, 6)", false),
        ("f::decimal(10,2)", false),
        ("coins - coins", false),
        ("f * 1e-320", true),
        ("f / 1e308 / 1e308", true),
        ("exp(-ms)", true),
        ("power(f, 40)", true),
        ("power(coins, 50)", true),
        ("CASE WHEN ms > 0 THEN abs(TRY_CAST(f AS DECIMAL)) + 0 ELSE 1 END", true),
        ("greatest(TRY_CAST(f AS DECIMAL), 0)", true),
        ("sqrt(TRY_CAST(f AS DECIMAL))", true),
        ("TRY_CAST(f AS DECIMAL) + TRY_CAST(f AS DECIMAL)", true),
        ("CAST(TRY_CAST(f AS DECIMAL) AS DOUBLE PRECISION)", true),
        ("CAST(TRY_CAST(f AS DECIMAL) AS DECIMAL(38,18))", true),
        ("TRY_CAST(exp(-ms) AS DECIMAL)", true),
        ("TRY_CAST(f AS DECIMAL(38,18))", false),
        ("TRY_CAST(f AS DECIMAL) - TRY_CAST(f AS DECIMAL)", false),
        ("least(TRY_CAST(f AS DECIMAL), 0)", false),
        ("round(TRY_CAST(f AS DECIMAL), 6)", false),
        ("TRY_CAST(1 / ms AS DECIMAL)", false),
        ("1 / (1 + exp(-ms))", false),
        ("round(exp(-ms), 6)", false),
        ("1 / ms * f", false),
        ("f * 0 + 0 / f + power(f - f, 2)", false),
    ] {
        let pipeline = Pipeline::new(&parse_sql(&to_statement(sql), &RECORD).unwrap());
        let mut row: Vec<_> = RECORD.iter().map(|(_, kind, text)| kind.parse(text).unwrap()).collect();
        pipeline.apply(&mut row, &mut Vec::new()).unwrap();
        assert_eq!(pipeline.zeroed.take().len(), usize::from(is_reported), "{sql}");
    }
}

#[test]
fn a_float_that_underflows_is_zero_as_in_the_releases() {
    let cases = [
        ("1 / (1 + exp(-ms))", "1.0"),
        ("f * 1e-320", "0.0"),
        ("f / 1e308 / 1e308", "0.0"),
        ("exp(-ms)", "0.0"),
        ("power(f, 40)", "0.0"),
        ("power(coins, 50)", "0.0"),
        ("TRY_CAST(s || 'e-400' AS DOUBLE PRECISION)", "null"),
        ("TRY_CAST((s || 'e-400')::json AS DOUBLE PRECISION)", "null"),
        ("f * 1e-310 > 0", "true"),
        ("f * 0 + 0 / f + power(f - f, 2)", "0.0"),
    ];
    assert_results(&cases, |sql| run_on(parse_sql(sql, &RECORD), &RECORD));
}
