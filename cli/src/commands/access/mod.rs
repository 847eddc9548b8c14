//! Commands that control access: credentials, permissions, secrets and certificates.

pub mod auth;
pub mod ca;
pub mod context;
pub(crate) mod host_token;
pub mod secret;
pub mod security;
pub mod token;
