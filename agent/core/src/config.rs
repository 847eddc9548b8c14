//! Static configuration of the agent core, with the defaults for its timeouts and limits.

use tepui_proto::v1;

use crate::count_gpus;

/// Far more than any host has.
const MAX_GPUS: usize = 65_536;

/// Configuration of an [`crate::Agent`], fixed at construction.
#[derive(Clone, Debug)]
pub struct Config {
    /// Hostname, port, resources and attributes to register with. Its ID is ignored; the checkpoint holds the ID.
    pub agent_info: v1::AgentInfo,
    /// IP address of this host. Sent to the master and included in the network info of each status update.
    pub ip: String,
    /// Version string sent with REGISTER.
    pub version: String,
    /// Regenerated at each start of the agent.
    pub boot_id: String,
    /// Random seed for update UUIDs and container IDs. Must differ at each start.
    pub seed: [u8; 32],
    /// Kill grace period, used if neither the kill call nor the task specifies one.
    pub default_grace_ms: u64,
    /// Initial and maximum backoff before an unacknowledged update is resent.
    pub update_retry_min_ms: u64,
    pub update_retry_max_ms: u64,
    /// Time to wait for a response to REGISTER before reconnecting.
    pub register_timeout_ms: u64,
    /// Time that SHUTDOWN waits for tasks beyond their grace period.
    pub shutdown_margin_ms: u64,
    /// Time that an executor has to subscribe, measured from the start of its process.
    pub executor_registration_timeout_ms: u64,
    /// Time that executors have to resubscribe after an agent restart.
    pub executor_reregistration_timeout_ms: u64,
    /// Executor shutdown grace period, used if the executor does not specify one.
    pub executor_shutdown_grace_ms: u64,
    /// Interval between HEARTBEAT events on an executor's stream.
    pub executor_heartbeat_ms: u64,
    /// Maximum number of completed tasks kept per executor.
    pub max_completed_tasks: usize,
    /// Maximum number of completed executors kept per framework, with their tasks. A command task counts as an
    /// executor.
    pub max_completed_executors: usize,
    /// Maximum number of completed frameworks (those without tasks or executors) kept with their history.
    pub max_completed_frameworks: usize,
    /// Maximum total size of the history in bytes. The oldest entries are evicted first.
    pub max_history_bytes: usize,
    /// Whether containers can have their own root file system, mounts and hostname.
    pub has_namespaces: bool,
    /// Indexes or UUIDs of the GPUs to assign to tasks.
    pub gpu_devices: Vec<String>,
    /// Maximum number of tasks (running or awaiting an acknowledgement). Further launches are rejected.
    pub max_tasks: usize,
}

impl Config {
    /// Returns a configuration with the default timeouts and limits.
    pub fn new(agent_info: v1::AgentInfo, ip: impl Into<String>, seed: [u8; 32]) -> Self {
        Self {
            gpu_devices: (0..count_gpus(&agent_info.resources).min(MAX_GPUS))
                .map(|index| index.to_string())
                .collect(),
            agent_info,
            ip: ip.into(),
            version: String::new(),
            boot_id: String::new(),
            seed,
            default_grace_ms: 3_000,
            update_retry_min_ms: 10_000,
            update_retry_max_ms: 600_000,
            register_timeout_ms: 10_000,
            shutdown_margin_ms: 5_000,
            executor_registration_timeout_ms: 60_000,
            executor_reregistration_timeout_ms: 2_000,
            executor_shutdown_grace_ms: 5_000,
            executor_heartbeat_ms: 1_800_000,
            max_completed_tasks: 200,
            max_completed_executors: 150,
            max_completed_frameworks: 50,
            max_history_bytes: 64 << 20,
            has_namespaces: false,
            max_tasks: 10_000,
        }
    }
}
