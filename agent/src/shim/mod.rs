//! The shim: a small per-container process between the agent and a command. It outlives the agent unless its spec says
//! otherwise.
//!
//! ```text
//! zygote ──fork──► supervise <dir> ──lock, started──► command (in its own process group, in the sandbox)
//!         SIGTERM, or exit of an agent it must not outlive ─► TERM to the group, KILL after the grace period ─┘
//!                                      └── exit record (atomic) once all processes of the command are gone
//! ```
//! The shim waits for the command and kills everything that the command started. It is synchronous and uses no network.
//! The lock and the records in its runtime directory guarantee that a command never starts twice. It runs one command
//! at a time; after a short one that left no processes, it may briefly wait for another (`reuse.rs`).
//!
//! It imports nothing from the containerizer. The files through which the two communicate are in `runtime_dir`.

mod command;
pub(crate) mod confinement;
mod descriptors;
pub(crate) mod enter;
pub(crate) mod fetch;
pub(crate) mod namespaces;
mod oom;
pub(crate) mod processes;
pub(crate) mod reuse;
mod run;
mod script;
mod seccomp;
mod setup;
pub(crate) mod streams;
pub(crate) mod terminal;
mod unpack;
mod vfork;
mod working_dir;
pub(crate) mod zygote;

use std::ffi::OsString;
use std::path::PathBuf;

pub(crate) use run::kill_cgroup;

/// Runs the shim for the container whose runtime directory is the only argument, or one of the helper processes:
/// `fetch`, `pull`, `nursery` (the zygote), `dns <dir>` and `enter <dir>`. Returns the process' exit code.
///
/// The binary calls this, and nothing else, for its hidden subcommand `supervise`.
pub fn shim_main(arguments: impl IntoIterator<Item = OsString>) -> i32 {
    let mut arguments = arguments.into_iter();
    match (arguments.next(), arguments.next()) {
        (Some(fetch), None) if fetch == "fetch" => fetch::run(),
        (Some(pull), None) if pull == "pull" => crate::images::run_helper(),
        (Some(name), None) if name == zygote::NAME => zygote::run(),
        (Some(enter), Some(dir)) if enter == "enter" => enter::run(&PathBuf::from(dir)),
        (Some(name), Some(dir)) if name == crate::dns::STANDBY_COMMAND => {
            crate::dns::run_standby(dir.into()).map_or(run::FAILED, |()| 0)
        }
        (Some(dir), None) => std::path::absolute(dir).map_or(run::FAILED, |dir| run::run(&dir, None)),
        _ => run::USAGE,
    }
}
