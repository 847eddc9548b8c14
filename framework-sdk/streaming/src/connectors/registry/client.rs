//! Client of the REST API of a Confluent-compatible schema registry. Each call is one attempt on each server.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use reqwest::{StatusCode, Url, header};
use serde::Deserialize;
use serde_json::{Value, json};
use tepui_proto::text::escape_control;
use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder, detect_lost_connections};
use tepui_tls::{Alpn, TrustRoots};

use super::framing::SchemaId;
use crate::connectors::kafka::ClientCertificate;
use crate::language::job::{MessageFormat, RegistryLogin, SchemaRegistry, load_password};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Limit of a response, and of a schema with all that it references.
const MAX_SCHEMA_BYTES: usize = 2 << 20;
const MAX_REFERENCES: usize = 100;
/// How much of the registry's explanation an error shows.
const MAX_EXPLANATION_CHARS: usize = 500;
const CONTENT_TYPE: &str = "application/vnd.schemaregistry.v1+json";

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum RegistryError {
    /// A later attempt may succeed, perhaps after an operator has renewed the credentials.
    #[error("{0}")]
    Unavailable(String),
    /// Like `Unavailable`, but another form of the request may succeed at once.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Incompatible(String),
    /// The request or the schema is invalid or too large.
    #[error("{0}")]
    Rejected(String),
}

/// A schema with all that it references.
pub(super) struct SchemaTexts {
    pub(super) format: MessageFormat,
    pub(super) text: String,
    /// The name and text of each reference, after those that it references itself.
    pub(super) references: Vec<(String, String)>,
}

