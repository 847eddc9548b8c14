//! Sliding window of timer samples from the last hour: reports the latest value and percentiles.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use tepui_std_ext::sync::lock;
use tokio::time::Instant;

/// Samples older than this are ignored.
const WINDOW_DURATION: Duration = Duration::from_secs(3600);
/// Maximum number of samples kept.
const MAX_SAMPLES: usize = 1000;

/// The most recent samples of one timer.
#[derive(Default)]
pub struct SampleWindow {
    values: Mutex<VecDeque<(Instant, f64)>>,
}

impl SampleWindow {
    /// Records a sample.
    pub fn observe(&self, value: f64) {
        let mut values = lock(&self.values);
        if values.len() == MAX_SAMPLES {
            values.pop_front();
        }
        values.push_back((Instant::now(), value));
    }

    /// Returns the latest sample as `name`, and the count, minimum, maximum and percentiles as `name/...`. Returns
    /// nothing if there are no samples.
    pub fn metrics(&self, name: &str) -> Vec<(String, f64)> {
        let values = lock(&self.values);
        let recent = values.iter().filter(|(at, _)| at.elapsed() <= WINDOW_DURATION).map(|(_, value)| *value);
        let mut sorted: Vec<f64> = recent.collect();
        drop(values);

        let Some(newest) = sorted.last().copied() else { return Vec::new() };
        sorted.sort_by(f64::total_cmp);
        let at = |quantile: f64| {
            // The length is small, so the casts are exact.
            let position = ((sorted.len() - 1) as f64 * quantile).round() as usize;
            sorted.get(position).copied().unwrap_or_default()
        };

        let summary = [
            ("count", sorted.len() as f64),
            ("min", at(0.0)),
            ("max", at(1.0)),
            ("p50", at(0.5)),
            ("p90", at(0.9)),
            ("p95", at(0.95)),
            ("p99", at(0.99)),
            ("p999", at(0.999)),
            ("p9999", at(0.9999)),
        ];
        let below = summary.into_iter().map(|(part, number)| (format!("{name}/{part}"), number));
        std::iter::once((name.to_owned(), newest)).chain(below).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn statistics_cover_only_the_last_hour() {
        let window = SampleWindow::default();
        assert!(window.metrics("x").is_empty());
        window.observe(1e9);
        tokio::time::advance(WINDOW_DURATION + Duration::from_secs(1)).await;
        for value in (1..=100).rev() {
            window.observe(f64::from(value));
        }
        let metrics = window.metrics("x");
        let find = |name: &str| metrics.iter().find(|(key, _)| key == name).map(|(_, number)| *number);
        assert_eq!(find("x"), Some(1.0));
        assert_eq!(find("x/count"), Some(100.0));
        assert_eq!((find("x/min"), find("x/max")), (Some(1.0), Some(100.0)));
        assert_eq!((find("x/p50"), find("x/p9999")), (Some(51.0), Some(100.0)));
    }

    #[test]
    fn the_number_of_samples_is_bounded() {
        let window = SampleWindow::default();
        for value in 0..2 * MAX_SAMPLES {
            window.observe(value as f64);
        }
        assert_eq!(window.metrics("x")[1], ("x/count".to_owned(), MAX_SAMPLES as f64));
        assert_eq!(window.metrics("x")[2], ("x/min".to_owned(), MAX_SAMPLES as f64));
    }
}
