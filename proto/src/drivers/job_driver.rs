//! Names of job drivers. The masters reserve each for its principal, so that no user receives another's commands.

use sha2::{Digest, Sha256};

/// Name of the anonymous client's job driver in the role `*`, and the prefix of all others.
const NAME_PREFIX: &str = "tepui-jobs";

/// Returns the name of the job driver of a principal in a role.
pub fn derive_name(principal: Option<&str>, role: &str) -> String {
    if principal.is_none() && role == crate::role::ANY {
        return NAME_PREFIX.to_owned();
    }

    let principal = principal.unwrap_or_default();
    let shorten = |text: &str| text.chars().filter(char::is_ascii_alphanumeric).take(24).collect::<String>();
    let digest = Sha256::digest(format!("{}:{principal}{role}", principal.len()));
    let suffix = format!("{digest:x}").chars().take(16).collect();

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
