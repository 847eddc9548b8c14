//! A container's runtime directory, through which the agent and the shim communicate: its record files, the spec that
//! one of them holds, its secrets, and the directories of nested containers.
//!
//! Both processes use this module, so it imports nothing else from this package.

pub(crate) mod init_progress;
pub(crate) mod nested;
pub(crate) mod records;
pub(crate) mod secrets;
pub(crate) mod spec;
