//! Functions of dates and times. They never read a clock, and work in UTC unless the parser passes them a zone.

use super::Implementation::{Resolved, Strict, Syntax};
use super::{Arguments, Call, Function, Outcome, Prepared, int, invalid, text};
use crate::language::job::expr::calendar::{self, SECOND_US, TimePart, TimeUnit};
use crate::language::job::expr::parser::ParseError;
use crate::language::job::expr::scalar_functions::ScalarFunction;
use crate::language::job::expr::template::{NumberTemplate, TimeTemplate};
use crate::language::job::expr::term::Term;
use crate::language::job::expr::typed::TypedTerm;
use crate::language::job::expr::warnings::Difference;
use crate::language::job::expr::{EvalError, OUT_OF_RANGE};
use crate::language::time::fields::{self, Purpose};
use crate::language::time::{self, DAY_US, TimeParser, civil_of_days, days_of_civil};
use crate::language::value::{Interval, Type, Value};

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        names: &["DATE", "TIMESTAMP"],
        signatures: &["DATE '2024-03-01'", "TIMESTAMP '2024-03-01 10:00+01'"],
        description: "Literals. A time without an offset is in the job's zone. In a job file both are \
                      times, and a date is `'2024-03-01'::date`.",
        example: ("TIMESTAMP '2024-03-01 10:00'", "2024-03-01T10:00:00Z"),
        implementation: Syntax,
    },
    Function {
        names: &["now", "current_timestamp", "localtimestamp"],
        signatures: &["-> time"],
        description: "When the batch was planned, so that a replay gives the same rows. The last two need \
                      no parentheses.",
        example: ("now() > DATE '2024-01-01'", "true"),
        implementation: Resolved(|_| Ok(now())),
    },
    Function {
        names: &["current_date"],
        signatures: &["-> date"],
        description: "The day of `now()` in the job's zone. It needs no parentheses.",
        example: ("current_date = now()::date", "true"),
        implementation: Resolved(|call| Ok(now().convert(Type::Date, call.rules))),
    },
    Function {
        names: &["+"],
        signatures: &[
            "date, int -> date",
            "int, date -> date",
            "time, interval -> time",
            "interval, time -> time",
        ],
        description: "Adds days to a date, or an interval to a date or a time. A day that the new month \
                      lacks becomes its last.",
        example: ("DATE '2024-01-31' + INTERVAL '1 month'", "2024-02-29T00:00:00Z"),
        implementation: Resolved(resolve_addition),
    },
    Function {
        names: &["-"],
        signatures: &[
            "date, int -> date",
            "date, date -> int",
            "time, time -> interval",
            "time, interval -> time",
        ],
        description: "Subtracts days or an interval, or gives what lies between two dates or times.",
        example: ("TIMESTAMP '2024-03-02 11:30' - TIMESTAMP '2024-03-01 10:00'", "1 day 01:30:00"),
        implementation: Strict(subtract),
    },
    Function {
        names: &["age"],
        signatures: &["time[, time] -> interval"],
        description: "From the second time to the first, in years, months, days and time. With one \
                      argument, from it to `current_date`.",
        example: ("age(DATE '2024-03-01', DATE '1990-06-15')", "33 years 8 mons 16 days"),
        implementation: Resolved(resolve_age),
    },
    Function {
        names: &["date_part", "extract"],
        signatures: &["'field', time[, 'zone'] -> number", "'field', interval -> number"],
        description: "A [field](expressions.md#fields-and-units) of a date, a time or an interval. \
                      `extract` is written `extract(field FROM t)`.",
        example: ("extract(epoch FROM INTERVAL '1 hour 0.5 seconds')", "3600.5"),
        implementation: Resolved(resolve_extract),
    },
    Function {
        names: &[
            "year", "quarter", "month", "week", "day", "hour", "minute", "second", "dow", "isodow", "doy",
            "epoch",
        ],
        signatures: &["time[, 'zone'] -> int"],
        description: "That field, without a fraction.",
        example: ("hour(TIMESTAMP '2024-03-01 10:00', 'Asia/Tokyo')", "19"),
        implementation: Resolved(|call| {
            let function = ScalarFunction::DatePart(find_unit(call.name, &TimePart::NAMES)?, call.zone(1)?);
            call.keep(0).finish(function)
        }),
    },
    Function {
        names: &["date_trunc"],
        signatures: &["'unit', time[, 'zone'] -> time"],
        description: "The start of the [unit](expressions.md#fields-and-units) that has this time.",
        example: (
            "date_trunc('month', TIMESTAMP '2024-03-15 10:00', 'Europe/Berlin')",
            "2024-02-29T23:00:00Z",
        ),
        implementation: Resolved(|call| {
            let unit = find_unit(call.literal(0).unwrap_or_default(), &TimeUnit::NAMES)?;
            let function = ScalarFunction::DateTrunc(unit, call.zone(2)?);
            call.keep(1).finish(function)
        }),
    },
    Function {
        names: &["date_bin"],
        signatures: &["interval, time[, time] -> time", "interval, time, interval, 'zone' -> time"],
        description: "The start of the step that has this time. Steps begin at the last argument, or in \
                      1970. With a zone, they follow its clocks, after an optional offset. In `GROUP BY`, it is a \
                      window.",
        example: (
            "date_bin(INTERVAL '15 minutes', TIMESTAMP '2024-03-01 10:44', TIMESTAMP '2001-01-01')",
            "2024-03-01T10:30:00Z",
        ),
        implementation: Resolved(resolve_bin),
    },
    Function {
        names: &["time_bucket"],
        signatures: &[
            "interval, time[, 'zone'] -> time",
            "interval, time, interval[, 'zone'] -> time",
            "interval, time, time[, 'zone'] -> time",
        ],
        description: "The start of the [bucket](../streaming/sql.md#time-buckets) that has this time or date. \
                      The third argument is an offset or an origin.",
        example: ("time_bucket('1 week', TIMESTAMP '2024-03-01 10:44')", "2024-02-26T00:00:00Z"),
        implementation: Resolved(super::buckets::resolve_bucket),
    },
    Function {
        names: &["AT TIME ZONE"],
        signatures: &["t AT TIME ZONE zone"],
        description: "`timezone(zone, t)`, or `to_utc(t, zone)` if `t` is a [local \
                      time](expressions.md#time-zones).",
        example: ("TIMESTAMP '2024-07-01 12:00' AT TIME ZONE 'Europe/Berlin'", "2024-07-01T10:00:00Z"),
        implementation: Syntax,
    },
    Function {
        names: &["timezone"],
        signatures: &["zone, time -> time"],
        description: "The local time at an instant, as if it were UTC.",
        example: ("timezone('Asia/Tokyo', TIMESTAMPTZ '2024-03-01 20:00Z')::date", "2024-03-02"),
        implementation: Strict(|args| {
            let zone = args.zone(0)?;
            args.to_time(
                calendar::to_instant(args.value(1), &zone).and_then(|at| calendar::to_local(at, &zone)),
            )
        }),
    },
    Function {
        names: &["to_utc"],
        signatures: &["time, zone -> time"],
        description: "The instant of a local time.",
        example: ("to_utc(TIMESTAMP '2024-03-02 05:00', 'Asia/Tokyo')", "2024-03-01T20:00:00Z"),
        implementation: Strict(|args| args.to_time(calendar::from_local(args.time(0), &*args.zone(1)?))),
    },
    Function {
        names: &["date"],
        signatures: &["value -> date"],
        description: "A cast to `date`.",
        example: ("date(TIMESTAMP '2024-03-01 10:00')", "2024-03-01"),
        implementation: Resolved(|mut call| {
            call.arguments.swap_remove(0).cast(Type::Date.into(), call.rules)
        }),
    },
    Function {
        names: &["time_of_day"],
        signatures: &["time -> interval"],
        description: "The time since midnight. In SQL also a cast to `TIME`.",
        example: ("time_of_day(TIMESTAMP '2024-03-01 10:30')", "10:30:00"),
        implementation: Strict(|args| {
            let (_, micros) = calendar::split_day(args.time(0)).ok_or(OUT_OF_RANGE)?;
            Ok(Value::Interval(Interval::new(0, 0, micros)).into())
        }),
    },
    Function {
        names: &["make_date"],
        signatures: &["int, int, int -> date"],
        description: "From year, month and day.",
        example: ("make_date(2024, 2, 29)", "2024-02-29"),
        implementation: Strict(|args| date(read_civil(args)?)),
    },
    Function {
        names: &["make_timestamp", "make_timestamptz"],
        signatures: &["int, int, int, int, int, number[, zone] -> time_us"],
        description: "From those, and hour, minute and seconds.",
        example: ("make_timestamp(2024, 2, 29, 8, 15, 23.5)", "2024-02-29T08:15:23.500Z"),
        implementation: Strict(make_timestamp),
    },
    Function {
        names: &["to_char"],
        signatures: &[
            "time, 'template'[, 'zone'] -> text",
            "interval, 'template' -> text",
            "number, 'template' -> text",
        ],
        description: "Written by a [template](expressions.md#templates).",
        example: (
            "to_char(TIMESTAMP '2024-03-01 17:05', 'Dy DD Mon YYYY HH12:MI AM')",
            "Fri 01 Mar 2024 05:05 PM",
        ),
        implementation: Resolved(resolve_to_char),
    },
    Function {
        names: &["to_date"],
        signatures: &["text, 'template' -> date"],
        description: "Read by a template.",
        example: ("to_date('01.03.2024', 'DD.MM.YYYY')", "2024-03-01"),
        implementation: Resolved(|call| {
            prepare_reading(call)?
                .strict(|args| date(calendar::split_day(read(args)?.0).ok_or(OUT_OF_RANGE)?.0))
        }),
    },
    Function {
        names: &["to_timestamp"],
        signatures: &["value[, 'format'[, 'zone']] -> time"],
        description: "Read by a template, or in a [time format](types.md#time-formats). By default, \
                      a number is in seconds.",
        example: ("to_timestamp(1709287200)", "2024-03-01T10:00:00Z"),
        implementation: Resolved(resolve_to_timestamp),
    },
    Function {
        names: &["to_time", "to_time_us"],
        signatures: &["value[, 'format'[, 'zone']] -> time"],
        description: "The same in a time format, as a `time` or a `time_us`.",
        example: ("to_time_us(1709287200.000001)", "2024-03-01T10:00:00.000001Z"),
        implementation: Resolved(resolve_to_timestamp),
    },
    Function {
        names: &["date_format", "strftime"],
        signatures: &["time, 'pattern'[, 'zone'] -> text"],
        description: "Written by a `strftime` pattern.",
        example: ("date_format(TIMESTAMP '2024-03-01 10:00', '%d.%m.%Y')", "01.03.2024"),
        implementation: Resolved(resolve_date_format),
    },
];

