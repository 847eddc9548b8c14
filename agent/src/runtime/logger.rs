//! Logs the core's events. Those that executors and frameworks can trigger at any rate are limited to a few lines per
//! second, plus a count of those suppressed, so that they cannot flood the log.

use tepui_agent_core::LogEvent;
use tepui_proto::lines::Lines;

/// Enough to identify the source of a flood.
const LINES_PER_SECOND: u32 = 10;

pub(super) struct EventLogger {
    updates: Lines,
    messages: Lines,
}

impl EventLogger {
    pub(super) fn new() -> Self {
        Self { updates: Lines::new(LINES_PER_SECOND), messages: Lines::new(LINES_PER_SECOND) }
    }

    /// Logs an event, unless its kind is over the rate limit.
    pub(super) fn write(&mut self, event: &LogEvent, now_ms: u64) {
        self.log_suppressed(now_ms);
        if self.rate_limiter(event).is_none_or(|limiter| limiter.pass(now_ms)) {
            log(event);
        }
    }

    /// Logs how many events were suppressed in a second that has ended.
    pub(super) fn log_suppressed(&mut self, now_ms: u64) {
        if let Some(more) = self.updates.left_out(now_ms) {
            tracing::warn!(
                more,
                "suppressed log lines about executor updates for tasks that they do not run"
            );
        }
        if let Some(more) = self.messages.left_out(now_ms) {
            tracing::warn!(more, "suppressed log lines about dropped messages");
        }
    }

    /// Returns the rate limiter for an event. Only events that peers can trigger at any rate have one.
    fn rate_limiter(&mut self, event: &LogEvent) -> Option<&mut Lines> {
        match event {
            LogEvent::UpdateRejected { .. } => Some(&mut self.updates),
            LogEvent::MessageDropped { .. } => Some(&mut self.messages),
            _ => None,
        }
    }
}

fn log(event: &LogEvent) {
    match event {
        LogEvent::TaskState { task, state } => {
            tracing::info!(%task, state = state.as_str_name(), "task state")
        }
        LogEvent::TaskAccepted { task, launch_seq } => tracing::debug!(%task, launch_seq, "task accepted"),
        event if event.is_warning() => tracing::warn!("{event}"),
        event => tracing::info!("{event}"),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::sync::{Arc, Mutex};

    use tepui_agent_core::{ExecutorKey, TaskKey};
    use tepui_proto::v1::TaskState;

    use super::*;

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl Write for Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_flood_of_rejected_updates_logs_a_few_lines_and_a_count() {
        let log = Log::default();
        let writer = log.clone();
        let subscriber =
            tracing_subscriber::fmt().with_writer(move || writer.clone()).with_ansi(false).finish();
        let rejected = LogEvent::UpdateRejected {
            executor: ExecutorKey::new("f", "e"),
            task_id: "stranger".to_owned(),
            state: TaskState::TaskRunning,
        };
        let dropped =
            LogEvent::MessageDropped { framework_id: "f".to_owned(), executor_id: "chatterbox".to_owned() };
        let state = LogEvent::TaskState { task: TaskKey::new("f", "quiet"), state: TaskState::TaskFinished };
        tracing::subscriber::with_default(subscriber, || {
            let mut logger = EventLogger::new();
            for _ in 0..10_000 {
                logger.write(&rejected, 5_000);
                logger.write(&dropped, 5_000);
            }
            logger.write(&state, 5_001);
            logger.log_suppressed(5_999);
            logger.log_suppressed(6_000);
            logger.log_suppressed(6_001);
        });
        let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
        let count = |expected: &str| text.lines().filter(|line| line.contains(expected)).count();
        assert_eq!((count("stranger"), count("chatterbox"), count("quiet")), (10, 10, 1), "{text}");
        assert_eq!(count("more=9990"), 2, "{text}");
    }
}
