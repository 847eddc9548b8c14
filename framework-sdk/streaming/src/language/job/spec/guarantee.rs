//! The processing guarantee of a job: exactly-once or at-least-once.

use std::fmt;

use crate::language::job::Job;

/// How often each record affects the output, under any failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guarantee {
    ExactlyOnce,
    AtLeastOnce {
        /// Why the job is not exactly-once.
        because: &'static str,
    },
}

impl Guarantee {
    /// The weakest component decides. Every source is replayable, but a receiver's WAL may contain duplicates.
    pub(crate) fn of(job: &Job) -> Self {
        if let Some(receiver) = job.source.receiver()
            && !receiver.numbered
        {
            return Self::AtLeastOnce {
                because: "a sender whose acknowledgement is lost sends its records again, and does not have to number its requests",
            };
        }
        job.sink.spec().properties().guarantee
    }
}

impl fmt::Display for Guarantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ExactlyOnce => f.write_str("exactly-once"),
            Self::AtLeastOnce { because } => write!(f, "at-least-once, because {because}"),
        }
    }
}
