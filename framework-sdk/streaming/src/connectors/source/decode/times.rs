//! Decoding of times and dates, and the record of the columns whose digits were cut.

use super::{DecodeError, FieldParser, hint, truncate};
use crate::language::time::{DAY_MS, PreciseTime};
use crate::language::value::{CutColumns, Type, Value};

impl FieldParser<'_> {
    /// Converts the parsed `text` to the type of column `index`, which is `time` or `time_us`.
    #[inline]
    pub(super) fn convert_time(
        &self,
        index: usize,
        time: PreciseTime,
        text: &str,
    ) -> Result<Option<Value>, Box<DecodeError>> {
        self.check_epoch_unit(index, time.ms, || truncate(text))?;
        Ok(self.cut_time(index, time))
    }

    /// Drops the digits that column `index` cannot hold. Returns `None` if the time is out of its range.
    #[inline]
    pub(super) fn cut_time(&self, index: usize, time: PreciseTime) -> Option<Value> {
        let (value, cut_nanos) = match self.columns()[index].kind {
            Type::Time => (Some(Value::Time(time.ms)), time.nanos),
            _ => (time.micros().map(Value::TimeMicros), time.nanos % 1000),
        };
        if cut_nanos != 0 {
            self.has_cut_digits[index].set(true);
        }
        value
    }

    /// Adds the columns of which this parser has cut digits.
    pub(crate) fn merge_cut(&self, cut: &mut CutColumns) {
        let columns = self.columns().iter().zip(&self.has_cut_digits).filter(|(_, is_cut)| is_cut.get());
        cut.extend(columns.map(|(column, _)| (column.name.clone(), column.kind)));
    }

    /// Returns `ms`, unless it was evidently read in the wrong unit.
    fn check_epoch_unit(
        &self,
        index: usize,
        ms: i64,
        text: impl FnOnce() -> String,
    ) -> Result<i64, Box<DecodeError>> {
        if self.checks_epoch_unit
            && let Some(likely) = self.time_parsers[index].suggest_other_unit(ms)
        {
            let column = self.columns()[index].name.clone();
            return Err(DecodeError::EpochUnit { column, text: text(), ms, likely }.into());
        }
        Ok(ms)
    }

    pub(super) fn read_event_time(&self, index: usize, value: &Value) -> Result<i64, Box<DecodeError>> {
        match value {
            Value::Time(ms) => return Ok(*ms),
            Value::TimeMicros(us) => return Ok(us.div_euclid(1000)),
            Value::Date(days) => {
                let midnight = i64::from(*days) * DAY_MS;
                let zone = self.source.notation.window_zone.as_ref();
                return Ok(zone.map_or(midnight, |zone| zone.to_utc_ms(midnight)));
            }
            _ => {}
        }

        let parser = &self.time_parsers[index];
        let text = || truncate(&value.to_text());
        let time = parser.convert_precise(value).ok_or_else(|| DecodeError::InvalidEventTime {
            column: self.columns()[index].name.clone(),
            text: text(),
            format: parser.name.clone(),
            hint: hint::suggest_for_time(&value.to_text(), parser),
        })?;
        if time.nanos != 0 {
            self.has_cut_digits[index].set(true);
        }
        self.check_epoch_unit(index, time.ms, text)
    }
}
