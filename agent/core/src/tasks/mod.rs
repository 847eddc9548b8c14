//! Task lifecycle on the agent: launch validation, launch, checks, kills, exits and recovery.

pub(crate) mod checks;
pub(crate) mod exit;
pub(crate) mod gpus;
pub(crate) mod init_steps;
pub(crate) mod key;
pub(crate) mod kill;
pub(crate) mod launch;
pub(crate) mod recovery;
pub(crate) mod task;
pub(crate) mod validation;
