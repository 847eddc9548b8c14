//! Core of the masters' checkpoint store: immutable, checksummed files of a driver, replicated outside the Raft log.
//!
//! A client writes a file to every master, and the write is complete once a majority of the voters has synced it. No
//! request deletes a file. Instead, the driver commits a retention rule to a fenced register, and each master deletes
//! what the rule calls garbage. Garbage never becomes live again, so a master with a lagging registry deletes too
//! little, never too much, and repair needs no tombstones.
//!
//! The SDK and the masters are the shells around this crate. It has no network and no clock, and its disk is a trait.
//!
//! ```text
//! ids           names of stores and files
//! retention     the driver's register, and what it calls garbage
//! protocol      paths, headers and messages
//! quorum        what a client may conclude from the masters' responses
//! format        a copy on disk
//! local         one master's copies: writes, reads, collection and repair
//! rate          the bound on a job's write rate
//! dead_letters  which files of dead letters count, and the lines of merged ones
//! ```

/// Returns whether the simulation has enabled this known bug.
#[cfg(test)]
macro_rules! mutant {
    ($name:literal) => {
        tepui_mutants::active($name)
    };
}

#[cfg(not(test))]
macro_rules! mutant {
    ($name:literal) => {
        false
    };
}

pub mod dead_letters;
mod format;
mod ids;
pub mod local;
pub mod protocol;
pub mod quorum;
pub mod rate;
mod retention;
#[cfg(test)]
mod tests;

pub use self::format::{Checksum, verify_copy};
pub use self::ids::{DEAD_LETTERS, DirectoryId, FileId, StoreId};
pub use self::protocol::Refusal;
pub use self::retention::{REGISTER_KEY, Retention, StoreRecord};

/// Maximum size of one file.
pub const MAX_FILE_BYTES: u64 = 1 << 30;
