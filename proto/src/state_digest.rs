//! State digest of an agent, used for fast re-registration.
//!
//! The agent and the master each compute the digest from their own state. If the two match, the agent need not send its
//! full state.
//!
//! Both sides must add the same items in the same order: tasks by framework ID and task ID, then executors by framework
//! ID and executor ID, all sorted bytewise.

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::v1;

/// Version tag. Change it whenever the inputs change, so that digests of different versions differ and the agent sends
/// its full state.
const FORMAT: &[u8] = b"tepui-standing-1";

/// The digest inputs that describe the agent itself.
#[derive(Clone, Copy, Debug)]
pub struct AgentFacts<'a> {
    pub boot_id: &'a str,
    pub version: &'a str,
    pub ip: &'a str,
    /// Must include the agent ID.
    pub info: &'a v1::AgentInfo,
    /// Version of its reservations and volumes.
    pub resources_version: u64,
}

/// The digest inputs that describe one task.
#[derive(Clone, Copy, Debug)]
pub struct TaskFacts<'a> {
    pub framework: &'a str,
    pub task: &'a str,
    pub launch_seq: u64,
    /// The latest state.
    pub state: v1::TaskState,
    /// UUID of the latest status update, or empty if there is none.
    pub uuid: &'a [u8],
}

/// Builder for a state digest. The inputs are scattered in memory, so they are copied into one buffer before hashing,
/// which lets the CPU overlap the cache misses.
#[derive(Clone, Debug)]
pub struct StateDigest(Vec<u8>);

impl StateDigest {
    /// Starts a digest with the agent's own fields.
    pub fn new(agent: AgentFacts<'_>) -> Self {
        let mut digest = Self(Vec::with_capacity(2048));
        digest.append(FORMAT);
        digest.append(agent.boot_id.as_bytes());
        digest.append(agent.version.as_bytes());
        digest.append(agent.ip.as_bytes());
        digest.append(&agent.info.encode_to_vec());
        digest.append(&agent.resources_version.to_le_bytes());
        digest
    }

    /// Adds the next task.
    pub fn task(&mut self, task: TaskFacts<'_>) {
        self.append(b"task");
        self.append(task.framework.as_bytes());
        self.append(task.task.as_bytes());
        self.append(&task.launch_seq.to_le_bytes());
        self.append(&i32::from(task.state).to_le_bytes());
        self.append(task.uuid);
    }

    /// Adds the next executor that has not terminated.
    pub fn executor(&mut self, framework: &str, executor: &str) {
        self.append(b"executor");
        self.append(framework.as_bytes());
        self.append(executor.as_bytes());
    }

    /// Returns the 32-byte SHA-256 digest.
    pub fn digest(self) -> Bytes {
        Bytes::copy_from_slice(&Sha256::digest(&self.0))
    }

    /// Appends a length-prefixed part, so that different sequences of parts never produce the same bytes.
    #[inline]
    fn append(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
        self.0.extend_from_slice(bytes);
    }
}

// Names from release 0.1.0.
#[deprecated(note = "renamed to `StateDigest`")]
pub use StateDigest as Standing;

#[cfg(test)]
mod tests {
    use super::*;

    fn digest_with(change: impl FnOnce(&mut AgentFacts<'_>, &mut TaskFacts<'_>)) -> Bytes {
        let info = v1::AgentInfo::default();
        let mut agent =
            AgentFacts { boot_id: "b", version: "v", ip: "10.0.0.1", info: &info, resources_version: 1 };
        let mut task = TaskFacts {
            framework: "f",
            task: "t",
            launch_seq: 7,
            state: v1::TaskState::TaskRunning,
            uuid: b"u",
        };
        change(&mut agent, &mut task);
        let mut digest = StateDigest::new(agent);
        digest.task(task);
        digest.executor("f", "e");
        digest.digest()
    }

    #[test]
    fn agent_and_task_fields_change_the_digest() {
        let same = digest_with(|_, _| {});
        assert_eq!(same, digest_with(|_, _| {}));
        let others = [
            digest_with(|agent, _| agent.boot_id = "c"),
            digest_with(|agent, _| agent.ip = "10.0.0.2"),
            digest_with(|agent, _| agent.version = "w"),
            digest_with(|agent, _| agent.resources_version = 2),
            digest_with(|_, task| task.framework = "g"),
            digest_with(|_, task| task.task = "s"),
            digest_with(|_, task| task.launch_seq = 8),
            digest_with(|_, task| task.state = v1::TaskState::TaskFinished),
            digest_with(|_, task| task.uuid = b"w"),
        ];
        for (number, other) in others.into_iter().enumerate() {
            assert_ne!(other, same, "{number}");
        }
    }

    #[test]
    fn field_boundaries_change_the_digest() {
        assert_ne!(
            digest_with(|_, task| (task.framework, task.task) = ("fa", "b")),
            digest_with(|_, task| (task.framework, task.task) = ("f", "ab")),
        );
    }
}
