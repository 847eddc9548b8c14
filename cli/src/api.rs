//! JSON requests to the leading master. A 503 or a lost response is retried until the timeout.

use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tepui_sdk::MediaType;
use tepui_sdk::leader_call::{LeaderCaller, Repeat};
use tepui_sdk::transport::{Answer, Request};
use tokio::time::Instant;

use crate::args::ClientArgs;

pub(crate) async fn get<T: DeserializeOwned>(args: &ClientArgs, path: &str) -> anyhow::Result<T> {
    decode(&send(args.client()?.caller(), path, None, args.timeout).await?)
}

pub(crate) async fn post<T: DeserializeOwned>(
    args: &ClientArgs,
    path: &str,
    body: &impl Serialize,
) -> anyhow::Result<T> {
    decode(&send(args.client()?.caller(), path, Some(serde_json::to_vec(body)?), args.timeout).await?)
}

/// Sends a POST, or a GET if there is no body.
pub(crate) fn send<'a>(
    masters: &'a LeaderCaller,
    path: &str,
    body: Option<Vec<u8>>,
    timeout: Duration,
) -> BoxFuture<'a, anyhow::Result<Answer>> {
    let request = match body {
        Some(body) => Request::post(path, MediaType::Json, Bytes::from(body)),
        None => Request::get(path),
    };
    Box::pin(async move { Ok(masters.call(&request, Repeat::Idempotent, Instant::now() + timeout).await?) })
}

/// Decodes a response. An empty body is `null`.
pub(crate) fn decode<T: DeserializeOwned>(response: &Answer) -> anyhow::Result<T> {
    let body: &[u8] = if response.body.is_empty() { b"null" } else { &response.body };
    serde_json::from_slice(body).context("decode the master's response")
}
