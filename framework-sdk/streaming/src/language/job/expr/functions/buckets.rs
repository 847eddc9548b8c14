//! `time_bucket`, with the origins that DuckDB gives it, and `date_bin` on the clocks of a zone.

use super::{Arguments, Call, Outcome, Prepared, invalid};
use crate::language::job::expr::calendar::{add_interval, join_day, negate_interval, split_day, to_local};
use crate::language::job::expr::parser::ParseError;
use crate::language::job::expr::term::Term;
use crate::language::job::expr::typed::TypedTerm;
use crate::language::job::expr::{EvalError, OUT_OF_RANGE};
use crate::language::time::{
    BUCKET_ORIGIN_MS, DAY_MS, DAY_US, HOUR_MS, Zone, civil_of_days, days_of_civil, find_first_step,
};
use crate::language::value::{Interval, Type, Value};

/// Buckets on one clock, in microseconds.
struct Buckets {
    width: Interval,
    origin: i128,
    offset: Interval,
}

impl Buckets {
    fn find_start(&self, time: i128) -> Option<i128> {
        let time = add_interval(time, negate_interval(self.offset)?)?;
        let start = if self.width.months == 0 {
            time - (time - self.origin).rem_euclid(self.width.span_micros())
        } else {
            let month = count_months(time)?;
            let first = month - (month - count_months(self.origin)?).rem_euclid(self.width.months.into());
            join_day(days_of_civil(first.div_euclid(12), first.rem_euclid(12) + 1, 1)?, 0)
        };
        add_interval(start, self.offset)
    }
}

/// Returns whether buckets of this width are days or months on the wall clock, and not elapsed time.
pub(in crate::language::job::expr) fn follows_wall_clock(width: Interval) -> bool {
    width.micros % DAY_US == 0
}

pub(super) fn resolve_bucket(call: Call) -> Result<TypedTerm, ParseError> {
    if let Term::Literal(Value::Interval(width)) = call.arguments[0].term {
        check_width(width).map_err(|error| ParseError(error.to_string()))?;
    }

    let prepared = Prepared::Zone(call.zone(call.arguments.len() - 1)?);
    let kind = if call.type_of(1) == Some(Type::Date) { Type::Date } else { call.kind };
    Call { kind, prepared, ..call }.strict(evaluate)
}

/// Resolves `date_bin(size, time, offset, 'zone')`, which gives the starts of the windows with those arguments.
pub(super) fn resolve_local_bin(call: Call) -> Result<TypedTerm, ParseError> {
    let read_ms = |index: usize| match call.arguments[index].term {
        Term::Literal(Value::Interval(span)) if span.months == 0 && span.micros % 1000 == 0 => {
            Some(span.span_micros() / 1000)
        }
        _ => None,
    };
    if read_ms(0).is_none_or(|size| size % i128::from(HOUR_MS) != 0) || read_ms(2).is_none() {
        let message =
            "`date_bin` in a zone needs a literal size of whole hours, and a literal offset without months";
        return Err(ParseError(message.to_owned()));
    }

    Call { prepared: Prepared::Zone(call.zone(3)?), ..call }.strict(|args| {
        let [size, time, offset] =
            [args.interval(0).span_micros(), args.time(1), args.interval(2).span_micros()]
                .map(|micros| i64::try_from(micros.div_euclid(1000)).or(Err(OUT_OF_RANGE)));
        args.to_time(Some(i128::from(find_local_bin(size?, time?, offset?, &*args.zone(3)?)) * 1000))
    })
}

/// All arguments are milliseconds. Around a change of the clocks, they can show a time of an adjacent step.
fn find_local_bin(size: i64, time: i64, offset: i64, zone: &Zone) -> i64 {
    let to_instant =
        |local| if size % DAY_MS == 0 { zone.to_utc_ms(local) } else { zone.find_first_instant(local) };
    let local = zone.to_local_ms(time);
    let mut start = local - (local - find_first_step(size) - offset).rem_euclid(size);

    if time < to_instant(start) {
        return to_instant(start - size);
    }
    while time >= to_instant(start + size) {
        start += size;
    }
    to_instant(start)
}

fn check_width(width: Interval) -> Result<(), EvalError> {
    let is_mixed = width.months != 0 && (width.days != 0 || width.micros != 0);
    if is_mixed || width.span_micros() <= 0 {
        return invalid("`time_bucket` needs a positive interval, either of months or without any");
    }
    Ok(())
}

fn evaluate(args: &Arguments<'_>) -> Outcome {
    let width = args.interval(0);
    check_width(width)?;

    let zone = args.zone(3)?;
    let origin = match args.value(2) {
        Value::Time(_) | Value::TimeMicros(_) => to_local(args.time(2), &zone).ok_or(OUT_OF_RANGE)?,
        Value::Date(_) => args.time(2),
        _ => i128::from(BUCKET_ORIGIN_MS) * 1000,
    };
    let local = Buckets { width, origin, offset: args.interval(2) };
    let time = args.time(1);

    if matches!(args.value(1), Value::Date(_)) {
        let (days, _) = local.find_start(time).and_then(split_day).ok_or(OUT_OF_RANGE)?;
        return Ok(Value::Date(i32::try_from(days).or(Err(OUT_OF_RANGE))?).into());
    }
    if follows_wall_clock(width) {
        return args.to_time(find_local_start(&local, time, &zone));
    }

    let origin = match args.value(2) {
        Value::Time(_) | Value::TimeMicros(_) => args.time(2),
        _ => to_first_instant(origin, &zone).ok_or(OUT_OF_RANGE)?,
    };
    args.to_time(Buckets { origin, ..local }.find_start(time))
}

/// A bucket lasts until the next one starts, as a calendar window does. Around a change of the clocks, they can show a
/// time of the adjacent bucket.
fn find_local_start(buckets: &Buckets, time: i128, zone: &Zone) -> Option<i128> {
    let shown = buckets.find_start(to_local(time, zone)?)?;
    let start = to_first_instant(shown, zone)?;
    if zone.is_utc() {
        return Some(start);
    }
    if time < start {
        return to_first_instant(buckets.find_start(shown - 1)?, zone);
    }

    let next = to_first_instant(buckets.find_start(add_interval(shown, buckets.width)?)?, zone)?;
    Some(if time < next { start } else { next })
}

/// Returns the first instant at which the clocks show `local`.
fn to_first_instant(local: i128, zone: &Zone) -> Option<i128> {
    let ms = zone.to_utc_ms(local.div_euclid(1000).try_into().ok()?);
    Some(i128::from(ms) * 1000 + local.rem_euclid(1000))
}

fn count_months(time: i128) -> Option<i64> {
    let (year, month, _) = civil_of_days(split_day(time)?.0);
    Some(year * 12 + month - 1)
}
