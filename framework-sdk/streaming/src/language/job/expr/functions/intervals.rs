//! Functions of intervals. Months, days and time stay apart; only a fraction of one is carried into the next.

use super::Implementation::{Strict, Syntax};
use super::{Arguments, Function, Outcome};
use crate::language::job::expr::calendar::{HOUR_US, MINUTE_US};
use crate::language::job::expr::exact::{Exact, Rounding};
use crate::language::job::expr::term::Arithmetic;
use crate::language::job::expr::{EvalError, OUT_OF_RANGE};
use crate::language::time::DAY_US;
use crate::language::value::{Interval, Value};

const MONTH_DAYS: i128 = 30;
const DAY: i128 = DAY_US as i128;

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        names: &["INTERVAL"],
        signatures: &["INTERVAL '1 month 2 days 03:00'"],
        description: "A literal. In SQL also `INTERVAL '3' HOUR`.",
        example: ("INTERVAL '1.5 days'", "1 day 12:00:00"),
        implementation: Syntax,
    },
    Function {
        names: &["+"],
        signatures: &["interval, interval -> interval"],
        description: "Adds months, days and time.",
        example: ("INTERVAL '1 day' + INTERVAL '25 hours'", "1 day 25:00:00"),
        implementation: Strict(|args| add(args.interval(0), args.interval(1), 1)),
    },
    Function {
        names: &["-"],
        signatures: &["interval, interval -> interval", "interval -> interval"],
        description: "Subtracts or negates them.",
        example: ("INTERVAL '1 day' - INTERVAL '1 hour'", "1 day -01:00:00"),
        implementation: Strict(|args| {
            if args.has(1) {
                add(args.interval(0), args.interval(1), -1)
            } else {
                add(Interval::default(), args.interval(0), -1)
            }
        }),
    },
    Function {
        names: &["*"],
        signatures: &["interval, number -> interval", "number, interval -> interval"],
        description: "Multiplies them. A fraction of a month is one of 30 days.",
        example: ("INTERVAL '1 minute' * 2.5", "00:02:30"),
        implementation: Strict(|args| {
            let at = usize::from(matches!(args.value(1), Value::Interval(_)));
            scale(args.interval(at), Arithmetic::Multiply, &args.exact(1 - at))
        }),
    },
    Function {
        names: &["/"],
        signatures: &["interval, number -> interval"],
        description: "Divides them.",
        example: ("INTERVAL '1 month' / 4", "7 days 12:00:00"),
        implementation: Strict(|args| scale(args.interval(0), Arithmetic::Divide, &args.exact(1))),
    },
    Function {
        names: &["make_interval"],
        signatures: &["[int, int, int, int, int, int, number] -> interval"],
        description: "From `years`, `months`, `weeks`, `days`, `hours`, `mins` and `secs`. SQL can name \
                      them.",
        example: ("make_interval(days => 10, mins => 5)", "10 days 00:05:00"),
        implementation: Strict(make),
    },
    Function {
        names: &["justify_hours"],
        signatures: &["interval -> interval"],
        description: "With 24 hours as a day.",
        example: ("justify_hours(INTERVAL '27 hours')", "1 day 03:00:00"),
        implementation: Strict(|args| {
            let (months, days, micros) = split(args.interval(0));
            let total = days * DAY + micros;
            build(months, total / DAY, total % DAY)
        }),
    },
    Function {
        names: &["justify_days"],
        signatures: &["interval -> interval"],
        description: "With 30 days as a month.",
        example: ("justify_days(INTERVAL '35 days')", "1 mon 5 days"),
        implementation: Strict(|args| {
            let (months, days, micros) = split(args.interval(0));
            let total = months * MONTH_DAYS + days;
            build(total / MONTH_DAYS, total % MONTH_DAYS, micros)
        }),
    },
    Function {
        names: &["justify_interval"],
        signatures: &["interval -> interval"],
        description: "With both, and with one sign.",
        example: ("justify_interval(INTERVAL '1 mon -1 hour')", "29 days 23:00:00"),
        implementation: Strict(|args| {
            let total = args.interval(0).span_micros();
            build(total / DAY / MONTH_DAYS, total / DAY % MONTH_DAYS, total % DAY)
        }),
    },
];

fn split(interval: Interval) -> (i128, i128, i128) {
    (interval.months.into(), interval.days.into(), interval.micros.into())
}

fn build(months: i128, days: i128, micros: i128) -> Outcome {
    match (months.try_into(), days.try_into(), micros.try_into()) {
        (Ok(months), Ok(days), Ok(micros)) => Ok(Value::Interval(Interval::new(months, days, micros)).into()),
        _ => Err(OUT_OF_RANGE),
    }
}

fn add(left: Interval, right: Interval, sign: i128) -> Outcome {
    let (months, days, micros) = split(left);
    let (more_months, more_days, more_micros) = split(right);
    build(months + sign * more_months, days + sign * more_days, micros + sign * more_micros)
}

fn scale(interval: Interval, operation: Arithmetic, factor: &Exact) -> Outcome {
    let scale = |part: i128| Exact::whole(part).apply(operation, factor);
    let (months, days, micros) = split(interval);
    let (months, month_rest) = split_fraction(&scale(months)?)?;
    let (days, day_rest) = split_fraction(&scale(days)?)?;

    // PostgreSQL carries the fraction of a month in millionths of a day.
    let month_rest = month_rest.apply(Arithmetic::Multiply, &Exact::whole(MONTH_DAYS))?;
    let (month_days, month_rest) = split_fraction(&month_rest.round(6, Rounding::HalfAwayFromZero)?)?;
    let (more_days, rest) = split_fraction(&day_rest.apply(Arithmetic::Add, &month_rest)?)?;

    let carried =
        rest.apply(Arithmetic::Multiply, &Exact::whole(DAY))?.round(0, Rounding::HalfAwayFromZero)?;
    let micros = round_half_to_even(&carried.apply(Arithmetic::Add, &scale(micros)?)?)?;
    build(months, days + month_days + more_days, micros)
}

fn round_half_to_even(number: &Exact) -> Result<i128, EvalError> {
    let (whole, fraction) = split_fraction(number)?;
    let to_half = fraction.abs()?.compare(&Exact::from_millionths(500_000));
    let rounds_away = to_half.is_gt() || to_half.is_eq() && whole % 2 != 0;
    Ok(whole + if rounds_away { fraction.sign() } else { 0 })
}

fn split_fraction(number: &Exact) -> Result<(i128, Exact), EvalError> {
    let whole = number.round(0, Rounding::TowardZero)?;
    Ok((whole.to_i64().ok_or(OUT_OF_RANGE)?.into(), number.apply(Arithmetic::Subtract, &whole)?))
}

fn make(args: &Arguments<'_>) -> Outcome {
    let part = |index: usize| args.int_or(index, 0).map(i128::from);
    let clock = part(4)? * i128::from(HOUR_US) + part(5)? * i128::from(MINUTE_US);
    let micros = args.exact(6).to_millionths().and_then(|seconds| seconds.checked_add(clock));
    build(part(0)? * 12 + part(1)?, part(2)? * 7 + part(3)?, micros.ok_or(OUT_OF_RANGE)?)
}