fn now() -> TypedTerm {
    TypedTerm { term: Term::BatchTime(None), kind: Some(Type::Time) }
}

/// Finds a unit by its name, which may be in the plural.
fn find_unit<T: Copy>(name: &str, units: &[(&str, T)]) -> Result<T, ParseError> {
    let singular = name.strip_suffix(['s', 'S']).unwrap_or(name);
    let found = units.iter().find(|(known, _)| known.eq_ignore_ascii_case(singular));
    found.map(|(_, unit)| *unit).ok_or_else(|| {
        let names: Vec<&str> = units.iter().map(|(name, _)| *name).collect();
        ParseError(format!("unknown unit `{name}`, expected one of {}", names.join(", ")))
    })
}

fn date(days: i64) -> Outcome {
    let days = i32::try_from(days).or(Err(OUT_OF_RANGE))?;
    // A date must be one that the calendar can compute with.
    days_of_civil(civil_of_days(days.into()).0, 1, 1).ok_or(OUT_OF_RANGE)?;
    Ok(Value::Date(days).into())
}

fn resolve_addition(mut call: Call) -> Result<TypedTerm, ParseError> {
    if matches!(call.type_of(0), Some(Type::Int | Type::Interval)) {
        call.arguments.reverse();
    }
    call.strict(|args| match (args.value(0), args.value(1)) {
        (_, Value::Interval(interval)) => args.to_time(calendar::add_interval(args.time(0), *interval)),
        (Value::Date(days), _) => date(args.int(1)?.saturating_add((*days).into())),
        _ => Err(OUT_OF_RANGE),
    })
}

