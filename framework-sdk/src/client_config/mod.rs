//! Client configuration: the CA that a client trusts and the token that it sends.
//!
//! A token always comes with a CA or the pin of one, so it is sent only over TLS and only to that CA's masters.

mod file;
mod refresh;
mod selector;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use tepui_std_ext::sync::lock;
use tepui_tls::{JoinToken, Tls};

pub use self::file::{ClientContext, ClientFile};
use self::refresh::ContextSource;
pub use self::selector::ContextSelector;
use crate::transport::tunnel::RouteTable;

static PROCESS_DEFAULT: Mutex<Option<ClientConfig>> = Mutex::new(None);

/// Why a client cannot be configured. It never quotes a token.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientConfigError {
    /// A file cannot be read or written.
    #[error("{0}")]
    Io(String),
    /// A token or a CA certificate is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The content of a client file is invalid.
    #[error("invalid client file {}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    /// The settings do not select exactly one context.
    #[error("{0}")]
    NoContext(String),
}

type Result<T> = std::result::Result<T, ClientConfigError>;

fn to_invalid(error: tepui_tls::TlsError) -> ClientConfigError {
    ClientConfigError::Invalid(error.to_string())
}

/// How a client connects to the masters.
#[derive(Clone, Default)]
pub struct ClientConfig {
    masters: Vec<String>,
    tls: Option<Tls>,
    ca_cert: Option<String>,
    token: Option<String>,
    /// Header and value of the token that the cluster gave to this driver or task.
    pub(crate) workload_token: Option<(&'static str, String)>,
    /// The context or variable that switched TLS on, for error messages.
    pub(crate) origin: Option<String>,
    source: Option<Box<ContextSource>>,
    pub(crate) routes: Option<Arc<RouteTable>>,
}

impl ClientConfig {
    /// Returns the configuration for plain HTTP.
    pub fn plain() -> Self {
        Self::default()
    }

    /// Returns a configuration that uses TLS and accepts only the masters of these CAs, given in PEM.
    pub fn trusting(ca_pem: &str) -> Result<Self> {
        let tls = Tls::trusting(ca_pem).map_err(to_invalid)?;
        Ok(Self { tls: Some(tls), ca_cert: Some(ca_pem.to_owned()), ..Self::default() })
    }

    /// Adds a user's token. A plain configuration switches to TLS and trusts the CA that the token pins.
    pub fn with_token(mut self, token: &str) -> Result<Self> {
        let token = JoinToken::parse(token).map_err(to_invalid)?;
        self.tls.get_or_insert_with(|| Tls::pinned(token.pin));
        self.token = Some(token.encode());
        Ok(self)
    }

    /// Lets clients reach a server through the masters at these addresses, if its own address does not respond. They
    /// may be forwarded ports or load balancers. [`Self::discover`] does this for the masters that it finds.
    pub fn with_tunnel(self, entrances: &[String]) -> Self {
        Self { routes: Some(Arc::new(RouteTable::new(entrances))), ..self }
    }

    /// Reads the current context of a client file. Clients add new masters to the file, unless it is read-only.
    pub fn from_file(path: &Path) -> Result<Self> {
        let file = ClientFile::read(path)?;
        let config = file.context(None)?.config()?;
        let source = file.current.map(|name| Box::new(ContextSource { path: path.to_owned(), name }));
        Ok(Self { source, ..config })
    }

    /// Returns the configuration of clients that are given none: the process default, or else that of the environment.
    /// The default client file is read only if `TEPUI_CONTEXT` is set.
    pub fn current() -> Result<Self> {
        let default = lock(&PROCESS_DEFAULT).clone();
        default.map_or_else(|| ContextSelector::default().select(&read_variable, false), Ok)
    }

    /// Returns what the `tepui` command would use with this value of `--masters`; see [`ContextSelector::resolve`].
    pub fn discover(masters: Option<&str>) -> Result<Self> {
        ContextSelector { masters, ..ContextSelector::default() }.resolve()
    }

    /// Replaces the environment as the source of [`Self::current`].
    pub fn set_process_default(config: Self) {
        *lock(&PROCESS_DEFAULT) = Some(config);
    }

    /// Returns the `host:port` of the masters, if the source of this configuration names any.
    pub fn masters(&self) -> Vec<String> {
        self.masters.clone()
    }

    /// Returns the trusted CAs in PEM, unless only a token's pin is known.
    pub fn ca_cert(&self) -> Option<&str> {
        self.ca_cert.as_deref()
    }

    /// Returns the user's token.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// Returns whether connections use TLS.
    pub fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns the trust settings, with which the CLI verifies agents. Not a stable interface.
    #[doc(hidden)]
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }
}

impl fmt::Debug for ClientConfig {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ClientConfig").field("tls", &self.is_tls()).finish_non_exhaustive()
    }
}

fn read_variable(name: &str) -> Option<String> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}
