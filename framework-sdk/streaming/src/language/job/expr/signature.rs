//! Signatures of the built-in functions: resolves a call by name, and checks its arguments.
//!
//! Patterns, units and zones must be literals, so that they are validated with the job and compiled once.

use super::calendar::{TimePart, TimeUnit};
use super::parser::ParseError;
use super::scalar_functions::{ScalarFunction, TextPattern};
use super::term::Term;
use super::typed::{TypedTerm, unify, widen};
use crate::language::job::parse::section::suggest_name;
use crate::language::time::{self, TimeParser, Zone};
use crate::language::value::{Type, Value};

/// Function names with their parameters, as shown in errors. Those in quotes are literals; those after `[` optional.
const SIGNATURES: [(&[&str], &str); 15] = [
    (&["lower", "upper", "length"], "text"),
    (&["trim", "ltrim", "rtrim"], "text[, text]"),
    (&["substring", "substr"], "text, int[, int]"),
    (&["replace"], "text, text, text"),
    (&["split_part"], "text, text, int"),
    (&["starts_with", "ends_with", "contains"], "text, text"),
    (&["regexp_matches"], "text, 'pattern'"),
    (&["regexp_extract"], "text, 'pattern'[, int]"),
    (&["concat", "coalesce"], "value[, …]"),
    (&["nullif"], "value, value"),
    (&["abs", "floor", "ceil"], "number"),
    (&["round"], "number[, int]"),
    (&["date_trunc", "date_part"], "'unit', time[, 'zone']"),
    (&["to_timestamp"], "value[, 'format', 'zone']"),
    (&["date_format", "strftime"], "time, 'pattern'[, 'zone']"),
];

/// Returns the call of the function `name`.
pub(super) fn resolve(name: &str, arguments: Vec<TypedTerm>) -> Result<TypedTerm, ParseError> {
    use ScalarFunction as F;
    let (mut arguments, literals) = check_arguments(name, arguments)?;
    let first_type = arguments[0].kind;
    let [text, int, boolean, timestamp] = [Type::Text, Type::Int, Type::Bool, Type::Time].map(Some);
    let zone = |index: usize| match literals.get(index) {
        None => Ok(Zone::utc()),
        Some(name) => Zone::from_name(name)
            .ok_or_else(|| ParseError(format!("unknown time zone `{name}`, {}", Zone::EXPECTED))),
    };

    let (function, kind) = match name {
        "lower" => (F::Lower, text),
        "upper" => (F::Upper, text),
        "length" => (F::Length, int),
        "trim" | "ltrim" | "rtrim" => (F::Trim { start: name != "rtrim", end: name != "ltrim" }, text),
        "substring" | "substr" => (F::Substring, text),
        "replace" => (F::Replace, text),
        "split_part" => (F::SplitPart, text),
        "starts_with" => (F::StartsWith, boolean),
        "ends_with" => (F::EndsWith, boolean),
        "contains" => (F::Contains, boolean),
        "regexp_matches" => (F::Matches(TextPattern::new(&literals[0])?), boolean),
        "regexp_extract" => (resolve_extract(&literals[0], arguments.drain(1..).next())?, text),
        "concat" => (F::Concat { skips_nulls: true }, text),
        "coalesce" => {
            let (arguments, kind) = widen(arguments)?;
            return Ok(TypedTerm { term: Term::Call { function: Box::new(F::Coalesce), arguments }, kind });
        }
        "nullif" => {
            unify(&mut arguments, "compared")?;
            (F::NullIf, arguments[0].kind)
        }
        "abs" => (F::Abs, first_type),
        "floor" => (F::Floor, first_type),
        "ceil" => (F::Ceil, first_type),
        "round" => (F::Round, first_type),
        "date_trunc" => (F::DateTrunc(find_unit(&literals[0], &TimeUnit::NAMES)?, zone(1)?), timestamp),
        "date_part" => (F::DatePart(find_unit(&literals[0], &TimePart::NAMES)?, zone(1)?), int),
        "to_timestamp" => {
            let default = if first_type == text { "rfc3339" } else { "unix_s" };
            let parser = TimeParser::new(literals.first().map_or(default, String::as_str));
            let parser = parser.map_err(|error| ParseError(error.to_string()))?;
            (F::ToTimestamp(parser.with_default_zone(Some(zone(1)?))), timestamp)
        }
        "date_format" | "strftime" => (resolve_date_format(&literals[0], zone(1)?)?, text),
        part => (F::DatePart(find_unit(part, &TimePart::NAMES)?, zone(0)?), int),
    };
    Ok(TypedTerm::call(function, arguments, kind))
}

