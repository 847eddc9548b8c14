//! Client file: named contexts in TOML, each with the addresses, the CA and a user's token for one cluster.
//!
//! The fields are read by hand, because the errors of a derived parser quote values, which may be tokens.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use toml::{Table, Value};

use super::{ClientConfig, ClientConfigError, Result};

/// One user's access to one secure cluster.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientContext {
    /// `host:port` of the masters.
    pub masters: Vec<String>,
    /// The trusted CAs in PEM.
    pub ca_cert: String,
    /// The user's token.
    pub token: String,
}

impl ClientContext {
    /// Creates a context.
    pub fn new(masters: Vec<String>, ca_cert: impl Into<String>, token: impl Into<String>) -> Self {
        Self { masters, ca_cert: ca_cert.into(), token: token.into() }
    }

    /// Returns the configuration of a client that uses this context.
    pub fn config(&self) -> Result<ClientConfig> {
        let config = ClientConfig::trusting(&self.ca_cert)?.with_token(&self.token)?;
        Ok(ClientConfig { masters: self.masters.clone(), ..config })
    }

    fn from_table(table: &Table) -> Option<Self> {
        let masters = table.get("masters")?.as_array().filter(|masters| !masters.is_empty())?;
        let masters =
            masters.iter().map(|master| Some(master.as_str()?.to_owned())).collect::<Option<_>>()?;
        Some(Self::new(masters, table.get("ca_cert")?.as_str()?, table.get("token")?.as_str()?))
    }
}

impl fmt::Debug for ClientContext {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ClientContext").field("masters", &self.masters).finish_non_exhaustive()
    }
}

/// The content of a client file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientFile {
    /// Name of the context that is used unless another is selected.
    pub current: Option<String>,
    /// The contexts by name.
    pub contexts: BTreeMap<String, ClientContext>,
}

impl ClientFile {
    /// Creates a file whose only context is the current one.
    pub fn with_context(name: &str, context: ClientContext) -> Self {
        Self { current: Some(name.to_owned()), contexts: BTreeMap::from([(name.to_owned(), context)]) }
    }

    /// Reads a client file.
    pub fn read(path: &Path) -> Result<Self> {
        let invalid = |reason| ClientConfigError::File { path: path.to_owned(), reason };
        let text = tepui_tls::read_text(path).map_err(|error| ClientConfigError::Io(error.to_string()))?;
        if tepui_tls::JoinToken::parse(&text).is_ok() {
            return Err(invalid("it holds only a token; pass it to `tepui context add --token-file`".into()));
        }

        let table: Table = text.parse().map_err(|error: toml::de::Error| {
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            invalid(format!("line {}: {}", 1 + before.filter(|byte| *byte == b'\n').count(), error.message()))
        })?;

        let mut file = Self::default();
        let mut contexts = Table::new();
        for (key, value) in table {
            match (key.as_str(), value) {
                ("current", Value::String(name)) => file.current = Some(name),
                ("contexts", Value::Table(tables)) => contexts = tables,
                _ => {
                    return Err(invalid(format!(
                        "expected current = \"NAME\" or [contexts.NAME] at {key:?}"
                    )));
                }
            }
        }

        for (name, value) in contexts {
            let context =
                value.as_table().filter(|table| table.len() == 3).and_then(ClientContext::from_table);
            let expected = "exactly the keys masters (a list of \"HOST:PORT\"), ca_cert and token (strings)";
            let context = context.ok_or_else(|| invalid(format!("context {name:?} must have {expected}")))?;
            file.contexts.insert(name, context);
        }
        Ok(file)
    }

    /// Replaces the file atomically, with mode 0600. A symbolic link is followed.
    pub fn write(&self, path: &Path) -> Result<()> {
        let mut file = Table::new();
        let mut contexts = Table::new();
        for (name, ClientContext { masters, ca_cert, token }) in self.contexts.clone() {
            let fields = [("masters", masters.into()), ("ca_cert", ca_cert.into()), ("token", token.into())];
            let fields = fields.into_iter().map(|(key, value)| (key.to_owned(), value));
            contexts.insert(name, Value::Table(fields.collect()));
        }

        file.extend(self.current.clone().map(|name| ("current".to_owned(), Value::String(name))));
        file.insert("contexts".to_owned(), Value::Table(contexts));

        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        tepui_tls::write_private(&path, file.to_string().as_bytes())
            .map_err(|error| ClientConfigError::Io(error.to_string()))
    }

    /// Returns the named context, or else the current one.
    pub fn context(&self, name: Option<&str>) -> Result<&ClientContext> {
        let name = name.or(self.current.as_deref());
        name.and_then(|name| self.contexts.get(name)).ok_or_else(|| {
            let known: Vec<&String> = self.contexts.keys().collect();
            ClientConfigError::NoContext(match name {
                _ if known.is_empty() => {
                    "the client file has no contexts; see `tepui context add`".to_owned()
                }
                Some(name) => format!("the client file has no context {name:?}; choose one of {known:?}"),
                None => format!("no context is current; choose one of {known:?} with `tepui context use`"),
            })
        })
    }
}
