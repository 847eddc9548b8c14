//! Commands that control access: credentials, permissions, secrets and certificates.

pub mod auth;
pub mod ca;
pub mod context;
pub mod secret;
pub mod security;
pub mod token;
