//! Compares every function and operator with PostgreSQL, over a table of edge cases.
//!
//! `comparisons.txt` has an expression or a statement in each line. Both sides must give the same rows, or both an
//! error. What follows `=>` is the equivalent for a function that PostgreSQL lacks, or has only for another type.

use std::collections::BTreeSet;

use super::super::resolve::{is_name, list_functions};
use super::{apply, parse_sql, to_statement};
use crate::language::time::{Zone, parse_precise};
use crate::language::value::{Type, Value};
use crate::testing::Postgres;

const COMPARISONS: &str = include_str!("comparisons.txt");
const ROWS: usize = 10;
const NULL: &str = "<null>";

/// Each column with its values. The rows pair them in several ways.
const COLUMNS: [(&str, Type, [&str; ROWS]); 18] = [
    ("i", Type::Int, ["0", "1", "-1", "7", "-15", "255", "2147483648", "-3221225472", "1000000", NULL]),
    ("n", Type::Int, ["2", "0", "1", "-1", "3", "-4", "10", "5", NULL, "64"]),
    (
        "x",
        Type::Decimal,
        ["0", "2.5", "-2.5", "0.000001", "1234.5678", "-0.035", "999999.995", NULL, "1", "0.5"],
    ),
    ("y", Type::Decimal, ["3", "0.7", "0", "-1.25", "365", "0.001", NULL, "10", "-7", "2"]),
    ("f", Type::Float, ["0", "0.1", "-0.75", "2.5", "3.5", NULL, "12345.678", "1e-7", "-1", "100"]),
    ("b", Type::Bool, ["t", "f", NULL, "t", "f", "t", "t", NULL, "f", "f"]),
    (
        "s",
        Type::Text,
        [
            "",
            "a",
            "Hello World",
            "Köln 50667",
            " it's a_b% ",
            "a,b,,c",
            "x1y22z333",
            "a\nb\\c",
            "日本語😀",
            NULL,
        ],
    ),
    ("u", Type::Text, ["a", "l", NULL, ",", "", "ö", "%", "2", "H_llo%", "o W"]),
    (
        "r",
        Type::Text,
        [
            "0",
            " 42 ",
            "-1.5",
            "1e3",
            "true",
            "2024-02-29",
            "2024-03-01 10:00:00.123456+01",
            NULL,
            "1 day",
            "n/a",
        ],
    ),
    (
        "d",
        Type::Date,
        [
            "2024-02-29",
            "2023-12-31",
            "2021-01-03",
            "2000-01-01",
            "1969-12-31",
            "2024-01-31",
            NULL,
            "2024-03-31",
            "1900-03-01",
            "2024-12-30",
        ],
    ),
    (
        "e",
        Type::Date,
        [
            "2024-03-01",
            "1990-06-15",
            "2021-01-03",
            NULL,
            "2025-02-28",
            "2023-11-30",
            "2001-01-01",
            "2024-10-27",
            "1999-12-31",
            "2024-05-31",
        ],
    ),
    (
        "t",
        Type::Time,
        [
            "2024-02-29T23:59:59.999Z",
            "2024-03-31T02:30:00Z",
            "2024-10-27T02:30:00Z",
            "1970-01-01T00:00:00Z",
            NULL,
            "1969-12-31T12:00:00.25Z",
            "2021-01-03T23:30:15.5Z",
            "2024-01-31T00:05:00Z",
            "2000-12-31T11:11:11Z",
            "2024-07-04T13:02:03Z",
        ],
    ),
    (
        "m",
        Type::TimeMicros,
        [
            "2024-03-01T10:00:00.000001Z",
            "2023-06-30T22:00:00Z",
            NULL,
            "2024-10-27T00:59:59.999999Z",
            "1999-01-08T04:05:06.789012Z",
            "2024-03-10T07:00:00Z",
            "2021-01-03T23:30:15.5Z",
            "2025-11-02T05:30:00Z",
            "2038-01-19T03:14:08Z",
            "2024-12-31T23:59:59.5Z",
        ],
    ),
    (
        "v",
        Type::Interval,
        [
            "0 s",
            "1 day",
            "1 month",
            "-1 month 3 days",
            "1 year 2 mons 3 days 04:05:06.789",
            "36 hours",
            "-90 minutes",
            NULL,
            "45 days -1 hour",
            "1 microsecond",
        ],
    ),
    (
        "j",
        Type::Json,
        [
            r#"{"a":1,"b":"x"}"#,
            r#"{"a":{"b":[1,2,{"c":true}]},"l":null}"#,
            "{}",
            r#"["a","b",1]"#,
            r#"{"a":"\u00f6\"\n","2":1.50}"#,
            "[]",
            r#"{"a":null}"#,
            r#"[[1,2],{"a":1},null]"#,
            NULL,
            r#"{"a":[1,2],"b":"x"}"#,
        ],
    ),
    (
        "k",
        Type::Json,
        [
            r#"{"a":1.0}"#,
            r#"{"a":{"b":[2]}}"#,
            "{}",
            r#""a""#,
            "[1]",
            "[]",
            r#"{"b":"x","a":1}"#,
            "[[2]]",
            "1",
            NULL,
        ],
    ),
    (
        "l",
        Type::Json,
        [
            "[]",
            r#"["a"]"#,
            r#"["a","b","a"]"#,
            r#"["l",null]"#,
            NULL,
            r#"["","ö"]"#,
            r#"["2"]"#,
            r#"["x y","a,b"]"#,
            "[null]",
            r#"["b"]"#,
        ],
    ),
    (
        "z",
        Type::Text,
        [
            "UTC",
            "Europe/Berlin",
            "Europe/Berlin",
            "America/New_York",
            "Asia/Kathmandu",
            "America/Chicago",
            NULL,
            "Australia/Lord_Howe",
            "Asia/Tokyo",
            "Nowhere/City",
        ],
    ),
];

