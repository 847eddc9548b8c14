// JSON of the routes below /tepui/v1/view/. Times are Unix milliseconds. An optional field may also be null.

/** Scalar resources by name; `mem` and `disk` are in MiB. */
export type Amounts = Record<string, number>;

/** The response of a list, which takes `q`, `sort` (a field), `order` (`asc`, `desc`), `offset` and `limit`. */
export interface List<Row> { items: Row[]; total: number }

/** What every detail route adds to the row. `actions` are those that apply now and that the viewer may take. */
export interface Detail { problems: Problem[]; actions: string[] }

export interface ObjectRef {
  kind: "cluster" | "master" | "agent" | "framework" | "role" | "job" | "driver" | "stream" | "task";
  id: string;
  name?: string;
  /** The framework ID of a task, or the driver of a job. */
  parent?: string;
}

export interface Problem {
  kind: string;
  severity: "critical" | "warning";
  object: ObjectRef;
  /** Some of the tasks or agents of a group, or the role. */
  related: ObjectRef[];
  since_ms?: number;
  what: string;
  why: string;
  remedy: string;
  command?: string;
  /** Anchor in docs/operations/troubleshooting.md. */
  anchor?: string;
  /** The host at fault, and what is wrong with it. */
  host?: string;
  cause?: "disk" | "link" | "port" | "name" | "clock" | "memory" | "process_ids" | "descriptors" | "ephemeral_ports"
    | "cpu" | "launch" | "unknown";
  /** Of a stalled stream. */
  waiting_for?: string;
  /** Of a past failure: whether the user may dismiss it. */
  dismissible?: boolean;
  /** The task whose output explains it, and its last lines. */
  log?: { agent_id: string; framework_id: string; task_id: string; file: string; lines: string[] };
}

/** `cluster`, which every page polls. */
export interface Cluster {
  now_ms: number; name?: string; cluster_id?: string; version: string;
  /** The master that received the request. */
  node_id: number;
  from_leader: boolean; leader?: number; epoch?: number; elected_ms?: number;
  masters: Master[];
  problems: Problem[]; problems_omitted: number;
  actions: string[];
}

export interface Master {
  node_id: number; api: string; voter: boolean;
  state: "leader" | "standby" | "learner" | "lagging" | "impaired" | "down" | "unknown";
  /** It is `down`, but may still be running. */
  unreachable?: boolean;
  matched_index?: number; lag?: number; heard_ms_ago?: number;
}

/** `overview`. */
export interface Overview {
  agents: number; active_agents: number; frameworks: number; drivers: number; tasks: number; running_tasks: number;
  unconfirmed_tasks: number; total: Amounts; allocated: Amounts;
  history: { at_ms: number; total: Amounts; allocated: Amounts; tasks: number }[];
}

/** `events`, newest first. Filters: `severity`, and the object's `kind`, `id` and `parent`. */
export interface ClusterEvent {
  at_ms: number; severity: "info" | "warning" | "critical"; object: ObjectRef; message: string; duration_ms?: number;
}

/** `agents`. Filter: `state`. Sorts also by the allocated `cpus`, `mem` and `disk`. */
export interface Agent {
  agent_id: string; hostname: string; name?: string; port: number;
  state: "active" | "disk_fault" | "draining" | "drained" | "deactivated" | "disconnected" | "unreachable";
  total: Amounts; allocated: Amounts; tasks: number;
}

/** `agent?id=`. */
export interface AgentDetail extends Agent, Detail {
  version?: string; ip?: string; registered_ms?: number; attributes: Record<string, string>;
  reservations: Holding[]; offers?: Holding[];
  /** The instances of services that a drain waits for, and those of them that the client may view. */
  service_count: number; service_tasks: { task_id: string; framework_id: string }[];
}

/** A reservation or an offer. */
export interface Holding {
  agent_id: string; hostname?: string; role: string; resources: Amounts; framework_id?: string; framework_name?: string;
  /** All resources, in the syntax of Mesos. */
  text?: string;
}

/** `frameworks`. Filters: `state`, `role`. Sorts also by `cpus` and `mem`. */
export interface Framework {
  framework_id: string; name: string; state: "connected" | "disconnected" | "inactive" | "built_in" | "completed";
  roles: string[]; user: string; webui_url?: string; allocated: Amounts; tasks: number;
}