fn subtract(args: &Arguments<'_>) -> Outcome {
    match (args.value(0), args.value(1)) {
        (_, Value::Interval(interval)) => {
            let negated = calendar::negate_interval(*interval).ok_or(OUT_OF_RANGE)?;
            args.to_time(calendar::add_interval(args.time(0), negated))
        }
        (Value::Date(end), Value::Date(start)) => int(i64::from(*end) - i64::from(*start)),
        (_, Value::Date(_) | Value::Time(_) | Value::TimeMicros(_)) => {
            let micros = i64::try_from(args.time(0) - args.time(1)).or(Err(OUT_OF_RANGE))?;
            let days = i32::try_from(micros / DAY_US).or(Err(OUT_OF_RANGE))?;
            Ok(Value::Interval(Interval::new(0, days, micros % DAY_US)).into())
        }
        (Value::Date(days), _) => date(i64::from(*days).saturating_sub(args.int(1)?)),
        _ => Err(OUT_OF_RANGE),
    }
}

fn resolve_age(mut call: Call) -> Result<TypedTerm, ParseError> {
    if call.arguments.len() == 1 {
        call.arguments.insert(0, now().convert(Type::Date, call.rules));
    }
    call.strict(|args| {
        let age = calendar::measure_age(args.time(0), args.time(1)).ok_or(OUT_OF_RANGE)?;
        Ok(Value::Interval(age).into())
    })
}

