//! A job's name: the key `name`, or `generate_name` with a suffix.
//!
//! The suffix is a hash of the submission's idempotency key, so a retry names the same job wherever it is sent.

use tepui_job_file::section::Section;
use tepui_jobs_core::spec::{JobKind, JobSpec, is_name};
use tepui_proto::artifact::ArtifactId;

/// Sixty bits, so that two jobs never get the same name in practice.
const SUFFIX_LENGTH: usize = 12;
/// Lacks the letters that are easily taken for digits.
const ALPHABET: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";

/// Sets the job's name, which is random if it is generated. Returns the prefix of a generated name.
pub(super) fn read(root: &mut Section<'_>, spec: &mut JobSpec) -> Option<String> {
    let has_name = root.has("name");
    spec.name = root.optional_text("name").unwrap_or_default();
    if !has_name && !root.has("generate_name") {
        root.report("name", "missing; add a line such as name = \"web\"");
    }

    let prefix = root.optional_text("generate_name")?;
    spec.name = generate(&prefix, &uuid::Uuid::new_v4().to_string());
    if has_name {
        root.report("generate_name", "the job has a `name`; remove one of the two");
    } else if spec.kind != JobKind::Batch {
        root.report("generate_name", "needs kind = \"batch\"");
    } else if prefix.is_empty() || !is_name(&spec.name) {
        root.report(
            "generate_name",
            "a prefix has 1 to 51 lowercase letters, digits, `-` and `_`, and begins with a letter or digit",
        );
    }
    Some(prefix)
}

/// Must not change between releases, or a retry during an upgrade would create a second job.
pub(super) fn generate(prefix: &str, key: &str) -> String {
    let digest = ArtifactId::from_content(format!("{prefix} {key}").as_bytes()).to_string();
    let bits = u64::from_str_radix(&digest[..16], 16).unwrap_or_default();
    let suffix =
        (0..SUFFIX_LENGTH).map(|position| char::from(ALPHABET[(bits >> (5 * position)) as usize % 32]));
    prefix.chars().chain(suffix).collect()
}
