//! Job file compatibility: files that a release accepted are still accepted. Together they use every key and every
//! choice of that release.

use std::fs;
use std::path::Path;

use anyhow::Context;
use tepui_jobs::job_file::JobFile;
use tepui_streaming::Job;

use super::fixtures;

/// Parses every file in the fixture directories with this name, and returns their number.
fn parse_all(name: &str, parse: impl Fn(&str, &Path) -> anyhow::Result<()>) -> anyhow::Result<usize> {
    let mut accepted = 0;
    for dir in fixtures(name)? {
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            parse(&fs::read_to_string(&path)?, &dir).with_context(|| path.display().to_string())?;
            accepted += 1;
        }
    }
    Ok(accepted)
}

#[test]
fn released_job_files_are_accepted() -> anyhow::Result<()> {
    let accepted = parse_all("jobs", |text, _| Ok(Job::from_toml_str(text).map(drop)?))?;
    assert!(accepted >= 10, "only {accepted} job files");
    Ok(())
}

#[test]
fn released_files_of_services_and_batch_jobs_are_accepted() -> anyhow::Result<()> {
    let accepted = parse_all("services-and-batch", |text, dir| Ok(JobFile::parse_in(text, dir).map(drop)?))?;
    assert!(accepted >= 8, "only {accepted} job files");
    Ok(())
}
