//! Messages of the driver-executor protocol.

use serde::{Deserialize, Serialize};
use tepui_proto::release::Release;

use super::Payload;
use crate::language::job::RulesVersion;
use crate::runtime::batch::{SlotFailure, SlotResult, SlotTask};
use crate::storage::backends::cluster::StoreDelay;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "a few short-lived messages per slot")]
pub(crate) enum FromExecutor {
    Hello {
        job: String,
        /// Hash of the whole job file, since paths and limits also matter to an executor.
        job_hash: String,
        /// Hash that ignores the executor count, so that executors survive scaling. Older builds do not send it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        work_hash: Option<String>,
        /// Whether it reads every input format and notation. Release 0.1.0 would misread or reject some input.
        #[serde(default)]
        reads_formats: bool,
        /// The version of the newest rules that it can compute under.
        #[serde(default = "released_rules")]
        max_rules: u32,
        /// Releases before 0.5.0 do not send it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        release: Option<Release>,
        /// The executor's task ID.
        executor: String,
        /// Number of slots that it runs concurrently.
        capacity: u32,
        /// The highest driver generation that it has served.
        highest_generation: u64,
        nonce: String,
    },
    Proof {
        mac: String,
    },
    Pong {
        /// The attempts whose Python functions are returning results. Older builds neither send nor read it.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        advancing: Vec<String>,
    },
    /// Replaces `Pong` while the masters' checkpoint store holds the executor up. Older drivers run no such jobs.
    Waiting {
        delay: StoreDelay,
    },
    /// The attempt is held until `Duplicates` or `Discard`. Sent only if its task has `sends_keys`.
    Keys {
        attempt: String,
        keys: Payload,
    },
    Done {
        done: SlotResult,
    },
    Failed {
        attempt: String,
        failure: SlotFailure,
    },
    /// The attempt's Python process has failed. Older drivers run no such jobs.
    PythonFailed {
        attempt: String,
        failure: SlotFailure,
    },
    /// The attempt needs a schema that the registry does not provide at present. Older drivers run no such jobs.
    Stalled {
        attempt: String,
        reason: String,
    },
}

impl FromExecutor {
    /// Returns the attempt that has ended, or has ended its first phase.
    pub(crate) fn find_attempt(&self) -> Option<&str> {
        match self {
            Self::Done { done } => Some(&done.attempt),
            Self::Keys { attempt, .. }
            | Self::Failed { attempt, .. }
            | Self::PythonFailed { attempt, .. }
            | Self::Stalled { attempt, .. } => Some(attempt),
            Self::Hello { .. } | Self::Proof { .. } | Self::Pong { .. } | Self::Waiting { .. } => None,
        }
    }
}

fn released_rules() -> u32 {
    RulesVersion::released().number()
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(crate) enum ToExecutor {
    Welcome {
        generation: u64,
        nonce: String,
        mac: String,
    },
    Ping,
    Run {
        task: Box<SlotTask>,
    },
    /// Continues an attempt that has sent `Keys`.
    Duplicates {
        attempt: String,
        duplicates: Payload,
    },
    /// Ends such an attempt, without a response.
    Discard {
        attempt: String,
    },
    /// Closes the connection. With `exit`, the executor is no longer needed.
    Stop {
        reason: String,
        exit: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_builds_and_this_one_read_each_others_pongs() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        #[serde(tag = "type", rename_all = "snake_case")]
        enum Released {
            Pong,
        }

        let pong = serde_json::to_string(&FromExecutor::Pong { advancing: vec!["a".to_owned()] }).unwrap();
        assert_eq!(serde_json::from_str::<Released>(&pong).unwrap(), Released::Pong);

        let pong = serde_json::to_string(&Released::Pong).unwrap();
        assert_eq!(
            serde_json::from_str::<FromExecutor>(&pong).unwrap(),
            FromExecutor::Pong { advancing: Vec::new() }
        );
    }
}
