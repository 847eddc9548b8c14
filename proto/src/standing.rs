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
pub struct Standing(Vec<u8>);

impl Standing {
    /// Starts a digest with the agent's own fields.
    pub fn new(agent: AgentFacts<'_>) -> Self {
        let mut standing = Self(Vec::with_capacity(2048));
        standing.part(FORMAT);
        standing.part(agent.boot_id.as_bytes());
        standing.part(agent.version.as_bytes());
        standing.part(agent.ip.as_bytes());
        standing.part(&agent.info.encode_to_vec());
        standing.part(&agent.resources_version.to_le_bytes());
        standing
    }

    /// Adds the next task.
    pub fn task(&mut self, task: TaskFacts<'_>) {
        self.part(b"task");
        self.part(task.framework.as_bytes());
        self.part(task.task.as_bytes());
        self.part(&task.launch_seq.to_le_bytes());
        self.part(&i32::from(task.state).to_le_bytes());
        self.part(task.uuid);
    }

    /// Adds the next executor that has not terminated.
    pub fn executor(&mut self, framework: &str, executor: &str) {
        self.part(b"executor");
        self.part(framework.as_bytes());
        self.part(executor.as_bytes());
    }

    /// Returns the 32-byte SHA-256 digest.
    pub fn digest(self) -> Bytes {
        Bytes::copy_from_slice(&Sha256::digest(&self.0))
    }

    /// Appends a length-prefixed part, so that different sequences of parts never produce the same bytes.
    #[inline]
    fn part(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
        self.0.extend_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standing(change: impl FnOnce(&mut AgentFacts<'_>, &mut TaskFacts<'_>)) -> Bytes {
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
        let mut standing = Standing::new(agent);
        standing.task(task);
        standing.executor("f", "e");
        standing.digest()
    }

    #[test]
    fn agent_and_task_fields_change_the_digest() {
        let same = standing(|_, _| {});
        assert_eq!(same, standing(|_, _| {}));
        let others = [
            standing(|agent, _| agent.boot_id = "c"),
            standing(|agent, _| agent.ip = "10.0.0.2"),
            standing(|agent, _| agent.version = "w"),
            standing(|agent, _| agent.resources_version = 2),
            standing(|_, task| task.framework = "g"),
            standing(|_, task| task.task = "s"),
            standing(|_, task| task.launch_seq = 8),
            standing(|_, task| task.state = v1::TaskState::TaskFinished),
            standing(|_, task| task.uuid = b"w"),
        ];
        for (number, other) in others.into_iter().enumerate() {
            assert_ne!(other, same, "{number}");
        }
    }

    #[test]
    fn field_boundaries_change_the_digest() {
        assert_ne!(
            standing(|_, task| (task.framework, task.task) = ("fa", "b")),
            standing(|_, task| (task.framework, task.task) = ("f", "ab")),
        );
    }
}
