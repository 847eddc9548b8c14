//! Batch spacing: the longer gaps of a job with little input that rolls its files in S3.
//!
//! Each of its batches costs requests, but shows no row: those wait for their file. So the gap grows until a batch is
//! worth its requests, or reaches [`Job::find_longest_gap`].

use std::time::Duration;

use crate::language::job::Job;

/// The gap aims at batches of this many records, or this much output.
const TARGET_RECORDS: u64 = 1000;
const TARGET_BYTES: u64 = 256 << 10;

/// Adapts the gap to the size of the batches.
pub(crate) struct BatchSpacing {
    interval: Duration,
    longest_gap: Duration,
    target_bytes: u64,
    /// A scan costs a request too.
    spaces_empty_scans: bool,
    gap: Duration,
}

impl BatchSpacing {
    pub(crate) fn new(job: &Job) -> Self {
        let roll_size = job.sink.rolling.as_ref().map_or(TARGET_BYTES, |rolling| rolling.size_bytes);
        Self {
            interval: job.batch.interval,
            longest_gap: job.find_longest_gap(),
            target_bytes: roll_size.min(TARGET_BYTES),
            spaces_empty_scans: !job.source.properties().is_live,
            gap: job.batch.interval,
        }
    }

    /// Returns the gap after a turn that has read `records` and staged `bytes`, if it is longer than the interval.
    pub(crate) fn record_turn(&mut self, records: u64, bytes: u64) -> Option<Duration> {
        if records == 0 && !self.spaces_empty_scans {
            return None;
        }

        // At most doubling keeps a short lull from delaying a busy stream.
        let fill = (records as f64 / TARGET_RECORDS as f64).max(bytes as f64 / self.target_bytes as f64);
        self.gap = self.gap.div_f64(fill.max(0.5)).clamp(self.interval, self.longest_gap);
        (self.gap > self.interval).then_some(self.gap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::job::Rules;

    const JOB: &str = "name = 'a'\nsink = { kind = 'files', path = 's3://bucket/out', roll_age = '10m' }\n\
                       [source]\nkind = 'files'\npath = 's3://input/in'\ncolumns = [{ name = 't', type = 'time' }]\n";
    const SOURCE: &str = "kind = 'files'\npath = 's3://input/in'";

    fn list_gaps(text: &str, turns: &[(u64, u64)]) -> Vec<u64> {
        let mut spacing = BatchSpacing::new(&Job::from_toml_str(text).unwrap());
        let gaps = turns.iter().map(|(records, bytes)| spacing.record_turn(*records, *bytes));
        gaps.map(|gap| gap.map_or(1, |gap| gap.as_secs())).collect()
    }

    #[test]
    fn the_gap_grows_with_small_batches_and_shrinks_at_once() {
        let small = (3, 100);
        let turns = [small, small, small, small, (2000, 0), (1000, 0), (3, 10 << 20), small];
        assert_eq!(list_gaps(JOB, &turns), [2, 4, 8, 10, 5, 5, 1, 2]);
    }

    #[test]
    fn empty_scans_are_spaced_only_if_they_cost_requests() {
        let turns = [(1, 1), (0, 0), (1, 1)];
        let topic = JOB.replace(SOURCE, "kind = 'kafka'\nbrokers = '127.0.0.1:9092'\ntopic = 'in'");
        assert_eq!(list_gaps(&topic, &turns), [2, 1, 4]);
        assert_eq!(list_gaps(JOB, &turns), [2, 4, 8]);
    }

    #[test]
    fn a_job_of_a_release_keeps_its_pace() {
        let job = Job::from_toml_str(JOB).unwrap().with_rules(Rules::V3);
        assert_eq!(BatchSpacing::new(&job).record_turn(1, 1), None);
        assert!(job.list_missing_corrections().iter().any(|summary| summary.contains("10 s apart")));
    }

    #[test]
    fn only_jobs_whose_rows_wait_in_s3_get_longer_gaps() {
        let count = "[aggregate]\nvalues = [{ function = 'count', as = 'n' }]";
        let windows = format!("event_time.column = 't'\n[window]\nsize = '1m'\n{count}");
        let expiring = format!("{count}\nkeys = ['t']\nexpire_after = '5s'");
        for (old, new, rest, seconds) in [
            ("10m", "1h", "", 10),
            ("10m", "3m", "", 3),
            ("10m", "5s", "", 1),
            (", roll_age = '10m'", "", "", 1),
            ("s3://bucket", "", "", 1),
            ("", "", "finite = true", 1),
            ("", "", "[batch]\ninterval_ms = 1000", 1),
            ("s3://input", "", "", 1),
            ("", "", count, 10),
            ("", "", &windows, 1),
            ("", "", &expiring, 1),
        ] {
            let text = JOB.replacen(old, new, 1) + rest;
            assert_eq!(list_gaps(&text, &[(1, 1); 5])[4], seconds, "{text}");
        }
    }
}
