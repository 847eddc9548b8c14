//! Names of job drivers. The masters reserve each for its principal, so that no user receives another's commands.

use sha2::{Digest, Sha256};

/// Name of the anonymous client's job driver in the role `*`, and the prefix of all others.
const NAME_PREFIX: &str = "tepui-jobs";
/// Maximum number of job drivers that a principal can create in one role.
const MAX_NAMES: usize = 64;

/// Returns the name of the job driver of a principal in a role.
pub fn derive_name(principal: Option<&str>, role: &str) -> String {
    derive_numbered_name(principal, role, 0)
}

/// Returns the names that a principal's job driver may have in a role, from [`derive_name`] on. A driver keeps its name
/// when it is handed over, so its former owner uses the next one.
pub fn list_names<'a>(principal: Option<&'a str>, role: &'a str) -> impl Iterator<Item = String> + 'a {
    let count = if principal.is_some() { MAX_NAMES } else { 1 };
    (0..count).map(move |number| derive_numbered_name(principal, role, number))
}

/// Returns the job whose state a job driver keeps in this register. Each job has one such register.
pub fn parse_job_name(register_key: &str) -> Option<&str> {
    register_key.strip_prefix("job.")?.strip_suffix(".state")
}

/// Returns the key of the register in which a job driver keeps a version of a job. Its value contains TOML.
pub fn format_spec_key(job: &str, version: u64) -> String {
    format!("job.{job}.spec.{version}")
}

fn derive_numbered_name(principal: Option<&str>, role: &str, number: usize) -> String {
    if principal.is_none() && role == crate::role::ANY {
        return NAME_PREFIX.to_owned();
    }

    let principal = principal.unwrap_or_default();
    let shorten = |text: &str| text.chars().filter(char::is_ascii_alphanumeric).take(24).collect::<String>();
    // A role contains no space.
    let padding = " ".repeat(number);
    let digest = Sha256::digest(format!("{}:{principal}{role}{padding}", principal.len()));
    let suffix = hex::encode(&digest[..8]);

    let mut parts = vec![NAME_PREFIX.to_owned(), shorten(principal), shorten(role), suffix];
    parts.retain(|part| !part.is_empty());
    parts.join("-")
}

/// Returns whether a name has the form of a job driver's, with or without a suffix such as `.r2`.
pub fn is_reserved(name: &str) -> bool {
    let stem = name.split_once('.').map_or(name, |(stem, _)| stem);
    let is_digest = |text: &str| text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    stem.strip_prefix(NAME_PREFIX)
        .is_some_and(|rest| rest.is_empty() || rest.rsplit('-').next().is_some_and(is_digest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_derived_names_are_reserved() {
        let names = ["tepui-jobs", "tepui-jobs.r2", &derive_name(Some("ana"), "*"), "tepui-jobs-nightly"];
        assert_eq!(names.map(is_reserved), [true, true, true, false]);
    }

    #[test]
    fn names_are_stable_and_differ_for_similar_owners() {
        assert_eq!(derive_name(None, "*"), "tepui-jobs");
        assert_eq!(derive_name(Some("ana"), "etl/a"), "tepui-jobs-ana-etla-cc3d88476ca35cbd");
        assert_ne!(derive_name(Some("a."), "b"), derive_name(Some("a"), ".b"));
        assert_ne!(derive_name(Some("a"), "*"), derive_name(None, "a"));
    }
}
