//! Logs the core's notes. Notes that executors and frameworks can trigger at any rate are limited to a few lines per
//! second, plus a count of those suppressed, so that they cannot flood the log.

use tepui_agent_core::LogEvent;
use tepui_proto::lines::Lines;

/// Enough to identify the source of a flood.
const LINES_PER_SECOND: u32 = 10;

pub(super) struct Notes {
    updates: Lines,
    messages: Lines,
}

impl Notes {
    pub(super) fn new() -> Self {
        Self { updates: Lines::new(LINES_PER_SECOND), messages: Lines::new(LINES_PER_SECOND) }
    }

    /// Logs a note, unless its kind is over the rate limit.
    pub(super) fn write(&mut self, note: &LogEvent, now_ms: u64) {
        self.catch_up(now_ms);
        if self.lines(note).is_none_or(|lines| lines.pass(now_ms)) {
            log(note);
        }
    }

    /// Logs how many notes were suppressed in a second that has ended.
    pub(super) fn catch_up(&mut self, now_ms: u64) {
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

    /// Returns the rate limiter for a note. Only notes that peers can trigger at any rate have one.
    fn lines(&mut self, note: &LogEvent) -> Option<&mut Lines> {
        match note {
            LogEvent::UpdateRejected { .. } => Some(&mut self.updates),
            LogEvent::MessageDropped { .. } => Some(&mut self.messages),
            _ => None,
        }
    }
}

fn log(note: &LogEvent) {
    match note {
        LogEvent::TaskState { task, state } => {
            tracing::info!(%task, state = state.as_str_name(), "task state")
        }
        LogEvent::TaskAccepted { task, launch_seq } => tracing::debug!(%task, launch_seq, "task accepted"),
        note if note.is_warning() => tracing::warn!("{note}"),
        note => tracing::info!("{note}"),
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
        let refused = LogEvent::UpdateRejected {
            executor: ExecutorKey::new("f", "e"),
            task_id: "stranger".to_owned(),
            state: TaskState::TaskRunning,
        };
        let dropped =
            LogEvent::MessageDropped { framework_id: "f".to_owned(), executor_id: "chatterbox".to_owned() };
        let state = LogEvent::TaskState { task: TaskKey::new("f", "quiet"), state: TaskState::TaskFinished };
        tracing::subscriber::with_default(subscriber, || {
            let mut notes = Notes::new();
            for _ in 0..10_000 {
                notes.write(&refused, 5_000);
                notes.write(&dropped, 5_000);
            }
            notes.write(&state, 5_001);
            notes.catch_up(5_999);
            notes.catch_up(6_000);
            notes.catch_up(6_001);
        });
        let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
        let count = |wanted: &str| text.lines().filter(|line| line.contains(wanted)).count();
        assert_eq!((count("stranger"), count("chatterbox"), count("quiet")), (10, 10, 1), "{text}");
        assert_eq!(count("more=9990"), 2, "{text}");
    }
}
