//! Samples of the late and bad records of one slot, for display. Results never depend on them.

use std::fmt::Display;

use tepui_proto::redact::redact_text;
use tepui_proto::stream_status::{RecordSample, SampleKind};
use tepui_proto::text::{escape_control, truncate};

use crate::language::time::format_rfc3339_ms;
use crate::language::value::Value;

/// Number of samples of each kind that a slot reports.
const MAX_SAMPLES: u64 = 2;
/// Room for the later lines of a reason, such as a traceback. All samples of a job must fit in one register.
const MAX_TRACEBACK_BYTES: usize = 400;

/// Samples the slot's bad record with this number, counted from 1, if it is one of the first.
pub(super) fn sample_bad(
    number: u64,
    file: &str,
    offset: u64,
    error: &dyn Display,
    text: &[u8],
) -> Option<RecordSample> {
    if number > MAX_SAMPLES {
        return None;
    }

    let error = error.to_string();
    let (summary, traceback) = error.split_once('\n').unwrap_or((&error, ""));
    let reason = format!("{file} at offset {offset}: {summary}");
    let mut sample = RecordSample::new(SampleKind::Bad, &reason, String::from_utf8_lossy(text).trim_end());

    let lines: String =
        redact_text(traceback).lines().map(|line| format!("\n{}", escape_control(line))).collect();
    sample.reason.push_str(&truncate(&lines, MAX_TRACEBACK_BYTES));
    Some(sample)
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

#[cfg(test)]
mod tests {
    use tepui_proto::stream_status::StreamDetails;

    use super::*;

    #[test]
    fn a_traceback_keeps_its_lines_after_a_long_message() {
        let error = format!("f: KeyError: {}\nTraceback\n  File \"f.py\"\x1b[2J", "k".repeat(500));
        let reason = sample_bad(1, "a\nb", 0, &error, b"").unwrap().reason;
        let lines: Vec<&str> = reason.lines().collect();
        assert!(lines[0].starts_with(r"a\nb at offset 0: f: KeyError: kkk"), "{reason}");
        assert_eq!(lines[1..], ["Traceback", r#"  File "f.py"\u{1b}[2J"#]);
    }

    #[test]
    fn the_largest_samples_fit_in_a_register() {
        let text = "\"".repeat(1000);
        let mut details = StreamDetails::default();
        for _ in 0..100 {
            details.add_step("filter", &text);
            details.add_sample(RecordSample::new(SampleKind::Late, &text, &text));
            details.add_sample(sample_bad(1, "", 0, &format!("{text}\n{text}"), text.as_bytes()).unwrap());
        }
        assert!(serde_json::to_vec(&details).unwrap().len() < 64 << 10);
    }
}
