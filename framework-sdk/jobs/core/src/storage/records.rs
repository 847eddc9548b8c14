//! Stored format of jobs: one format byte, then postcard.
//!
//! Postcard is positional. A change to a type here, or to a status type inside one, needs a new format number, a reader
//! for the old one and a fixture.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tepui_jobs_status::{Counts, JobEvent, JobState};
use tepui_proto::resources::Resources;

use crate::command::Applied;

/// Prefix of the keys of the records that every release reads.
pub const RECORD_PREFIX: &str = "job.";
/// Earlier releases refuse an unknown key under [`RECORD_PREFIX`], and ignore these.
const RESTART_PREFIX: &str = "restart.";
const EXITS_PREFIX: &str = "exits.";
const GAPS_PREFIX: &str = "gaps.";
const GATE_PREFIX: &str = "gate.";
const REPAIR_PREFIX: &str = "repair.";
const RESERVATION_PREFIX: &str = "reservation.";
const STEERING_PREFIX: &str = "steering.";
const TIMES_PREFIX: &str = "times.";
const TRANSFERS_PREFIX: &str = "transfers.";
pub(crate) const ABANDONED_KEY: &str = "abandoned.volumes";
pub(crate) const SCHEDULER_KEY: &str = "job.scheduler";
pub(crate) const TASKS_PER_PAGE: u64 = 32;
pub(crate) const PINS_PER_PAGE: u32 = 64;
const FORMAT: u8 = 1;

