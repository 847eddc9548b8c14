//! Job file compatibility: files that a release accepted are still accepted. Together they use every key and every
//! choice of that release.

use std::fs;

use anyhow::Context;
use tepui_streaming::Job;

use super::fixtures;

#[test]
fn released_job_files_are_accepted() -> anyhow::Result<()> {
    let mut accepted = 0;
    for dir in fixtures("jobs")? {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            Job::from_toml_str(&fs::read_to_string(&path)?).with_context(|| path.display().to_string())?;
            accepted += 1;
        }
    }
    assert!(accepted >= 10, "only {accepted} job files");
    Ok(())
}
