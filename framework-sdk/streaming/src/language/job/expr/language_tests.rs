//! Tests of the expression language: results, errors, and the trees that topology hashes depend on.

use proptest::prelude::*;

use super::parser::{find_warnings, parse_term};
use super::*;

fn sample() -> (Vec<Column>, Vec<Value>) {
    let fields = [
        ("s", Type::Text, "Köln/a.b"),
        ("i", Type::Int, "-15"),
        ("d", Type::Decimal, "2.345"),
        ("f", Type::Float, "0.1"),
        ("b", Type::Bool, "t"),
        ("t", Type::Time, "2021-01-03T23:30:15.5Z"),
        ("n", Type::Int, "null"),
        ("a `b", Type::Int, "1"),
        ("user.id", Type::Int, "2"),
    ];
    let field = |(name, kind, text): (&str, Type, &str)| {
        (Column { name: name.to_owned(), kind }, kind.parse(text).unwrap_or(Value::Null))
    };
    fields.into_iter().map(field).unzip()
}

/// Returns the result as text, after checking that it has the declared type.
fn evaluate(text: &str) -> Result<String, Box<dyn std::error::Error>> {
    let (columns, row) = sample();
    let (term, kind) = parse_term(text, &columns, &super::Context::default())?;
    let value = term.evaluate(&row)?;
    assert_eq!(value.cast(kind).as_ref(), Some(&*value), "{text}");
    Ok(if value.is_null() { "null".to_owned() } else { value.to_text().into_owned() })
}

fn assert_results(cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        assert_eq!(evaluate(text).unwrap_or_else(|error| error.to_string()), *expected, "{text}");
    }
}

#[test]
fn predicates_follow_sql() {
    assert_results(&[
        ("i IN (1, -15.0, null)", "true"),
        ("i not in (1, 2)", "true"),
        ("i not in (1, n)", "null"),
        ("i between -15 and -15 and b", "true"),
        ("i between n and 0", "null"),
        ("i not between n and -20", "true"),
        ("t between '2021-01-03' and timestamp '2021-01-04 00:00:00'", "true"),
        ("t > '2021-01-04'", "false"),
        ("s like 'K_ln%.b'", "true"),
        ("s like 'K.ln%' or s like 'Köln' or s like 'köln%'", "false"),
        ("s ilike 'kÖ%'", "true"),
        ("s || '%' like '%b!%' escape '!' and s not like 'K!%' escape '!'", "true"),
        ("n + 1 is null and i <> 1 and i < -14.5 and f < d and f > i", "true"),
        ("case when n > 0 then 1 / 0 when b then i else d end", "-15"),
        ("case n when n then 'x' end", "null"),
        ("case i when 1 then 'x' else 'it''s' end", "it's"),
        ("`a ``b` + user.id", "3"),
    ]);
}

#[test]
fn text_functions_count_characters() {
    assert_results(&[
        ("upper(s) || lower(s) || length(s)", "KÖLN/A.Bköln/a.b8"),
        ("s || n", "null"),
        ("concat(i, n, '/', f)", "-15/0.1"),
        ("trim(' a ') || ltrim(' b ') || rtrim(s, 'Kb.')", "ab Köln/a"),
        ("substring(s, 2, 3)", "öln"),
        ("substring(s, 0, 2)", "K"),
        ("substring(s, -3)", "a.b"),
        ("substring(s, 3, -5)", "Kö"),
        ("substring(s, -9, 3)", "Kö"),
        ("substring(s, 1, n)", "null"),
        ("replace(replace(s, '', 'x'), 'ö', 'oe')", "Koeln/a.b"),
        ("split_part(s, '/', -1) || split_part(s, '/', 1)", "a.bKöln"),
        ("split_part(s, '/', 3) || split_part(s, '/', 0) || split_part(s, '', 2)", "ö"),
        ("regexp_extract(s, '/(.)[.]', 1) || regexp_extract(s, 'x')", "a"),
        (
            "starts_with(s, 'K') and ends_with(s, 'b') and contains(s, '/') and regexp_matches(s, 'l.')",
            "true",
        ),
    ]);
}

#[test]
fn numbers_widen_and_round() {
    assert_results(&[
        ("7 / 2.0", "3.5"),
        ("f + 0.2", "0.30000000000000004"),
        ("-i * 1e0", "15.0"),
        ("coalesce(n, i, f / 0)", "-15.0"),
        ("nullif(i, -15)", "null"),
        ("abs(nullif(i, n))", "15"),
        ("round(d, 2)", "2.35"),
        ("round(i, -1)", "-20"),
        ("round(f + 0.2, 2)", "0.3"),
        ("floor(-d) || ceil(-d) || ceil(f)", "-3-21.0"),
        ("cast(f * 20 / 3 as decimal)", "0.666667"),
        ("cast(f * 20 as int) + cast(b as int)", "3"),
        ("try_cast(s as int)", "null"),
    ]);
}

