//! Child drivers: tasks of a job driver that run a framework of their own, such as the driver of a Spark application.
//!
//! The leader gives such a task the variables of a supervised driver, with a token that is valid while the task lives.
//! No record is stored for it: its name says which task it is, and a label of that task holds the token's digest.

use sha2::{Digest, Sha256};

use crate::job_driver;

/// The label that makes a task a child driver. Its value is the duration of the lease, in milliseconds.
pub const LEASE_LABEL: &str = "tepui.child_driver.lease_ms";
/// The label in which the leader records the SHA-256 of the token.
pub const DIGEST_LABEL: &str = "tepui.child_driver.sha256";
/// The variable that names the file in the sandbox in which a child driver, which has no registers, says why it fails.
pub const FAILURE_VARIABLE: &str = "TEPUI_FAILURE_FILE";
/// The value of [`FAILURE_VARIABLE`].
pub const FAILURE_FILE: &str = "tepui-failure.json";
/// The feature level from which leaders launch child drivers.
pub const FEATURE_LEVEL: u32 = 10;
/// Minimum duration of a lease, in milliseconds.
pub const MIN_LEASE_MS: u64 = 1_000;

const SUFFIX_DIGITS: usize = 8;

/// The parts of a child driver's name, `PARENT.TASK.SUFFIX`. The masters reserve all such names, so no supervised
/// driver has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChildName<'a> {
    /// The name of the job driver.
    pub parent: &'a str,
    /// The ID of the task in the job driver's framework.
    pub task_id: &'a str,
}

impl<'a> ChildName<'a> {
    /// Returns `None` for the name of any other driver.
    pub fn parse(name: &'a str) -> Option<Self> {
        let (parent, rest) = name.split_once('.')?;
        let (task_id, suffix) = rest.rsplit_once('.')?;
        let has_suffix = suffix.len() == SUFFIX_DIGITS && suffix.bytes().all(|byte| byte.is_ascii_hexdigit());
        (has_suffix && job_driver::is_reserved(parent)).then_some(Self { parent, task_id })
    }
}

/// Returns the token of a task. `secret` must be random, and contain no colon.
pub fn format_token(parent: &str, task_id: &str, secret: &str) -> String {
    format!("{parent}.{task_id}:{secret}")
}

/// Returns the value of [`DIGEST_LABEL`] for a token.
pub fn digest_token(token: &str) -> String {
    hex::encode(Sha256::digest(token))
}

/// Returns the name that a token states, if it has the form of a child driver's.
///
/// The suffix comes from the digest, because a task ID can recur after a restore, and engines name files by the
/// framework's ID.
pub fn derive_name(token: &str) -> Option<String> {
    let (stem, _) = token.rsplit_once(':')?;
    let name = format!("{stem}.{:.SUFFIX_DIGITS$}", digest_token(token));
    ChildName::parse(&name).is_some().then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_its_task() {
        let name = derive_name(&format_token("tepui-jobs", "report.3.0.17", "a")).unwrap();
        assert_eq!(
            ChildName::parse(&name),
            Some(ChildName { parent: "tepui-jobs", task_id: "report.3.0.17" })
        );
        assert!(job_driver::is_reserved(&name));
        assert_ne!(derive_name(&format_token("tepui-jobs", "report.3.0.17", "b")), Some(name));
    }

    #[test]
    fn names_and_tokens_of_supervised_drivers_are_not_those_of_a_child() {
        for name in ["tepui-jobs", "tepui-jobs.r2", "etl.report.1.0.1.0123abcd", "tepui-jobs.report.1.0.1"] {
            assert_eq!(ChildName::parse(name), None, "{name}");
        }
        assert_eq!(derive_name("0123abcd"), None);
        assert_eq!(derive_name("etl.report:0123abcd"), None);
    }
}
