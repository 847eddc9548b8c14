//! Legacy `/weights` and `/quota` endpoints. Reads are served from a read view; changes go to the core.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use hyper::Method;
use serde::de::DeserializeOwned;
use tepui_http::HttpError;
use tepui_proto::MediaType;
use tepui_proto::v1::{WeightInfo, quota::QuotaRequest};
use tepui_scheduler_core::OperatorCall;

use crate::http::App;
use crate::http::legacy::codec;
use crate::http::middleware::auth::Principal;
use crate::http::middleware::{admission, redirect};
use crate::http::response::read_options::ReadOptions;
use crate::http::response::respond;
use crate::http::route::SettingEndpoint;
use crate::view::settings;

/// Handles one request.
pub(crate) async fn handle(
    app: &Arc<App>,
    setting: SettingEndpoint,
    request: Request,
    principal: Principal,
) -> Result<Response, HttpError> {
    let query = request.uri().query().map(str::to_owned);
    let read = request.method() == Method::GET;
    let local = read && admission::wants_local(request.headers(), query.as_deref());
    if let (Err(not_serving), false) = (redirect::ensure_leader(&app.role.borrow()), local) {
        return Ok(not_serving.response(request.uri()));
    }
    if read {
        if ReadOptions::from_request(&request).consistent {
            app.read_barrier().await?;
        }
        let view = app.read_view();
        let bytes = match setting {
            SettingEndpoint::Weights => codec::to_json(&settings::get_weights(&view.registry).weight_infos),
            SettingEndpoint::Quota => codec::to_json(&settings::quota_status(&view.registry)),
        };
        return Ok(respond::with_freshness(codec::json_response(query.as_deref(), bytes), &view));
    }
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let allowed: &[(Method, &'static str)] = match setting {
        SettingEndpoint::Weights => &[(Method::PUT, "GET, PUT")],
        SettingEndpoint::Quota => &[(Method::POST, "GET, POST, DELETE"), (Method::DELETE, "")],
    };
    let body = codec::read_body(request, allowed, app.limits.body_bytes).await?;
    let change = match setting {
        SettingEndpoint::Weights => OperatorCall::UpdateWeights(parse_json::<Vec<WeightInfo>>(&body)?),
        SettingEndpoint::Quota if method == Method::DELETE => OperatorCall::RemoveQuota(parse_role(&path)?),
        SettingEndpoint::Quota => OperatorCall::SetQuota(parse_json::<QuotaRequest>(&body)?),
    };
    respond::from_reply(MediaType::Json, app.handle.operator(change, principal, None).await)
}

fn parse_json<T: DeserializeOwned>(body: &Bytes) -> Result<T, HttpError> {
    serde_json::from_slice(body)
        .map_err(|error| HttpError::bad_request(format!("failed to parse the body as JSON: {error}")))
}

/// Extracts the role from `/quota/<role>`.
fn parse_role(path: &str) -> Result<String, HttpError> {
    let found = path.split_once("/quota/").map(|(_, role)| role.trim_end_matches('/'));
    match found.filter(|role| !role.is_empty()) {
        Some(role) => Ok(tepui_proto::plain::decoded(role).into_owned()),
        None => Err(HttpError::bad_request("expecting a role after '/quota/'")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_is_the_rest_of_the_path() {
        assert_eq!(parse_role("/quota/dev").unwrap(), "dev");
        assert_eq!(parse_role("/master/quota/a%20b/").unwrap(), "a b");
        assert_eq!(parse_role("/quota/a/b").unwrap(), "a/b");
        assert!(parse_role("/quota").is_err() && parse_role("/quota/").is_err());
    }
}
