//! Frameworks on the leader: sessions, the admission of subscriptions and calls, and warnings.

pub(super) mod calls;
pub(super) mod session;
pub(super) mod subscribe;
pub(super) mod warnings;
