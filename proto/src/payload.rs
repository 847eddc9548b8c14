//! Strips the executor-only payload from a task.
//!
//! Registrations and the masters' log omit the payload, because it may be large and masters never read it.

use crate::v1::{CommandInfo, TaskInfo};

/// Clears the `data` of a task and of its executor, and every field of its command except `user`.
pub fn strip(task: &mut TaskInfo) {
    task.data = None;
    if let Some(command) = &mut task.command {
        *command = CommandInfo { user: command.user.take(), ..CommandInfo::default() };
    }
    if let Some(executor) = &mut task.executor {
        executor.data = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::ExecutorInfo;

    #[test]
    fn strip_removes_the_payload_and_keeps_the_command_user() {
        let command =
            CommandInfo { user: Some("u".to_owned()), value: Some("run".to_owned()), ..Default::default() };
        let data = Some(b"long".as_slice().into());
        let mut task = TaskInfo {
            name: Some("t".to_owned()),
            data: data.clone(),
            command: Some(command),
            executor: Some(ExecutorInfo { data, name: Some("e".to_owned()), ..Default::default() }),
            ..Default::default()
        };
        strip(&mut task);
        let expected = TaskInfo {
            name: Some("t".to_owned()),
            command: Some(CommandInfo { user: Some("u".to_owned()), ..Default::default() }),
            executor: Some(ExecutorInfo { name: Some("e".to_owned()), ..Default::default() }),
            ..Default::default()
        };
        assert_eq!(task, expected);
    }
}