#[test]
fn time_functions_use_the_zone() {
    assert_results(&[
        ("date_trunc('week', t)", "2020-12-28T00:00:00Z"),
        ("date_trunc('week', t, 'Europe/Berlin')", "2021-01-03T23:00:00Z"),
        ("date_trunc('quarter', t - interval '3 days')", "2020-10-01T00:00:00Z"),
        ("date_trunc('hour', t, '+05:45')", "2021-01-03T23:15:00Z"),
        ("date_trunc('hour', '2024-10-27T01:30:00Z', 'Europe/Berlin')", "2024-10-27T01:00:00Z"),
        (
            "concat(extract(WEEK from t), ' ', extract(dow from t), isodow(t), quarter(t), date_part('doy', t))",
            "53 0713",
        ),
        ("concat(year(t), month(t), day(t), ' ', hour(t), minute(t), second(t))", "202113 233015"),
        ("hour(t, 'America/New_York')", "18"),
        ("to_timestamp(epoch(t) + 0.5) = t", "true"),
        ("to_timestamp('1.7.2024', '%d.%m.%Y', 'Europe/Berlin')", "2024-06-30T22:00:00Z"),
        ("date_format(t, '%a %F %H:%M %Z', 'Asia/Tokyo')", "Mon 2021-01-04 08:30 JST"),
    ]);
}

#[test]
fn errors_name_the_cause() {
    let long = "a".repeat(300);
    for (text, message) in [
        ("lowr(s)", "did you mean `lower`?"),
        ("lower(i)", "expected `lower(text)`, but argument 1 is int"),
        ("substring(s)", "the number of arguments is 1"),
        ("date_trunc(s, t)", "argument 1 is not a text literal"),
        ("date_format(t, 'yyyy-MM')", "not a strftime pattern"),
        ("regexp_extract(s, '(a)', 2)", "from 0 to 1"),
        ("coalesce(i, s)", "int cannot be mixed with text"),
        ("i in (1, 'x')", "int cannot be compared with text"),
        ("i != null", "`is not null`"),
        ("b || (i > 0)", "use `or`"),
        ("cast(s as int)", "text cannot be cast to int"),
        ("f * 1e308 * 1e308", "out of range"),
        ("abs(-9223372036854775808)", "out of range"),
        ("f / 0", "division by zero"),
        (&format!("replace(replace('{long}', 'a', '{long}'), 'a', '{long}')"), "a text result is longer"),
    ] {
        let error = evaluate(text).unwrap_err().to_string();
        assert!(error.contains(message), "{text}: {error}");
    }
    for opening in ["abs(", "- ", "case when ", "b in (", "cast("] {
        assert!(evaluate(&opening.repeat(300)).unwrap_err().to_string().contains("nested deeper"));
    }
}

#[test]
fn a_column_name_in_quotes_is_not_compared_as_text() {
    for text in [r#""s" != 'x'"#, r#"b and 'x' = lower("S")"#, r#""s" in ('x')"#, r#""i" > 1"#, "'s' = 'x'"] {
        let error = super::parser::find_misquoted_test(text, &sample().0)
            .unwrap_or_else(|| evaluate(text).unwrap_err().to_string());
        assert_eq!(error.matches("write the column in backticks").count(), 1, "{error}");
    }
    for (text, warnings) in
        [("1 = 1 and b", 1), ("'s' = 's'", 1), (r#"s != "i""#, 1), (r#"'i' != s and s != "x""#, 0)]
    {
        assert_results(&[(text, "true")]);
        assert_eq!(find_warnings(text, &sample().0, &super::Context::default()).len(), warnings, "{text}");
    }
}

#[test]
fn no_word_is_reserved_and_there_are_no_comments() {
    for name in
        ["null", "true", "case", "end", "in", "like", "interval", "date", "cast", "lower", "current_date"]
    {
        let columns = [Column { name: name.to_owned(), kind: Type::Int }];
        let expr = Expr::parse(&format!("{name} --1 == 3 and (0 + {name}) = {name}"), &columns).unwrap();
        assert_eq!(expr.accepts(&[Value::Int(2)]), Ok(true), "{name}");
    }
}

#[test]
fn trees_of_the_first_release_are_unchanged() {
    let expr = Expr::parse("not (d) > 2 or (i * 2.0 = (-1) and b = true)", &sample().0).unwrap();
    let expected = concat!(
        r#"{"or":[{"not":{"compare":{"column":2,"operator":"greater","literal":{"Decimal":2000000}}}},"#,
        r#"{"and":[{"compare_terms":{"left":{"compute":{"function":"multiply","left":{"column":1},"#,
        r#""right":{"literal":{"Decimal":2000000}}}},"operator":"equal","right":{"literal":{"Int":-1}}}},"#,
        r#"{"compare":{"column":4,"operator":"equal","literal":{"Bool":true}}}]}]}"#,
    );
    assert_eq!(serde_json::to_string(&expr).unwrap(), expected);
}

proptest! {
    #[test]
    fn functions_never_panic_at_extreme_values(
        numbers in prop::array::uniform2(prop_oneof![any::<i64>(), -40i64..40, Just(i64::MIN), Just(i64::MAX)]),
        template in prop::sample::select(vec![
            "substring(s, X, Y)", "split_part(s, '', X)", "round(X, Y)", "round(d, Y)", "round(f * X, Y)",
            "date_trunc('week', cast(X as time), 'Asia/Tokyo')", "week(cast(X as time))", "to_timestamp(X)",
            "date_format(cast(X as time), '%F')",
        ]),
    ) {
        let result = evaluate(&template.replace('X', &numbers[0].to_string()).replace('Y', &numbers[1].to_string()));
        prop_assert!(result.err().is_none_or(|error| error.is::<EvalError>()));
    }
}
