//! The table of the bounds that the monitor watches. `docs/reference/limits.md` lists their names.

/// A bound on something that grows in normal operation.
pub(super) struct Bound {
    /// The label of its metrics.
    pub(super) name: &'static str,
    /// What counts against it.
    pub(super) noun: &'static str,
    pub(super) unit: Unit,
    /// What happens once it is reached.
    pub(super) consequence: &'static str,
    pub(super) remedy: &'static str,
    /// `{}` stands for the name of the object.
    pub(super) command: &'static str,
}

#[derive(Clone, Copy)]
pub(super) enum Unit {
    Count,
    Bytes,
}

impl Unit {
    pub(super) fn format(self, amount: u64) -> String {
        match self {
            Self::Count => amount.to_string(),
            Self::Bytes if amount < 10 << 20 => format!("{} KiB", amount >> 10),
            Self::Bytes => format!("{} MiB", amount >> 20),
        }
    }
}

const PURGE_JOBS: &str = "Delete jobs with `tepui job stop NAME --purge`, and give new ones `expire_after`.";

pub(super) const DRIVERS: &Bound = &Bound {
    name: "drivers",
    noun: "drivers that are active or can resume",
    unit: Unit::Count,
    consequence: "new drivers and streams are rejected",
    remedy: "Remove those that will not resume with `tepui kill-driver NAME --remove`.",
    command: "tepui drivers",
};

pub(super) const SHARED_REGISTER_BYTES: &Bound = &Bound {
    name: "shared_register_bytes",
    noun: "register space",
    unit: Unit::Bytes,
    consequence: "large drivers cannot store more",
    remedy: "Purge jobs, or remove drivers that are no longer needed.",
    command: "tepui policy",
};

pub(super) const ARTIFACTS: &Bound = &Bound {
    name: "artifacts",
    noun: "uploaded files",
    unit: Unit::Count,
    consequence: "uploads are rejected",
    remedy: "Purge jobs and remove drivers that are no longer needed, or raise --artifact-max-count.",
    command: "tepui policy",
};

pub(super) const ARTIFACT_BYTES: &Bound = &Bound {
    name: "artifact_bytes",
    noun: "space for uploaded files",
    unit: Unit::Bytes,
    consequence: "uploads are rejected",
    remedy: "Purge jobs and remove drivers that are no longer needed, or raise --artifact-store-size.",
    command: "tepui policy",
};

pub(super) const HOSTS: &Bound = &Bound {
    name: "hosts",
    noun: "host records",
    unit: Unit::Count,
    consequence: "no host can join",
    remedy: "Revoke those that will not return with `tepui token revoke --host ID`.",
    command: "tepui security status",
};

pub(super) const TOKENS: &Bound = &Bound {
    name: "tokens",
    noun: "tokens",
    unit: Unit::Count,
    consequence: "no token can be created",
    remedy: "Revoke those that are no longer needed.",
    command: "tepui token list",
};

pub(super) const USERS: &Bound = &Bound {
    name: "users",
    noun: "users and teams",
    unit: Unit::Count,
    consequence: "no user or team can be created",
    remedy: "Revoke those who have left, and remove their drivers. Members of teams do not count.",
    command: "tepui token list",
};

pub(super) const SECRETS: &Bound = &Bound {
    name: "secrets",
    noun: "secrets",
    unit: Unit::Count,
    consequence: "no secret can be added",
    remedy: "Delete those that are no longer needed.",
    command: "tepui secret list",
};

pub(super) const SECRET_BYTES: &Bound = &Bound {
    name: "secret_bytes",
    noun: "space for secrets",
    unit: Unit::Bytes,
    consequence: "no secret can be added or grow",
    remedy: "Delete those that are no longer needed.",
    command: "tepui secret list",
};

pub(super) const ROLE_DRIVERS: &Bound = &Bound {
    name: "role_drivers",
    noun: "drivers that are active or can resume",
    unit: Unit::Count,
    consequence: "its new drivers and streams are rejected",
    remedy: "Remove some with `tepui kill-driver NAME --remove`, or use `tepui policy set ROLE --drivers N`.",
    command: "tepui policy",
};

pub(super) const ROLE_REGISTER_BYTES: &Bound = &Bound {
    name: "role_register_bytes",
    noun: "register space",
    unit: Unit::Bytes,
    consequence: "its large drivers cannot store more",
    remedy: "Purge jobs, or use `tepui policy set ROLE --register-size SIZE`.",
    command: "tepui policy",
};

