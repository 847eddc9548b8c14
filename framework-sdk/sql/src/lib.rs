//! Compatibility wrapper around [`tepui_streaming::sql`], which translates a SQL statement into a streaming job.

use tepui_streaming::Job;
use tepui_streaming::job::JobError;

/// Builds a job from a job file that has `sql` instead of `operators`, `window` and `aggregate`. [`Job::as_toml`]
/// returns the complete translated job, with the statement as a comment.
///
/// # Errors
/// Errors in the statement are reported under the key `sql`, all others under the key that they concern.
pub fn job(text: &str) -> Result<Job, JobError> {
    tepui_streaming::sql::job(text)
}
