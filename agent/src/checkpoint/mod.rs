//! The agent's on-disk checkpoint: an append-only journal that is replayed at startup and compacted when it grows.
//!
//! This module provides durability. The core defines the meaning of the records ([`tepui_agent_core::checkpoint`]).

mod file;
mod writer;

pub(crate) use file::JournalFile;
pub(crate) use writer::Journal;
