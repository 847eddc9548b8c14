//! Subcommands of `tepui`, grouped by task. Each module of a group has one command's flags and implementation.

pub(crate) mod about;
pub mod access;
pub mod admin;
pub mod inspect;
pub mod servers;
pub mod work;
