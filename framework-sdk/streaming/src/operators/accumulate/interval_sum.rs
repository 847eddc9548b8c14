//! Exact sums of intervals, whose months, days and microseconds are added separately.

use serde::{Deserialize, Serialize};

use super::Overflow;
use crate::language::time::DAY_US;
use crate::language::value::{Interval, Value, divide_rounded};

const MONTH_DAYS: i128 = 30;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IntervalSum {
    months: i64,
    days: i64,
    micros: i128,
    count: u64,
}

impl IntervalSum {
    pub(super) fn add(&mut self, interval: Interval) -> Result<(), Overflow> {
        let Interval { months, days, micros } = interval;
        self.merge(&Self { months: months.into(), days: days.into(), micros: micros.into(), count: 1 })
    }

    pub(super) fn merge(&mut self, other: &Self) -> Result<(), Overflow> {
        self.months = self.months.checked_add(other.months).ok_or(Overflow)?;
        self.days = self.days.checked_add(other.days).ok_or(Overflow)?;
        self.micros = self.micros.checked_add(other.micros).ok_or(Overflow)?;
        self.count = self.count.checked_add(other.count).ok_or(Overflow)?;
        Ok(())
    }

    pub(super) fn result(&self, is_average: bool) -> Result<Value, Overflow> {
        if self.count == 0 {
            return Ok(Value::Null);
        }
        self.divide(if is_average { self.count.into() } else { 1 }).map(Value::Interval).ok_or(Overflow)
    }

    /// As in PostgreSQL, the remainder of the months goes to the days, and that of the days to the microseconds.
    fn divide(&self, divisor: i128) -> Option<Interval> {
        let months = i128::from(self.months);
        let days = i128::from(self.days) + months % divisor * MONTH_DAYS;
        let micros = self.micros.checked_add(days % divisor * i128::from(DAY_US))?;
        Some(Interval::new(
            (months / divisor).try_into().ok()?,
            (days / divisor).try_into().ok()?,
            divide_rounded(micros, divisor)?.try_into().ok()?,
        ))
    }
}