/// Returns the expressions, each with its form for PostgreSQL.
fn list_comparisons() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = COMPARISONS.lines().filter(|line| !line.is_empty() && !line.starts_with("--"));
    lines.map(|line| line.split_once("  =>  ").unwrap_or((line, line)))
}

/// In the rows after the first ten, each column is rotated against the others.
fn list_records() -> Vec<Vec<&'static str>> {
    let record = |number: usize| {
        let shifts = [0, 1, 3, 7].map(|factor| number / ROWS * factor);
        COLUMNS
            .iter()
            .enumerate()
            .map(|(at, column)| column.2[(number + shifts[at % 4] + at / 4 * shifts[1]) % ROWS])
            .collect()
    };
    (0..ROWS * 6).map(record).collect()
}

async fn create_table(url: &str) {
    let columns = COLUMNS.map(|(name, kind, _)| {
        let kind = match kind {
            // PostgreSQL's functions take no bigint as a count.
            Type::Int if name == "n" => "integer",
            Type::Int => "bigint",
            Type::Float => "float8",
            Type::Text => "text COLLATE \"C.utf8\"",
            Type::Time | Type::TimeMicros => "timestamptz",
            Type::Json => "jsonb",
            other => return format!("{name} {other}"),
        };
        format!("{name} {kind}")
    });
    let quote = |text: &&str| if *text == NULL { "NULL".to_owned() } else { format!("$${text}$$") };
    let records = list_records();
    let rows = records
        .iter()
        .enumerate()
        .map(|(id, record)| format!("({id}, {})", record.iter().map(quote).collect::<Vec<_>>().join(", ")));

    // An error in the statement itself must fail the test, so only errors in the data are caught.
    let setup = format!(
        "CREATE TABLE source (id integer, {}); INSERT INTO source VALUES {};
         CREATE FUNCTION evaluate(statement text, id integer) RETURNS text LANGUAGE plpgsql SET timezone = 'UTC' AS $f$
         DECLARE result text;
         BEGIN
             EXECUTE 'WITH source AS MATERIALIZED (SELECT * FROM source WHERE id = ' || id
                 || ') SELECT coalesce(json_agg(result::text), ''[]'') FROM (' || statement || ') t' INTO result;
             RETURN result;
         EXCEPTION WHEN data_exception OR program_limit_exceeded THEN RETURN 'error: ' || SQLERRM;
         END $f$",
        columns.join(", "),
        rows.collect::<Vec<_>>().join(", ")
    );
    Postgres::query(url, &setup).await;
}

fn parse_json(text: &str) -> Option<serde_json::Value> {
    fn unify_numbers(json: &mut serde_json::Value) {
        match json {
            serde_json::Value::Number(number) => *json = number.as_f64().into(),
            serde_json::Value::Array(elements) => elements.iter_mut().for_each(unify_numbers),
            serde_json::Value::Object(members) => members.values_mut().for_each(unify_numbers),
            _ => {}
        }
    }

    let mut json = serde_json::from_str(text).ok()?;
    unify_numbers(&mut json);
    Some(json)
}

