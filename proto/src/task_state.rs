//! Predicates and conversions for `TaskState`, shared by masters, agents and frameworks.

use crate::v1::TaskState;

impl TaskState {
    /// Returns whether this state is terminal, so that no other state can follow it.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        match self {
            Self::TaskFinished
            | Self::TaskFailed
            | Self::TaskKilled
            | Self::TaskError
            | Self::TaskLost
            | Self::TaskDropped
            | Self::TaskGone
            | Self::TaskGoneByOperator => true,
            Self::TaskStaging
            | Self::TaskStarting
            | Self::TaskRunning
            | Self::TaskKilling
            | Self::TaskUnreachable
            | Self::TaskUnknown => false,
        }
    }

    /// Returns whether the task's agent is unreachable. The task may still be running and may reappear.
    #[must_use]
    pub fn is_unreachable(self) -> bool {
        self == Self::TaskUnreachable
    }

    /// Returns whether only frameworks with the PARTITION_AWARE capability support this state.
    #[must_use]
    pub fn needs_partition_awareness(self) -> bool {
        matches!(
            self,
            Self::TaskDropped
                | Self::TaskUnreachable
                | Self::TaskGone
                | Self::TaskGoneByOperator
                | Self::TaskUnknown
        )
    }

    /// Returns the state to report to a framework. Without PARTITION_AWARE, all partition-aware states become
    /// TASK_LOST.
    #[must_use]
    pub fn for_framework(self, partition_aware: bool) -> Self {
        if !partition_aware && self.needs_partition_awareness() { Self::TaskLost } else { self }
    }

    /// Former name of [`Self::for_framework`].
    #[deprecated(note = "renamed to `for_framework`")]
    pub fn as_told(self, partition_aware: bool) -> Self {
        self.for_framework(partition_aware)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_states_are_those_of_the_protocol() {
        let terminal: Vec<i32> =
            (0..14).filter(|number| TaskState::try_from(*number).unwrap().is_terminal()).collect();
        assert_eq!(terminal, [2, 3, 4, 5, 7, 9, 11, 12]);
        assert!(TaskState::try_from(14).is_err(), "a new state must be classified in is_terminal");
    }

    #[test]
    fn frameworks_without_partition_awareness_get_task_lost() {
        for number in 0..14 {
            let state = TaskState::try_from(number).unwrap();
            assert_eq!(state.for_framework(true), state);
            let expected = if [9, 10, 11, 12, 13].contains(&number) { TaskState::TaskLost } else { state };
            assert_eq!(state.for_framework(false), expected);
        }
    }
}
