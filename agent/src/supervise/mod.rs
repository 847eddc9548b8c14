//! The small process that stands between the agent and one command, and outlives the agent unless it is told not to.
//!
//! ```text
//! nursery ──fork──► supervise <folder> ──lock, started──► command (process group of its own, in the sandbox)
//!         SIGTERM, or the end of an agent that it must not outlive ─► TERM to the group, after the grace KILL ─┘
//!                                      └── exit (whole at any moment) when nothing of the command is left
//! ```
//! Owns the wait for the command and the end of everything that it started. Synchronous, no network. It refuses
//! to start a command twice: the lock and the records in its folder are the proof. It has one command at a time; if that was short and
//! left nothing, it may wait a moment for another one (`next.rs`).

mod command;
pub(crate) mod confinement;
mod descriptors;
pub(crate) mod enter;
pub(crate) mod fetch;
mod memory;
pub(crate) mod next;
pub(crate) mod nursery;
pub(crate) mod processes;
pub(crate) mod records;
mod run;
pub(crate) mod streams;
pub(crate) mod terminal;
mod unpack;
mod vfork;
pub(crate) mod view;

use std::ffi::OsString;
use std::path::PathBuf;

pub(crate) use run::kill_group;

/// Supervises the command that is described in the folder named by the only argument, or does one of the smaller things that need a
/// process of their own: `fetch`, `nursery` and `enter <folder>`. Returns the exit code for the process.
///
/// The binary calls this, and nothing else, for its hidden subcommand `supervise`.
pub fn supervise_main(arguments: impl IntoIterator<Item = OsString>) -> i32 {
    let mut arguments = arguments.into_iter();
    match (arguments.next(), arguments.next()) {
        (Some(fetch), None) if fetch == "fetch" => fetch::run(),
        (Some(name), None) if name == nursery::NAME => nursery::run(),
        (Some(enter), Some(folder)) if enter == "enter" => enter::run(&PathBuf::from(folder)),
        (Some(folder), None) => {
            std::path::absolute(folder).map_or(run::FAILED, |folder| run::run(&folder, None))
        }
        _ => run::USAGE,
    }
}