fn resolve_extract(call: Call) -> Result<TypedTerm, ParseError> {
    let name = call.literal(0).unwrap_or_default();
    let part = find_unit(name, &TimePart::NAMES)?;
    let zone = call.zone(2)?;
    let from = call.type_of(1).unwrap_or(Type::Time);
    if from == Type::Interval && part.extract_exactly(&Value::Interval(Interval::default()), &zone).is_none()
    {
        return Err(ParseError(format!("an interval has no field `{name}`")));
    }

    // Versions before 0.3.0 give integers for a `time`.
    let has_fraction = part.has_fraction() && matches!(from, Type::TimeMicros | Type::Interval);
    let kind = if has_fraction { Type::Decimal } else { Type::Int };
    Call { kind, ..call }.keep(1).finish(ScalarFunction::Extract(part, zone, from))
}

fn resolve_bin(call: Call) -> Result<TypedTerm, ParseError> {
    if let Term::Literal(Value::Interval(step)) = call.arguments[0].term {
        measure_step(step).map_err(|error| ParseError(error.to_string()))?;
    }
    if call.arguments.len() == 4 {
        return super::buckets::resolve_local_bin(call);
    }

    call.strict(|args| {
        let since_origin = args.time(1) - args.time(2);
        args.to_time(Some(args.time(1) - since_origin.rem_euclid(measure_step(args.interval(0))?)))
    })
}

fn measure_step(step: Interval) -> Result<i128, EvalError> {
    if step.months != 0 || step.span_micros() <= 0 {
        return invalid("`date_bin` needs a positive interval without months; see `date_trunc`");
    }
    Ok(step.span_micros())
}

fn read_civil(args: &Arguments<'_>) -> Result<i64, EvalError> {
    let year = args.int(0)?;
    match days_of_civil(year, args.int(1)?, args.int(2)?) {
        Some(days) if year > 0 => Ok(days),
        _ => invalid("there is no such date"),
    }
}

fn make_timestamp(args: &Arguments<'_>) -> Outcome {
    let hour = args.int(3)?;
    let minute = args.int(4)?;
    let micros = args.exact(5).to_millionths().and_then(|micros| i64::try_from(micros).ok()).unwrap_or(-1);
    let is_valid =
        (0..24).contains(&hour) && (0..60).contains(&minute) && (0..=60 * SECOND_US).contains(&micros);
    if !is_valid && (hour, minute, micros) != (24, 0, 0) {
        return invalid("there is no such time of day");
    }

    let local = calendar::join_day(read_civil(args)?, (hour * 60 + minute) * 60 * SECOND_US + micros);
    args.to_time(calendar::from_local(local, &*args.zone(6)?))
}

fn resolve_to_char(call: Call) -> Result<TypedTerm, ParseError> {
    let template = call.literal(1).unwrap_or_default();
    let prepared = match call.type_of(0) {
        Some(kind) if kind.is_number() => Prepared::NumberTemplate(NumberTemplate::parse(template)?),
        Some(Type::Interval) => {
            Prepared::TimeTemplate(TimeTemplate::parse(template)?.require_span()?, call.zone(2)?)
        }
        _ => Prepared::TimeTemplate(TimeTemplate::parse(template)?, call.zone(2)?),
    };

    Call { prepared, ..call }.strict(|args| {
        let written = match &args.builtin.prepared {
            Prepared::NumberTemplate(template) => template.write(&args.exact(0)),
            Prepared::TimeTemplate(template, zone) => template.write(args.value(0), zone),
            _ => None,
        };
        text(written.ok_or(OUT_OF_RANGE)?)
    })
}

fn prepare_reading(call: Call) -> Result<Call, ParseError> {
    let template = TimeTemplate::parse(call.literal(1).unwrap_or_default())?.require_readable()?;
    Ok(Call { prepared: Prepared::TimeTemplate(template, call.zone(2)?), ..call })
}

