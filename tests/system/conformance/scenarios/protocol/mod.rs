//! Section A: the HTTP protocol.

pub(crate) mod authentication;
pub(crate) mod masters;
pub(crate) mod requests;
pub(crate) mod subscribe;
