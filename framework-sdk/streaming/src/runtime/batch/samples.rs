//! Samples of the late and bad records of one slot, for display. Results never depend on them.

use std::fmt::Display;

use tepui_proto::stream_status::{RecordSample, SampleKind};

use crate::language::time::format_rfc3339_ms;
use crate::language::value::Value;

/// Number of samples of each kind that a slot reports.
const MAX_SAMPLES: u64 = 2;

/// Samples the slot's bad record with this number, counted from 1, if it is one of the first.
pub(super) fn sample_bad(
    number: u64,
    file: &str,
    offset: u64,
    error: &dyn Display,
    text: &[u8],
) -> Option<RecordSample> {
    (number <= MAX_SAMPLES).then(|| {
        let place = format!("{file} at offset {offset}");
        RecordSample::new(
            SampleKind::Bad,
            &format!("{place}: {error}"),
            String::from_utf8_lossy(text).trim_end(),
        )
    })
}

/// Samples a late record likewise. `values` are its columns after the operators.
pub(super) fn sample_late(
    number: u64,
    time_ms: i64,
    watermark_ms: Option<i64>,
    values: &[Value],
) -> Option<RecordSample> {
    if number > MAX_SAMPLES {
        return None;
    }

    let watermark = format_rfc3339_ms(watermark_ms?);
    let reason = format!("event time {} is behind the watermark {watermark}", format_rfc3339_ms(time_ms));
    let record = values.iter().map(Value::to_text).collect::<Vec<_>>().join(", ");
    Some(RecordSample::new(SampleKind::Late, &reason, &record))
}