fn find_signature(name: &str) -> Result<&'static str, ParseError> {
    let all =
        SIGNATURES.iter().flat_map(|(names, signature)| names.iter().map(move |name| (*name, *signature)));
    let all = all.chain(TimePart::NAMES.map(|(name, _)| (name, "time[, 'zone']")));
    let found = all.clone().find_map(|(known, signature)| (known == name).then_some(signature));
    found.ok_or_else(|| {
        ParseError(format!("unknown function `{name}`{}", suggest_name(name, all.map(|(name, _)| name))))
    })
}

/// Checks `arguments` against the function's signature. Returns those to evaluate, and the literals.
fn check_arguments(
    name: &str,
    arguments: Vec<TypedTerm>,
) -> Result<(Vec<TypedTerm>, Vec<String>), ParseError> {
    let signature = find_signature(name)?;
    let mismatch = |detail: String| ParseError(format!("expected `{name}({signature})`, but {detail}"));
    let parameters: Vec<&str> = signature.split(", ").collect();
    let required = parameters.iter().position(|p| p.ends_with('[')).map_or(parameters.len(), |last| last + 1);
    if arguments.len() < required || (arguments.len() > parameters.len() && !signature.contains('…')) {
        return Err(mismatch(format!("the number of arguments is {}", arguments.len())));
    }

    let mut values = Vec::new();
    let mut literals = Vec::new();
    for (mut argument, number) in arguments.into_iter().zip(1usize..) {
        let parameter = parameters.get(number - 1).map_or("value", |p| p.trim_end_matches(['[', ']']));
        if parameter.starts_with('\'') {
            let literal = argument.as_text_literal().map(str::to_owned);
            literals
                .push(literal.ok_or_else(|| mismatch(format!("argument {number} is not a text literal")))?);
            continue;
        }

        if parameter == "time" {
            argument.coerce_to_time()?;
        }
        let fits = |kind: Type| match Type::from_name(parameter) {
            Some(expected) => kind == expected,
            None => parameter != "number" || kind.is_number(),
        };
        if let Some(kind) = argument.kind.filter(|kind| !fits(*kind)) {
            return Err(mismatch(format!("argument {number} is {kind}")));
        }
        values.push(argument);
    }
    Ok((values, literals))
}

fn find_unit<T: Copy>(name: &str, units: &[(&str, T)]) -> Result<T, ParseError> {
    units.iter().find_map(|(known, unit)| known.eq_ignore_ascii_case(name).then_some(*unit)).ok_or_else(
        || {
            let names: Vec<&str> = units.iter().map(|(name, _)| *name).collect();
            ParseError(format!("unknown unit `{name}`, expected one of {}", names.join(", ")))
        },
    )
}

fn resolve_extract(pattern: &str, group: Option<TypedTerm>) -> Result<ScalarFunction, ParseError> {
    let pattern = TextPattern::new(pattern)?;
    let last = pattern.count_groups();
    let group = match group.map(|group| group.term) {
        None => Some(0),
        Some(Term::Literal(Value::Int(group))) => usize::try_from(group).ok().filter(|group| *group <= last),
        Some(_) => None,
    };
    let group = group.ok_or_else(|| ParseError(format!("the group must be a number from 0 to {last}")))?;
    Ok(ScalarFunction::RegexpExtract(pattern, group))
}

fn resolve_date_format(pattern: &str, zone: Zone) -> Result<ScalarFunction, ParseError> {
    // A Java pattern such as `yyyy-MM-dd` would be copied to the output.
    if !pattern.contains('%') || time::format_with_pattern(0, pattern, &zone).is_err() {
        return Err(ParseError(format!("`{pattern}` is not a strftime pattern such as '%Y-%m-%d %H:%M:%S'")));
    }
    Ok(ScalarFunction::DateFormat(pattern.to_owned(), zone))
}