/// Returns whether a value is what a column of its type makes of PostgreSQL's text.
fn is_same(value: &Value, theirs: Option<&str>) -> bool {
    let Some(theirs) = theirs else { return value.is_null() };
    let is_near = |tolerance: f64| {
        theirs.parse::<f64>().is_ok_and(|number| (value.to_f64().unwrap() - number).abs() <= tolerance)
    };
    match value {
        Value::Null => theirs == "null",
        Value::Int(_) => Type::Int.parse(theirs).as_ref() == Some(value),
        Value::Decimal(_) => {
            let exact: bigdecimal::BigDecimal = theirs.parse().unwrap();
            let rounded = exact.with_scale_round(6, bigdecimal::RoundingMode::HalfUp);
            Type::Decimal.parse(&rounded.to_plain_string()).as_ref() == Some(value)
        }
        Value::ScaledDecimal { scale, .. } => {
            Type::with_scale((*scale).into()).parse(theirs).as_ref() == Some(value)
        }
        Value::Float(float) => is_near(float.get().abs() * 1e-13 + 1e-16),
        Value::Time(_) | Value::TimeMicros(_) => {
            parse_precise(theirs, Some(&Zone::utc())).and_then(|time| time.micros()).map(i128::from)
                == value.epoch_micros()
        }
        Value::Json(json) => parse_json(json) == parse_json(theirs),
        // JSON as text has no spaces here.
        Value::Text(text) if text.starts_with(['[', '{']) && parse_json(text).is_some() => {
            parse_json(text) == parse_json(theirs)
        }
        _ => value.to_text() == theirs,
    }
}

#[test]
fn every_function_is_compared() {
    let words = |text: &'static str| text.split([' ', '(', ')', ',']);
    let tokens: BTreeSet<String> = list_comparisons()
        .flat_map(|(ours, _)| words(ours))
        .map(|word| word.replacen("jsonb", "json", 1))
        .collect();

    let is_compared = |name: &'static str| match name {
        "::" | "[]" => list_comparisons().any(|(ours, _)| ours.contains(&name[..1])),
        "ARRAY" => COMPARISONS.contains("ARRAY["),
        _ if is_name(name) || !name.contains(' ') => tokens.contains(name),
        _ => list_comparisons().any(|(ours, _)| ours.contains(name)),
    };
    let names = list_functions().flat_map(|function| function.names.iter().copied());
    assert_eq!(names.filter(|name| !is_compared(name)).collect::<Vec<_>>(), [""; 0]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run by `.ci/full sql`"]
async fn functions_agree_with_postgres() {
    let server = Postgres::start().await.expect("PostgreSQL is installed");
    create_table(&server.url()).await;
    let fields = COLUMNS.map(|(name, kind, _)| (name, kind, ""));
    let records = list_records();

    let mut differences = Vec::new();
    for (ours, theirs) in list_comparisons() {
        let query = format!("SELECT evaluate($e${}$e$, id) FROM source ORDER BY id", to_statement(theirs));
        let results = Postgres::query(&server.url(), &query).await;
        let job = match parse_sql(&to_statement(ours), &fields) {
            Ok(job) => job,
            Err(error) => {
                differences.push(format!("{ours}: {error}"));
                continue;
            }
        };
        if results.iter().all(|result| result[0].starts_with("error") || result[0] == "[null]") {
            differences.push(format!("{ours}: no record has a result"));
        }

        let difference = records.iter().zip(&results).find_map(|(record, result)| {
            let parse = |(text, field): (&&str, &super::Field<'_>)| {
                if *text == NULL { Value::Null } else { field.1.parse(text).unwrap() }
            };
            let found = apply(&job, record.iter().zip(&fields).map(parse).collect());
            let agrees = match (&found, serde_json::from_str::<Vec<Option<String>>>(&result[0])) {
                (Ok(rows), Ok(expected)) => {
                    rows.len() == expected.len()
                        && rows.iter().zip(&expected).all(|(row, text)| is_same(&row[0], text.as_deref()))
                }
                (found, expected) => found.is_err() && expected.is_err(),
            };

            let words: Vec<&str> = ours.split(|c: char| !c.is_alphanumeric()).collect();
            let inputs =
                fields.iter().map(|field| field.0).zip(record).filter(|(name, _)| words.contains(name));
            (!agrees).then(|| {
                format!("{ours} with {:?}: {found:?}, expected {}", Vec::from_iter(inputs), result[0])
            })
        });
        differences.extend(difference);
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    println!("{} expressions agree on {} records", list_comparisons().count(), records.len());
}
