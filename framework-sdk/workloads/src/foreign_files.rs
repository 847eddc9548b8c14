//! Recognizes the files of other systems, for which a parser would only report a syntax error.

use std::path::Path;

use crate::error::{Result, WorkloadError};

const SLURM_ADVICE: &str = "is a Slurm script, and Tepui reads no `#SBATCH` lines; write a job file \
    with kind = \"batch\", in which `count` stands for --array, `resources` for --cpus-per-task and --mem, \
    `timeout` for --time, and $TEPUI_TASK_INDEX for $SLURM_ARRAY_TASK_ID";
const COMPOSE_ADVICE: &str = "is a Compose file, which Tepui does not read; write a job file \
    with kind = \"service\" for each service, with `image`, `env`, `ports`, and `after` for depends_on, \
    and start them with `tepui job run DIRECTORY`";

/// Refuses a Slurm script or a Compose file, and says what to write instead.
pub fn refuse_foreign_file(path: &Path, text: &str) -> Result<()> {
    let advice = if is_slurm_script(text) {
        SLURM_ADVICE
    } else if text.lines().any(|line| line.starts_with("services:")) {
        COMPOSE_ADVICE
    } else {
        return Ok(());
    };

    // A job may have such a file in a string, even if it has a mistake elsewhere.
    let has_kind = text.lines().any(|line| line.starts_with("kind = "));
    if has_kind || text.parse::<toml::Table>().is_ok_and(|table| !table.is_empty()) {
        return Ok(());
    }
    Err(WorkloadError::invalid(format!("{} {advice}", path.display())))
}

/// Returns a warning for an uploaded script whose directives have no effect.
pub(crate) fn describe_directives(name: &str, start: &str) -> Option<String> {
    (start.starts_with("#!") && is_slurm_script(start)).then(|| format!("{name:?} {SLURM_ADVICE}"))
}

fn is_slurm_script(text: &str) -> bool {
    text.lines().any(|line| line.starts_with("#SBATCH"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_foreign_file_is_named_unless_a_job_quotes_it() {
        for (text, expected) in [
            ("#!/bin/sh\r\n#SBATCH --array=0-3\r\nsrun work\r\n", "a is a Slurm script"),
            ("name: shop\nservices:\n  web:\n    image: nginx\n", "a is a Compose file"),
        ] {
            let error = refuse_foreign_file(Path::new("a"), text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
            refuse_foreign_file(Path::new("a"), &format!("command = \"\"\"\n{text}\"\"\"")).unwrap();
        }
    }
}
