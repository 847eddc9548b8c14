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

#[cfg(test)]
mod tests {
    use crate::job_file::JobFile;

    fn parse(lines: &str) -> Result<JobFile, String> {
        JobFile::parse(&format!("command = 'true'\n{lines}")).map_err(|error| error.to_string())
    }

    #[test]
    fn a_generated_name_is_new_unless_the_key_is_the_same() {
        let [mut first, second] =
            [(); 2].map(|()| parse("kind = 'batch'\ngenerate_name = 'train-'").unwrap());
        assert_ne!(first.spec.name, second.spec.name);
        first.name_after_key("key");
        assert_eq!(first.spec.name, "train-33hb9tjk4spb");

        let mut named = parse("kind = 'batch'\nname = 'a'").unwrap();
        named.name_after_key("key");
        assert_eq!(named.spec.name, "a");
    }

    #[test]
    fn a_mistake_is_reported_under_the_key_that_was_written() {
        let with_length = |length| format!("kind = 'batch'\ngenerate_name = '{}'", "a".repeat(length));
        assert_eq!(parse(&with_length(51)).unwrap().spec.name.len(), 63);

        for (lines, expected) in [
            (with_length(52).as_str(), "a prefix has 1 to 51"),
            ("kind = 'batch'\ngenerate_name = ''", "a prefix has"),
            ("kind = 'batch'\ngenerate_name = 'A.'", "a prefix has"),
            ("kind = 'batch'\ngenerate_name = 'a'\nname = 'b'", "the job has a `name`"),
            ("kind = 'service'\ngenerate_name = 'a'", "needs kind"),
        ] {
            let error = parse(lines).unwrap_err();
            assert!(error.starts_with(&format!("line 3: generate_name: {expected}")), "{error}");
        }
    }
}
