//! Public key infrastructure and TLS connections of a cluster: the CA, host certificates, join tokens and sealing.
//!
//! A certificate names a kind of host, and clients verify that kind instead of an address. So hosts can move, and no
//! agent can pass for a master. Times are Unix seconds, and certificates are PEM text.
//!
//! The crate also has the [HTTP client factory](http), its name [`resolver`], and [`TrustRoots`] for servers outside
//! the cluster.

mod accept;
mod ca;
mod certificate;
mod connect;
mod error;
mod external;
mod files;
pub mod http;
mod key;
pub mod resolver;
mod sealing;
#[cfg(feature = "server")]
pub mod server;
mod settings;
mod stream;
#[cfg(test)]
mod tests;
mod token;
mod verify;

pub use accept::{ClientGreeting, ConnectionInfo, HANDSHAKE_TIMEOUT, read_client_greeting};
pub use ca::{CA_LIFETIME, CERTIFICATE_LIFETIME, Ca};
pub use certificate::{AGENT_NAME, CertificateInfo, HostKind, Identity, MASTER_NAME, unix_now};
pub use connect::{Alpn, Expect, find_tls_error, is_certificate_error, is_expired_certificate};
pub use error::{Result, TlsError};
pub use external::{TrustRoots, Verification, crypto_provider, install_crypto};
pub use files::{create_private_dir, normalize_pem, read_text, write_private};
pub use key::{PrivateKey, PublicKey};
pub use rustls;
pub use sealing::SealingKey;
pub use settings::{Mode, Tls};
pub use stream::MaybeTls;
pub use token::{Digest, JoinToken, constant_time_eq, digest, random_id, random_token};
pub use verify::Host;