/** `framework?id=`. `explanation` has the sentences of `tepui explain`. */
export interface FrameworkDetail extends Framework, Detail {
  principal?: string; driver?: string; registered_ms?: number; failover_timeout_ms?: number; capabilities: string[];
  offers?: Holding[]; explanation?: string[];
}

/** `roles`. `share` is the dominant share, from 0 to 1. */
export interface Role {
  name: string; weight: number; share: number; frameworks: number;
  allocated: Amounts; reserved: Amounts; guarantees: Amounts; limits: Amounts;
}

/** `role?id=`. */
export interface RoleDetail extends Role, Detail { reservations: Holding[]; offers?: Holding[] }

/**
 * `tasks`: active ones first, then the newest. Filters: `agent_id`, `framework_id`, `role`, and `state`, which is a
 * task state, `active`, `ended` or `unhealthy`. Sorts also by `cpus` and `mem`.
 */
export interface Task {
  task_id: string; name: string; state: string; healthy?: boolean; live: boolean; preempted?: boolean;
  framework_id: string; framework_name?: string; agent_id: string; hostname?: string;
  resources: Amounts; ports: { port: number; name?: string }[]; updated_ms?: number; message?: string;
}

/** `task?parent=FRAMEWORK&id=`. */
export interface TaskDetail extends Task, Detail {
  role?: string; user?: string; command?: string; image?: string; executor_id?: string; labels: Record<string, string>;
  /** The job or driver that the task belongs to. */
  owner?: ObjectRef;
  statuses: { at_ms: number; state: string; healthy?: boolean; reason?: string; message?: string }[];
}

/** `usage?parent=FRAMEWORK&id=`: one sample from the agent. `cpu_seconds` is cumulative. */
export interface Usage {
  at_ms: number; cpu_seconds?: number; cpus_limit?: number; mem_bytes?: number; mem_limit_bytes?: number;
}

/** `files?parent=FRAMEWORK&id=&path=`: a list of one sandbox directory. */
export interface SandboxFile { name: string; is_directory: boolean; size: number; modified_ms: number }

/** `drivers`. Filter: `state`. `message` also says why it waits. */
export interface Driver {
  name: string; state: string; role: string; generation: number; restarts: number; is_stream: boolean;
  framework_id?: string; task_id?: string; agent_id?: string; hostname?: string;
  message?: string; next_launch_in_ms?: number; webui_url?: string;
}

/** `driver?id=`. Attempts are oldest first. */
export interface DriverDetail extends Driver, Detail {
  command?: string; owner?: string; resources: Amounts; restarts_by_cause?: Record<string, number>;
  attempts: {
    generation: number; task_id: string; agent_id?: string; hostname?: string; state?: string; message?: string;
    started_at_ms: number; ended_at_ms?: number;
  }[];
}

export interface JobCounts {
  desired: number; waiting: number; active: number; healthy: number; succeeded: number; failed: number;
}

/** A scheduled time, with its latest run. A failed or blocked one is open until it is repaired or dismissed. */
export interface RunTime {
  at_ms: number; state: string; run?: number;
  is_open?: boolean; is_marked?: boolean; is_canceled?: boolean; is_outdated?: boolean;
}

/** `jobs`. Filters: `state`, `kind`. The state `failed` also selects the jobs with `has_failure`. */
export interface Job {
  name: string; driver: string; role: string; owner?: string; kind: string; version: number; state: string;
  counts: JobCounts; waiting_reason?: string; next_run_at_ms?: number;
  after?: string[]; recent_runs?: RunTime[]; time_zone?: string; is_paused?: boolean;
  /** Open failures and times, and the triggered runs that have not ended. */
  has_failure?: boolean; failed_times?: number; blocked_times?: number; triggered_runs?: number;
}

