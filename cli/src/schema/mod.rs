//! JSON Schemas of the job file and the stream file, for editors.
//!
//! A test generates them from the readers and the manual, and fails if the files in `cli/schemas` are outdated.
//!
//! ```text
//! search.rs      runs a reader on variations of a document, and collects the keys that it asks for
//! references.rs  the descriptions of keys, from the manual's tables
//! render.rs      keys and descriptions → schema
//! ```

#[cfg(test)]
mod references;
#[cfg(test)]
mod render;
#[cfg(test)]
mod search;
#[cfg(test)]
mod tests;

/// The schema of a service or a batch job.
pub(crate) const JOB: &str = include_str!("../../schemas/job.json");
/// The schema of a stream.
pub(crate) const STREAM: &str = include_str!("../../schemas/stream.json");