/// Returns the local time in microseconds, and its offset if the template has one.
fn read(args: &Arguments<'_>) -> Result<(i128, Option<i64>), EvalError> {
    let Prepared::TimeTemplate(template, _) = &args.builtin.prepared else { return Err(OUT_OF_RANGE) };
    template
        .read(args.text(0))
        .ok_or(EvalError::Invalid("a text does not match its template, or is no valid time"))
}

/// Returns how a call drops a part of a second that PostgreSQL keeps, if it does.
pub(in crate::language::job::expr) fn find_time_difference(
    name: &str,
    arguments: &[TypedTerm],
) -> Option<Difference> {
    let literal = |index: usize| arguments.get(index).and_then(TypedTerm::as_text_literal);
    match name {
        "extract" | "date_part" => {
            let part = find_unit(literal(0)?, &TimePart::NAMES).ok()?;
            let is_cut = matches!(part, TimePart::Second | TimePart::Epoch)
                && arguments.get(1)?.kind == Some(Type::Time);
            is_cut.then_some(Difference::ExtractedSeconds)
        }
        "to_timestamp" => {
            let is_cut = match (arguments.first()?.kind?, literal(1)) {
                (Type::Time | Type::TimeMicros | Type::Date, _) => false,
                (Type::Int, format) => matches!(format, Some("unix_us" | "unix_ns")),
                (_, Some(pattern)) if pattern.contains('%') => pattern.contains(['f', 'N']),
                (_, format) => format.is_none_or(|format| TimeParser::new(format).is_ok()),
            };
            is_cut.then_some(Difference::ParsedMicros)
        }
        _ => None,
    }
}

/// Returns the mistake in a call whose date pattern has a field twice, or the month in place of the minute.
pub(in crate::language::job::expr) fn find_pattern_mistake(
    name: &str,
    arguments: &[TypedTerm],
) -> Option<String> {
    let pattern = arguments.get(1)?.as_text_literal()?;
    let purpose = match name {
        "to_timestamp" | "to_time" | "to_time_us" | "to_date" => Purpose::Reading,
        "to_char" | "date_format" | "strftime" => Purpose::Writing,
        _ => return None,
    };

    if pattern.contains('%') {
        return fields::check_strftime(pattern, purpose);
    }
    // The name of a format, such as `date_time_utc`, has letters of templates.
    if TimeParser::new(pattern).is_ok() {
        return None;
    }
    fields::check(
        pattern,
        &TimeTemplate::parse(pattern).ok()?.list_fields(),
        purpose,
        "`MM` is the month, and `MI` the minute",
    )
}

fn resolve_to_timestamp(call: Call) -> Result<TypedTerm, ParseError> {
    let is_text = call.type_of(0) == Some(Type::Text);
    let format = call.literal(1).unwrap_or(if is_text { "rfc3339" } else { "unix_s" });
    let zone = call.zone(2)?;
    let is_general = call.name == "to_timestamp";
    match TimeParser::new(format) {
        Ok(parser) => {
            let parser = parser.with_default_zone(Some(zone));
            if call.name == "to_time_us" || is_general && call.type_of(0) == Some(Type::TimeMicros) {
                return Call { kind: Type::TimeMicros, ..call }
                    .keep(0)
                    .finish(ScalarFunction::ToTimestampMicros(parser));
            }
            Call { kind: Type::Time, ..call }.keep(0).finish(ScalarFunction::ToTimestamp(parser))
        }
        Err(_)
            if is_general
                && is_text
                && !format.contains('%')
                && format.to_ascii_uppercase().contains("YY") =>
        {
            let call =
                Call { name: "to_timestamp_by_template", kind: Type::TimeMicros, ..prepare_reading(call)? };
            call.strict(|args| match read(args)? {
                (local, Some(offset)) => args.to_time(Some(local - i128::from(offset))),
                (local, None) => args.to_time(calendar::from_local(local, &*args.zone(2)?)),
            })
        }
        Err(error) => Err(ParseError(error.to_string())),
    }
}

fn resolve_date_format(call: Call) -> Result<TypedTerm, ParseError> {
    let pattern = call.literal(1).unwrap_or_default().to_owned();
    let zone = call.zone(2)?;
    // A Java pattern such as `yyyy-MM-dd` would be copied to the output.
    if !pattern.contains('%') || time::format_with_pattern(0, &pattern, &zone).is_err() {
        return Err(ParseError(format!("`{pattern}` is not a strftime pattern such as '%Y-%m-%d %H:%M:%S'")));
    }
    call.keep(0).finish(ScalarFunction::DateFormat(pattern, zone))
}