/// A record that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the job record '{key}': {reason}")]
pub struct RecordError {
    pub(crate) key: String,
    pub(crate) reason: RecordDefect,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordDefect {
    #[error("it is empty")]
    Empty,
    #[error("it is corrupt")]
    Corrupt,
    #[error("it has format {0}, and this build reads {FORMAT}; upgrade the agent")]
    UnknownFormat(u8),
    #[error("this build does not know the key; upgrade the agent")]
    UnknownKey,
    #[error("its job is missing")]
    MissingJob,
    #[error("version {0} of its job is missing")]
    MissingVersion(u64),
    #[error("it has more indexes than its run")]
    ExcessIndexes,
    #[error(transparent)]
    Spec(#[from] crate::spec::SpecError),
    #[error(transparent)]
    Time(#[from] std::num::ParseIntError),
}

/// Identifies one record of a job. A record refers only to records that sort before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RecordId {
    Spec { version: u64 },
    Gate,
    Exits,
    Gaps,
    State,
    Times,
    Steering,
    Restart,
    Repair,
    Indexes { run: u64, page: u32 },
    Pins { page: u32 },
    Reservation { index: u32 },
    Transfers,
    Tasks { page: u64 },
}

impl RecordId {
    pub(crate) fn key(self, job: &str) -> String {
        match self {
            Self::Spec { version } => format!("{RECORD_PREFIX}{job}.spec.{version}"),
            Self::Gate => format!("{GATE_PREFIX}{job}"),
            Self::Exits => format!("{EXITS_PREFIX}{job}"),
            Self::Gaps => format!("{GAPS_PREFIX}{job}"),
            Self::State => format!("{RECORD_PREFIX}{job}.state"),
            Self::Times => format!("{TIMES_PREFIX}{job}"),
            Self::Steering => format!("{STEERING_PREFIX}{job}"),
            Self::Restart => format!("{RESTART_PREFIX}{job}"),
            Self::Repair => format!("{REPAIR_PREFIX}{job}"),
            Self::Indexes { run, page } => format!("{RECORD_PREFIX}{job}.indexes.{run}.{page}"),
            Self::Pins { page } => format!("{RECORD_PREFIX}{job}.pins.{page}"),
            Self::Reservation { index } => format!("{RESERVATION_PREFIX}{job}.{index}"),
            Self::Transfers => format!("{TRANSFERS_PREFIX}{job}"),
            Self::Tasks { page } => format!("{RECORD_PREFIX}{job}.tasks.{page}"),
        }
    }

    pub(crate) fn parse(key: &str) -> Option<(&str, Self)> {
        for (prefix, id) in [
            (EXITS_PREFIX, Self::Exits),
            (GAPS_PREFIX, Self::Gaps),
            (GATE_PREFIX, Self::Gate),
            (RESTART_PREFIX, Self::Restart),
            (REPAIR_PREFIX, Self::Repair),
            (STEERING_PREFIX, Self::Steering),
            (TIMES_PREFIX, Self::Times),
            (TRANSFERS_PREFIX, Self::Transfers),
        ] {
            if let Some(job) = key.strip_prefix(prefix) {
                return Some((job, id));
            }
        }
        if let Some((job, index)) = key.strip_prefix(RESERVATION_PREFIX).and_then(|rest| rest.split_once('.'))
        {
            return Some((job, Self::Reservation { index: index.parse().ok()? }));
        }

        let (job, rest) = key.strip_prefix(RECORD_PREFIX)?.split_once('.')?;
        let id = match rest.split('.').collect::<Vec<_>>()[..] {
            ["spec", version] => Self::Spec { version: version.parse().ok()? },
            ["state"] => Self::State,
            ["indexes", run, page] => Self::Indexes { run: run.parse().ok()?, page: page.parse().ok()? },
            ["pins", page] => Self::Pins { page: page.parse().ok()? },
            ["tasks", page] => Self::Tasks { page: page.parse().ok()? },
            _ => return None,
        };
        Some((job, id))
    }
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SchedulerRecord {
    /// Number of the latest launch. It keeps task IDs unique, even if a job is purged and created again.
    pub(crate) last_launch: u64,
    /// Hashed idempotency keys of recent purges, which outlive their jobs.
    pub(crate) purges: VecDeque<(u64, Applied)>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct JobRecord {
    pub(crate) version: u64,
    /// The highest version so far. It exceeds `version` after a rollback.
    pub(crate) last_version: u64,
    /// The latest version of a service whose rollout completed, and the one before it.
    pub(crate) stable_version: Option<u64>,
    pub(crate) previous_version: Option<u64>,
    pub(crate) failed_version: Option<u64>,
    pub(crate) rollout_failures: u32,
    /// Instances of a service, and the number that an automatic rollback restores.
    pub(crate) count: u32,
    pub(crate) stable_count: u32,
    pub(crate) stopped: bool,
    pub(crate) purge: bool,
    /// Every scheduled time up to this one has been started or skipped.
    pub(crate) scheduled_until_ms: u64,
    /// The next scheduled time has passed, and its run waits for an earlier one.
    pub(crate) queued: bool,
    /// End of the latest outage in which runs were missed.
    pub(crate) missed_until_ms: u64,
    pub(crate) runs: Vec<RunRecord>,
    /// Hashed idempotency keys of recent changes.
    pub(crate) requests: VecDeque<(u64, Applied)>,
    pub(crate) terminated: VecDeque<StoredTask>,
    pub(crate) events: VecDeque<JobEvent>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RunRecord {
    /// Its state, counts and failed indexes are filled in when the run finishes.
    pub(crate) status: RunProgress,
    pub(crate) version: u64,
    /// The jobs in `after` have succeeded.
    pub(crate) released: bool,
    pub(crate) canceled: bool,
    /// The run fails once its tasks have terminated.
    pub(crate) aborted: bool,
}

/// The stored part of a run's status.
#[derive(Serialize, Deserialize)]
pub(crate) struct RunProgress {
    pub(crate) run: u64,
    pub(crate) state: JobState,
    pub(crate) counts: Counts,
    pub(crate) failed_indexes: String,
    pub(crate) scheduled_at_ms: Option<u64>,
    pub(crate) started_at_ms: u64,
    pub(crate) finished_at_ms: Option<u64>,
}

/// The stored part of a task's summary.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StoredTask {
    pub(crate) task_id: String,
    pub(crate) index: u32,
    pub(crate) attempt: u32,
    pub(crate) version: u64,
    pub(crate) agent_id: String,
    pub(crate) host: String,
    pub(crate) state: String,
    pub(crate) message: String,
}

impl RunRecord {
    pub(crate) fn is_active(&self) -> bool {
        self.status.finished_at_ms.is_none()
    }
}

/// A task that may exist. It is committed before the launch is sent.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct TaskRecord {
    pub(crate) launch: u64,
    /// The batch run, or the version that a service's task was launched with.
    pub(crate) run: u64,
    pub(crate) version: u64,
    pub(crate) index: u32,
    /// Failed attempts of the index before this one.
    pub(crate) failures: u16,
    pub(crate) agent: String,
    pub(crate) host: String,
    pub(crate) ports: Vec<u16>,
    /// Hashes of the agent's values of the attributes that the job spreads over.
    pub(crate) domains: Vec<u64>,
    /// A master has reported the task, so its launch was not lost.
    pub(crate) delivered: bool,
    pub(crate) running_at_ms: Option<u64>,
    pub(crate) healthy_at_ms: Option<u64>,
    pub(crate) stop: Option<StopCause>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum StopCause {
    Unwanted,
    Gang,
}

/// Binds an index of a service to an agent, for its volumes or because the service runs on every agent.
#[derive(Serialize, Deserialize)]
pub(crate) struct PinRecord {
    pub(crate) agent: String,
    pub(crate) host: String,
    /// Names the index's volumes and their reservation, if it has any.
    pub(crate) volume_id: Option<String>,
    /// The volumes are known to exist, so an offer without them is no reason to create them or to forget them.
    pub(crate) created: bool,
    /// The masters did not know the agent at the latest probe.
    #[serde(skip)]
    pub(crate) agent_unknown: bool,
}

/// What an instance with volumes owns on its agent.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReservationRecord {
    /// That of its pin.
    pub(crate) volume_id: String,
    pub(crate) volume_sizes_mb: Vec<u32>,
    /// The numbers of its dynamic ports by name. It asks for them again after it has released them.
    pub(crate) ports: BTreeMap<String, u16>,
    /// As in [`TaskRecord`].
    pub(crate) domains: Vec<u64>,
    /// All that may be reserved for it, apart from its volumes.
    #[serde(with = "stored_resources")]
    pub(crate) held: Resources,
    /// Its latest task, and the part of `held` that this was given.
    pub(crate) launch: u64,
    #[serde(with = "stored_resources")]
    pub(crate) used: Resources,
    /// One of its tasks has ended, and may have run.
    pub(crate) may_have_data: bool,
}

/// Resources as a list of protobuf messages.
mod stored_resources {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use tepui_proto::resources::Resources;
    use tepui_proto::{MediaType, v1, wire};

    pub(super) fn serialize<S: Serializer>(resources: &Resources, serializer: S) -> Result<S::Ok, S::Error> {
        let encode = |resource: &v1::Resource| wire::encode(MediaType::Protobuf, resource).to_vec();
        Vec::from_iter(resources.to_proto().iter().map(encode)).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Resources, D::Error> {
        let mut list: Vec<v1::Resource> = Vec::new();
        for encoded in Vec::<Vec<u8>>::deserialize(deserializer)? {
            list.push(wire::decode(MediaType::Protobuf, &encoded).map_err(D::Error::custom)?);
        }
        Resources::from_proto(&list).map_err(D::Error::custom)
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    postcard::serialize_with_flavor(value, vec![FORMAT]).expect("records hold only sized collections").into()
}

pub(crate) fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T, RecordDefect> {
    match value {
        [FORMAT, body @ ..] => match postcard::take_from_bytes(body) {
            Ok((record, [])) => Ok(record),
            _ => Err(RecordDefect::Corrupt),
        },
        [format, ..] => Err(RecordDefect::UnknownFormat(*format)),
        [] => Err(RecordDefect::Empty),
    }
}

/// FNV-1a. Hashes are stored, so the function must not depend on the Rust version.
pub(crate) fn hash(text: &str) -> u64 {
    text.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

/// Appends to a history, and drops its oldest entry beyond `limit`.
pub(crate) fn push_bounded<T>(history: &mut VecDeque<T>, entry: T, limit: usize) {
    if history.len() >= limit {
        history.pop_front();
    }
    history.push_back(entry);
}
