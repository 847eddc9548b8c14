//! The kinds of executor. An executor's name shows its kind, so every driver generation knows it without any record.

/// The name under which a driver's own worker joins its pool. No task has it.
pub(crate) const DRIVER_WORKER: &str = "driver";
const EXTRA_MARK: &str = "e";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ExecutorKind {
    /// One that the job needs whatever its load. In a job with receivers, it has one.
    #[default]
    Standing,
    /// One that the job has only for its load. It has no receiver, so it can end at any time.
    Extra,
    /// The worker in the driver's own process.
    Driver,
}

impl ExecutorKind {
    pub(crate) fn of(name: &str) -> Self {
        match name.rsplit_once('-') {
            Some((_, launch)) if launch.starts_with(EXTRA_MARK) => Self::Extra,
            None if name == DRIVER_WORKER => Self::Driver,
            _ => Self::Standing,
        }
    }

    /// Returns the task ID for a launch by a driver of `generation`.
    pub(crate) fn format_task_id(self, job: &str, generation: u64, launch: u64) -> String {
        let mark = if self == Self::Extra { EXTRA_MARK } else { "" };
        format!("{job}-x{generation}-{mark}{launch}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_job_name_changes_the_kind_of_a_task() {
        for job in ["a", "driver", "a-e1", "e"] {
            for kind in [ExecutorKind::Standing, ExecutorKind::Extra] {
                assert_eq!(ExecutorKind::of(&kind.format_task_id(job, 3, 12)), kind, "{job}");
            }
        }
        assert_eq!(ExecutorKind::of(DRIVER_WORKER), ExecutorKind::Driver);
    }
}
