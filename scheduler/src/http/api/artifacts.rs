//! Artifact endpoint, `/tepui/v1/artifacts/<sha256>`: `PUT` uploads, `POST` renews and confirms, `GET` downloads. Any
//! master serves it.
//!
//! It is protected as soon as any realm is. Agents and masters have no credentials; they present a token that is
//! derived from the cluster secret and permits no upload.

use axum::body::HttpBody;
use axum::extract::Request;
use axum::response::Response;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Method, StatusCode};
use tepui_http::{HttpError, response};
use tepui_proto::artifact::{ArtifactId, TOKEN_HEADER};
use tepui_proto::plain;

use crate::artifacts::{ArtifactError, Durability};
use crate::http::App;
use crate::http::middleware::auth::{self, Realm};
use crate::http::response::error;
use crate::secret::Secret;

/// Handles one request.
pub(crate) async fn handle(app: &App, request: Request) -> Result<Response, HttpError> {
    let (head, body) = request.into_parts();
    let (store, query) = (&app.artifacts, head.uri.query());
    let id = head.uri.path().split_once("/artifacts/").and_then(|(_, id)| ArtifactId::parse(id));
    let node = parse_number(query, "node")?;
    let is_for_servers = head.method == Method::GET || (head.method == Method::POST && node.is_some());
    if !id.is_some_and(|id| is_for_servers && is_server(app, id, &head.headers)) {
        authenticate_client(app, &head.headers)?;
    }
    let id = id.ok_or_else(|| {
        HttpError::bad_request("expecting the path to end with a SHA-256 of 64 lowercase hexadecimal digits")
    })?;
    let durability = match (&head.method, node) {
        (&Method::GET, _) => {
            let (bytes, body) = store.download(id).await?;
            let mut response = Response::new(body);
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
            response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(bytes));
            return Ok(response);
        }
        (&Method::PUT, _) => {
            let bytes = body.size_hint().exact().ok_or_else(|| {
                HttpError::new(StatusCode::LENGTH_REQUIRED, "expecting 'Content-Length' to be present")
            })?;
            store.upload(id, bytes, body).await?;
            store.replicate(id).await?
        }
        // A master that has taken over the address of another must not be counted for both.
        (&Method::POST, Some(node)) if node != app.info.node_id => {
            return Err(HttpError::new(StatusCode::CONFLICT, format!("this master is not node {node}")));
        }
        (&Method::POST, Some(_)) => store.hold(id, parse_number(query, "source")?).await?,
        (&Method::POST, None) => {
            let bytes = parse_number(query, "bytes")?;
            let replicated = store.replicate(id).await;
            // A client that is rejected in the middle of its upload may never see the reason.
            if let (Err(ArtifactError::Missing), Some(bytes)) = (&replicated, bytes) {
                store.check_upload(bytes).await?;
            }
            replicated?
        }
        (other, _) => return Err(error::method_not_allowed("GET, PUT, POST", other)),
    };
    Ok(response::empty(match durability {
        Durability::Stored => StatusCode::OK,
        Durability::Pending => StatusCode::ACCEPTED,
    }))
}

/// Returns whether the caller counts as an agent or a master. Without a cluster secret, every process can be one.
fn is_server(app: &App, id: ArtifactId, headers: &HeaderMap) -> bool {
    let token = headers.get(TOKEN_HEADER).map(HeaderValue::as_bytes).unwrap_or_default();
    app.secret.as_ref().is_none_or(|secret| Secret::new(&id.sign(secret.expose())).matches(token))
}

fn authenticate_client(app: &App, headers: &HeaderMap) -> Result<(), HttpError> {
    let realm = match &app.authentication {
        protected if protected.readwrite => Realm::ReadWrite,
        protected if protected.frameworks => Realm::Scheduler,
        _ => Realm::ReadOnly,
    };
    auth::authenticate(&app.authentication, || app.read_view().registry, Some(realm), headers).map(drop)
}

fn parse_number(query: Option<&str>, name: &str) -> Result<Option<u64>, HttpError> {
    let number = plain::parameter(query, name).map(|text| text.parse()).transpose();
    number.map_err(|_| HttpError::bad_request(format!("expecting '{name}' to be a whole number")))
}