/** `job?parent=DRIVER&id=`. The lists are absent, and `error` says why, if the driver does not respond. */
export interface JobDetail extends Job, Detail {
  framework_id: string; failed_version?: number; error?: string;
  /** Only those who may manage the job get `text`, its stored form without credentials. */
  definition?: { after: string[]; schedule?: string; text?: string };
  /** All kept times, oldest first. */
  times?: RunTime[]; dependents?: string[];
  runs?: {
    run: number; state: string; counts: JobCounts; failed_indexes: string; started_at_ms: number;
    finished_at_ms?: number; scheduled_at_ms?: number; version?: number;
  }[];
  tasks?: {
    task_id: string; index: number; attempt: number; version: number; agent_id: string; host: string; state: string;
    message: string;
  }[];
  endpoints?: { host: string; port: number; name: string; index: number }[];
  events?: { at_ms: number; message: string }[];
}

/** `streams`. Filter: `state`, which is `stalled`, `caught_up` or the driver's, such as `running`. */
export interface Stream {
  name: string; state: string; waiting_for?: string; last_error?: string; last_commit_ms?: number;
  engine: "tepui" | "flink"; has_counts: boolean; is_stopped?: boolean;
  waiting_cause?: "source" | "executors" | "sink" | "other";
  records: number; records_per_second?: number; late_records: number; bad_records: number; output_rows: number;
  backlog_records?: number; backlog_bytes?: number;
}

export interface Batch {
  batch: number; at: number; records: number; ms: number; commit_ms?: number; delay_ms: number; generation: number;
  watermark_lag_ms?: number; ahead?: number; ahead_bytes?: number; state_bytes?: number;
}

/** `stream?id=`. Batches are oldest first. */
export interface StreamDetail extends Stream, Detail {
  generation: number; framework_id?: string; executors?: number; guarantee?: string; watermark_ms?: number;
  state_bytes?: number; position?: string; warning?: string; notes: string[];
  pipeline: { kind: string; description: string; records_in?: number; records_out?: number }[];
  /** From the furthest senders to the furthest targets. A missing or hidden stream has no name. */
  chain?: { name?: string; state?: string; is_blocking: boolean }[][];
  tables?: { name: string; rows: number; bytes: number; read_at_ms: number }[];
  batches: Batch[];
  markers: { at_ms: number; message: string }[];
  pauses: { total_ms: number; recent: { cause: string; started_at_ms: number; duration_ms: number }[] };
  scaling: {
    min: number;
    max: number;
    unplaced: number;
    recent: { at_ms: number; from: number; to: number; reason: string }[];
  };
  samples: { kind: "late" | "bad"; batch?: number; reason: string; record?: string }[];
}

/** A row of `queue`. `kind` and `name` are those of `object`, the owner. */
export interface Demand {
  /** From 1, among all demands, including hidden ones. */
  position: number;
  kind: "job" | "stream" | "driver" | "framework"; name: string; object: ObjectRef;
  framework_id: string; demand: string; role: string; count: number; gang: boolean; priority: number;
  /** What one task needs. */
  resources: Amounts; ports?: string;
  time_limit_ms?: number; within_guarantee: boolean; since_ms: number;
  state: "waiting" | "claiming" | "preempting" | "offered";
  /** Why a demand in state `waiting` has no claim. */
  reason?: string;
  /** The holder of the claim that comes first, if the viewer may see it. */
  behind?: ObjectRef;
  /** The latest start of its own claim. */
  start_by_ms?: number;
  /** `start_by_ms`, or that of the claim that it is behind, or the end of a pause of claims. */
  until_ms?: number;
  /** The first ten agents that it claims or preempts on. */
  agents: { agent_id: string; hostname?: string }[]; agents_omitted: number;
  why: string; remedy?: string;
}

/** A row of `role-usage`. */
export interface RoleUsage {
  role: string; cpu_hours: number; mem_gib_hours: number; gpu_hours: number; since_ms: number;
}

/** The rows of each list route. */
export interface Rows {
  events: ClusterEvent; agents: Agent; frameworks: Framework; roles: Role; tasks: Task; files: SandboxFile;
  drivers: Driver; jobs: Job; streams: Stream; reservations: Holding; queue: Demand; "role-usage": RoleUsage;
}

/** The response of each other route. */
export interface Views {
  overview: Overview; agent: AgentDetail; framework: FrameworkDetail; role: RoleDetail; task: TaskDetail;
  driver: DriverDetail; job: JobDetail; stream: StreamDetail;
}
