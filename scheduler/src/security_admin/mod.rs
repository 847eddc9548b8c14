//! Security administration: the changes that the leader commits, and the task with which each master follows them.
//!
//! ```text
//! change       the commit of a change; responses     maintenance    follows the registry
//! hosts        joining, renewal, agent IDs           tokens         creation and revocation
//! transitions  enable, strict, CA rotation           key_rotation   replaces the sealing key
//! users        the rights of users and teams         handover       drivers change their owner
//! separation   who shares a Unix user                postdated      tokens from a fast clock
//! webhook_urls their sealing
//! ```

pub(crate) mod change;
pub(crate) mod handover;
pub(crate) mod hosts;
pub(crate) mod key_rotation;
pub(crate) mod maintenance;
mod postdated;
mod separation;
#[cfg(test)]
mod tests;
pub(crate) mod tokens;
pub(crate) mod transitions;
pub(crate) mod users;
pub(crate) mod webhook_urls;