impl SchemaTexts {
    pub(super) fn bytes(&self) -> usize {
        self.text.len() + self.references.iter().map(|(name, text)| name.len() + text.len()).sum::<usize>()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaResponse {
    schema: String,
    schema_type: Option<String>,
    subject: Option<String>,
    references: Option<Vec<Reference>>,
    #[serde(default)]
    rule_set: Value,
}

#[derive(Deserialize)]
struct Reference {
    name: String,
    subject: String,
    version: i64,
}

pub(super) struct RegistryClient {
    settings: SchemaRegistry,
    /// The index of the server to try first.
    server: usize,
    http: Option<reqwest::Client>,
}

impl RegistryClient {
    pub(super) fn new(settings: &SchemaRegistry) -> Self {
        Self { settings: settings.clone(), server: 0, http: None }
    }

    /// An ID is unique only within a context, which the registry finds by `subject`.
    pub(super) async fn fetch_schema(
        &mut self,
        id: SchemaId,
        subject: &str,
    ) -> Result<SchemaTexts, RegistryError> {
        let kind = match id {
            SchemaId::Number(_) => "ids",
            SchemaId::Guid(_) => "guids",
        };
        let id = id.to_string();
        let path = ["schemas", kind, &id];
        let query = (!subject.is_empty()).then_some(("subject", subject));

        let root = match self.get_schema(&path, query).await {
            // The producer may name its subjects in another way.
            Err(RegistryError::NotFound(_) | RegistryError::Refused(_) | RegistryError::Rejected(_))
                if query.is_some() && find_context(subject).is_none() =>
            {
                self.get_schema(&path, None).await?
            }
            root => root?,
        };
        self.fetch_references(root, subject).await
    }

    pub(super) async fn fetch_latest(&mut self, subject: &str) -> Result<SchemaTexts, RegistryError> {
        let root = self.get_schema(&["subjects", subject, "versions", "latest"], None).await?;
        self.fetch_references(root, subject).await
    }

    /// Returns the ID of an Avro schema in `subject`. Adds the schema if it is new and `registers` is set.
    pub(super) async fn find_id(
        &mut self,
        subject: &str,
        schema: &str,
        registers: bool,
    ) -> Result<u32, RegistryError> {
        let body = json!({ "schema": schema }).to_string();
        // A lookup needs no right to write, and is not subject to the compatibility rules of later versions.
        let response = match self.send(&["subjects", subject], None, Some(&body)).await {
            Err(RegistryError::NotFound(_)) if registers => {
                self.send(&["subjects", subject, "versions"], None, Some(&body)).await?
            }
            response => response?,
        };

        let id = response["id"].as_u64().and_then(|id| u32::try_from(id).ok());
        id.ok_or_else(|| RegistryError::Unavailable("the registry's response has no schema ID".to_owned()))
    }

    async fn get_schema(
        &mut self,
        path: &[&str],
        query: Option<(&str, &str)>,
    ) -> Result<SchemaResponse, RegistryError> {
        let response = self.send(path, query, None).await?;
        serde_json::from_value(response).map_err(|error| {
            RegistryError::Unavailable(format!("the registry's response is not a schema: {error}"))
        })
    }

    async fn fetch_references(
        &mut self,
        root: SchemaResponse,
        subject: &str,
    ) -> Result<SchemaTexts, RegistryError> {
        let mut texts =
            SchemaTexts { format: find_format(&root)?, text: root.schema, references: Vec::new() };
        if texts.format == MessageFormat::JsonSchema {
            return Ok(texts);
        }

        // A depth-first walk. Each level has a schema, and its references that are still to be fetched.
        let context = root.subject.as_deref().and_then(find_context).or(find_context(subject));
        let mut path = vec![(None, qualify(root.references, context))];
        let mut seen = BTreeSet::new();
        let mut bytes = texts.text.len();
        while let Some((_, pending)) = path.last_mut() {
            let Some(Reference { name, subject, version }) = pending.next() else {
                texts.references.extend(path.pop().and_then(|(schema, _)| schema));
                continue;
            };
            if !seen.insert(name.clone()) {
                continue;
            }
            if version < 1 {
                let message = "it references the latest version of a subject, which can change".to_owned();
                return Err(RegistryError::Rejected(message));
            }

            // Messages outlive the soft deletion of a version.
            let location = ["subjects", &subject, "versions", &version.to_string()];
            let found = self.get_schema(&location, Some(("deleted", "true"))).await?;
            bytes += name.len() + found.schema.len();
            if seen.len() > MAX_REFERENCES || bytes > MAX_SCHEMA_BYTES {
                return Err(RegistryError::Rejected(format!(
                    "it has more than {MAX_REFERENCES} references, or more than {MAX_SCHEMA_BYTES} bytes with them"
                )));
            }
            path.push((Some((name, found.schema)), qualify(found.references, find_context(&subject))));
        }
        Ok(texts)
    }

    /// Sends a GET request, or a POST request if there is a body, to one server after another until one is available.
    async fn send(
        &mut self,
        path: &[&str],
        query: Option<(&str, &str)>,
        body: Option<&str>,
    ) -> Result<Value, RegistryError> {
        let mut failures = Vec::new();
        let mut is_refused = false;
        for _ in 0..self.settings.urls.len() {
            let mut url = self.settings.urls[self.server].clone();
            if let Ok(mut segments) = url.path_segments_mut() {
                segments.pop_if_empty().extend(path);
            }
            if let Some((name, value)) = query {
                url.query_pairs_mut().append_pair(name, value);
            }

            match Box::pin(self.send_to(url, body)).await {
                Err(RegistryError::Unavailable(reason)) => failures.push(reason),
                Err(RegistryError::Refused(reason)) => {
                    is_refused = true;
                    failures.push(reason);
                }
                result => return result,
            }
            // A new client reads renewed certificates, and has no connection that hangs.
            self.http = None;
            self.server = (self.server + 1) % self.settings.urls.len();
        }

        failures.sort();
        failures.dedup();
        let reasons = failures.join("; ");
        Err(if is_refused { RegistryError::Refused(reasons) } else { RegistryError::Unavailable(reasons) })
    }

    async fn send_to(&mut self, url: Url, body: Option<&str>) -> Result<Value, RegistryError> {
        let http = match &self.http {
            Some(http) => http,
            None => self.http.insert(build_http_client(&self.settings).await?),
        };
        let request = match body {
            Some(body) => {
                http.post(url.clone()).header(header::CONTENT_TYPE, CONTENT_TYPE).body(body.to_owned())
            }
            None => http.get(url.clone()),
        };

        let unreadable = |error: std::io::Error| RegistryError::Unavailable(error.to_string());
        let request = match &self.settings.login {
            RegistryLogin::None => request,
            RegistryLogin::Basic { user, password_file } => {
                request.basic_auth(user, Some(load_password(password_file).await.map_err(unreadable)?))
            }
            RegistryLogin::Bearer { token_file } => {
                request.bearer_auth(load_password(token_file).await.map_err(unreadable)?)
            }
        };

        let failed = |error: reqwest::Error| {
            RegistryError::Unavailable(format!(
                "{url} is unavailable: {}",
                describe_causes(&error.without_url())
            ))
        };
        let accepted = format!("{CONTENT_TYPE}, application/json");
        let mut response = request.header(header::ACCEPT, accepted).send().await.map_err(failed)?;
        let mut content = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(failed)? {
            content.extend_from_slice(&chunk);
            if content.len() > MAX_SCHEMA_BYTES {
                return Err(RegistryError::Rejected(format!(
                    "{url} returned more than {MAX_SCHEMA_BYTES} bytes"
                )));
            }
        }
        interpret(&url, response.status(), serde_json::from_slice(&content).unwrap_or_default())
    }
}

/// Returns the name of the context of a subject such as `:.staging:orders-value`.
fn find_context(subject: &str) -> Option<&str> {
    Some(subject.strip_prefix(":.")?.split_once(':')?.0)
}

/// Puts the references that name no context into that of their schema.
fn qualify(references: Option<Vec<Reference>>, context: Option<&str>) -> std::vec::IntoIter<Reference> {
    let mut references = references.unwrap_or_default();
    if let Some(context) = context {
        for reference in references.iter_mut().filter(|reference| find_context(&reference.subject).is_none())
        {
            reference.subject = format!(":.{context}:{}", reference.subject);
        }
    }
    references.into_iter()
}

async fn build_http_client(settings: &SchemaRegistry) -> Result<reqwest::Client, RegistryError> {
    let roots = match &settings.ca_file {
        Some(path) => TrustRoots::read_file(path).map_err(|error| {
            RegistryError::Unavailable(format!("failed to read {}: {error}", path.display()))
        })?,
        None if settings.urls.iter().all(|url| url.scheme() == "http") => TrustRoots::none(),
        None => TrustRoots::host_and_bundled(),
    };
    let tls = match &settings.identity {
        Some((chain, key)) => {
            let loaded = ClientCertificate::load(chain, key).await;
            let certificate = loaded.map_err(|fault| RegistryError::Unavailable(fault.message))?;
            TlsPolicy::ExternalMutual(roots, Alpn::Http1, certificate.certified)
        }
        None => TlsPolicy::External(roots, Alpn::Http1),
    };

    let timeouts = TimeoutPolicy::ConnectAndTotal { connect: CONNECT_TIMEOUT, total: REQUEST_TIMEOUT };
    // A redirect would take the credentials to a URL that the job did not configure. Requests are too rare for a pool.
    detect_lost_connections(client_builder(ProxyPolicy::Environment, tls, timeouts))
        .redirect(reqwest::redirect::Policy::none())
        .pool_max_idle_per_host(0)
        .build()
        .map_err(|error| RegistryError::Unavailable(describe_causes(&error)))
}

/// Classifies a response. `content` is null unless it is JSON.
fn interpret(url: &Url, status: StatusCode, content: Value) -> Result<Value, RegistryError> {
    if status.is_success() && content.is_object() {
        return Ok(content);
    }

    let mut text = format!("{url} returned {status}");
    if let Some(explanation) = content["message"].as_str() {
        text.push_str(&format!(": {:.MAX_EXPLANATION_CHARS$}", escape_control(explanation)));
    }

    // A proxy, or another path of the server, does not know what the registry has.
    let code = content["error_code"].as_u64();
    Err(match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            RegistryError::Refused(format!("{text}; check the credentials in `registry`, and their rights"))
        }
        StatusCode::NOT_FOUND if matches!(code, Some(40_401..=40_499)) => RegistryError::NotFound(text),
        StatusCode::CONFLICT if code.is_some() => RegistryError::Incompatible(text),
        StatusCode::UNPROCESSABLE_ENTITY if code.is_some() => RegistryError::Rejected(text),
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => RegistryError::Unavailable(text),
        _ if status.is_server_error() => RegistryError::Unavailable(text),
        _ => RegistryError::Refused(format!(
            "{text}; check that `registry.url` is the root of the registry's API"
        )),
    })
}

fn find_format(response: &SchemaResponse) -> Result<MessageFormat, RegistryError> {
    // Ciphertext would pass for the value of its field.
    let rules = ["domainRules", "encodingRules"].map(|name| response.rule_set[name].as_array());
    let is_encryption = |rule: &Value| {
        rule["type"].as_str().is_some_and(|name| name.starts_with("ENCRYPT")) && rule["disabled"] != true
    };
    if rules.into_iter().flatten().flatten().any(is_encryption) {
        return Err(RegistryError::Rejected("it has an encryption rule, which is not supported".to_owned()));
    }

    match response.schema_type.as_deref() {
        None | Some("AVRO") => Ok(MessageFormat::Avro),
        Some("PROTOBUF") => Ok(MessageFormat::Protobuf),
        Some("JSON") => Ok(MessageFormat::JsonSchema),
        Some(other) => Err(RegistryError::Rejected(format!("its type {other:?} is not supported"))),
    }
}

fn describe_causes(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
