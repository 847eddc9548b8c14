//! Frameworks on the leader: subscription, sessions, call dispatch and removal.

pub(super) mod calls;
pub(super) mod removal;
pub(super) mod session;
pub(super) mod subscribe;
pub(super) mod warnings;