pub(super) const ROLE_ARTIFACTS: &Bound = &Bound {
    name: "role_artifacts",
    noun: "uploaded files",
    unit: Unit::Count,
    consequence: "its uploads are rejected",
    remedy: "Purge jobs and remove drivers, or use `tepui policy set ROLE --artifacts N`.",
    command: "tepui policy",
};

pub(super) const ROLE_ARTIFACT_BYTES: &Bound = &Bound {
    name: "role_artifact_bytes",
    noun: "space for uploaded files",
    unit: Unit::Bytes,
    consequence: "its uploads are rejected",
    remedy: "Purge jobs and remove drivers, or use `tepui policy set ROLE --artifact-size SIZE`.",
    command: "tepui policy",
};

pub(super) const ROLE_CHECKPOINT_BYTES: &Bound = &Bound {
    name: "role_checkpoint_bytes",
    noun: "checkpoint space",
    unit: Unit::Bytes,
    consequence: "its streams stall",
    remedy: "Purge streams that have ended, or use `tepui policy set ROLE --checkpoint-size SIZE`.",
    command: "tepui policy",
};

pub(super) const REGISTERS: &Bound = &Bound {
    name: "registers",
    noun: "registers",
    unit: Unit::Count,
    consequence: "it cannot add a register",
    remedy: "Have it delete registers, or submit it with a higher --max-registers.",
    command: "tepui drivers {}",
};

pub(super) const REGISTER_BYTES: &Bound = &Bound {
    name: "register_bytes",
    noun: "register space",
    unit: Unit::Bytes,
    consequence: "its registers cannot grow",
    remedy: "Have it delete registers, or keep large values elsewhere.",
    command: "tepui drivers {}",
};

pub(super) const JOBS: &Bound = &Bound {
    name: "jobs",
    noun: "jobs",
    unit: Unit::Count,
    consequence: "new jobs are rejected",
    remedy: PURGE_JOBS,
    command: "tepui job status",
};

pub(super) const JOBS_WITH_EXPIRING: &Bound = &Bound {
    name: "jobs_with_expiring",
    noun: "jobs, with those that await their expiry",
    unit: Unit::Count,
    consequence: "new jobs are rejected",
    remedy: "Purge jobs that have ended, or shorten their `expire_after`.",
    command: "tepui job status",
};

pub(super) const JOB_RECORDS: &Bound = &Bound {
    name: "job_records",
    noun: "job records",
    unit: Unit::Count,
    consequence: "new jobs and versions are rejected",
    remedy: PURGE_JOBS,
    command: "tepui job status",
};

pub(super) const JOB_RECORD_BYTES: &Bound = &Bound {
    name: "job_record_bytes",
    noun: "space for job records",
    unit: Unit::Bytes,
    consequence: "new jobs and versions are rejected",
    remedy: PURGE_JOBS,
    command: "tepui job status",
};

pub(super) const CHECKPOINT_FILES: &Bound = &Bound {
    name: "checkpoint_files",
    noun: "checkpoint files",
    unit: Unit::Count,
    consequence: "it stalls",
    remedy: "Purge its dead letters, or raise --checkpoint-max-files.",
    command: "tepui stream status {}",
};

pub(super) const CHECKPOINT_BYTES: &Bound = &Bound {
    name: "checkpoint_bytes",
    noun: "checkpoint space",
    unit: Unit::Bytes,
    consequence: "it stalls",
    remedy: "Purge its dead letters, move its checkpoint to S3, or raise --checkpoint-job-size.",
    command: "tepui stream status {}",
};

pub(super) const SOURCE_FILES: &Bound = &Bound {
    name: "source_files",
    noun: "input files",
    unit: Unit::Count,
    consequence: "it fails",
    remedy: "Move the files that it has read out of its source directory, or set `source.cleanup`.",
    command: "tepui stream status {}",
};

pub(super) const TABLE_BYTES: &Bound = &Bound {
    name: "table_bytes",
    noun: "space in its `table` sink",
    unit: Unit::Bytes,
    consequence: "it fails",
    remedy: "Write its result to a sink that holds more keys, such as PostgreSQL.",
    command: "tepui stream status {}",
};
