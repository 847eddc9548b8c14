//! Validation of the Flink settings and storage locations that a user gives.

use anyhow::Context;

/// Prefixes of settings that processes read when they start, before any SQL runs.
const PROCESS_PREFIXES: [&str; 7] =
    ["jobmanager.", "taskmanager.", "containerized.", "env.", "rest.", "heartbeat.", "scheduler-mode"];

/// Parses the argument of `-D`.
pub(super) fn parse_setting(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) =
        text.split_once('=').filter(|(key, _)| !key.trim().is_empty()).context("expected KEY=VALUE")?;
    ensure_not_reserved(key.trim())?;
    Ok((key.trim().to_owned(), value.trim().to_owned()))
}

/// Rejects a key that would have no effect in a script's `SET`, or would break recovery.
pub(super) fn ensure_settable_in_script(key: &str) -> anyhow::Result<()> {
    ensure_not_reserved(key)?;
    anyhow::ensure!(
        !PROCESS_PREFIXES.iter().any(|prefix| key.starts_with(prefix)),
        "{key} is read before the script runs; set it with -D"
    );
    Ok(())
}

fn ensure_not_reserved(key: &str) -> anyhow::Result<()> {
    let advice = match key {
        "execution.state-recovery.path" | "execution.savepoint.path" => "use --from-savepoint",
        "high-availability.storageDir" => "use --storage-dir",
        "pipeline.jars" => "use --jar",
        "cluster.id" | "execution.target" | "execution.shutdown-on-application-finish" => "remove it",
        _ if key.starts_with("high-availability") => "remove it",
        _ => return Ok(()),
    };
    anyhow::bail!("{key} is managed by Tepui; {advice}")
}

/// Converts a path or URI into a location that means the same in every sandbox. Flink does not percent-decode it.
pub(super) fn parse_location(text: &str) -> anyhow::Result<String> {
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|first: char| first.is_ascii_alphabetic())
            && scheme.chars().all(|character| character.is_ascii_alphanumeric() || "+-.".contains(character))
    };
    if text.split_once(":/").is_some_and(|(scheme, _)| is_scheme(scheme)) {
        anyhow::ensure!(
            text.strip_prefix("file://").is_none_or(|path| path.starts_with('/')),
            "a file URI needs an absolute path, as in file:///shared/flink"
        );
        return Ok(text.to_owned());
    }

    let path = std::path::absolute(text)?;
    Ok(format!("file://{}", path.to_str().context("the working directory is not UTF-8")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_split_at_its_first_equals_sign_unless_it_is_reserved() {
        assert_eq!(
            parse_setting("env.java.opts.all=-Da=b").unwrap(),
            ("env.java.opts.all".into(), "-Da=b".into())
        );
        for (text, advice) in [
            ("a", "KEY=VALUE"),
            ("=b", "KEY=VALUE"),
            ("high-availability.type=zookeeper", "remove it"),
            ("execution.savepoint.path=/s", "--from-savepoint"),
        ] {
            assert!(parse_setting(text).unwrap_err().to_string().contains(advice), "{text}");
        }
    }

    #[test]
    fn locations_are_absolute() {
        for uri in ["s3://bucket/a", "file:/a", "file:///a"] {
            assert_eq!(parse_location(uri).unwrap(), uri);
        }
        assert_eq!(parse_location("/a b/c:/d").unwrap(), "file:///a b/c:/d");
        let current = std::env::current_dir().unwrap();
        assert_eq!(parse_location("a").unwrap(), format!("file://{}/a", current.display()));
        assert!(parse_location("").is_err() && parse_location("file://shared/a").is_err());
    }
}
