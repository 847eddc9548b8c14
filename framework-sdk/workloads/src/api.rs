//! Reads of the masters' JSON routes. They are retried until the client's timeout.

use serde::de::DeserializeOwned;
use serde_json::json;
use tepui_http::auth::{CAN_I_PATH, Permission, UserInfo, WHOAMI_PATH};
use tepui_http::secrets::{SECRETS_PATH, SecretInfo};
use tepui_sdk::MediaType;
use tepui_sdk::leader_call::Repeat;
use tepui_sdk::operator::Client;
use tepui_sdk::transport::Request;
use tepui_views::cluster::{Cluster, Problem};

use crate::error::{Context, ErrorKind, Result, require};

pub const CLUSTER_PATH: &str = "/tepui/v1/view/cluster";

/// Appends percent-encoded parameters to a path, omitting those with an empty value.
pub fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let parameters = parameters.iter().filter(|(_, value)| !value.is_empty());
    // The host is a placeholder: only the path and query are used.
    let url = reqwest::Url::parse_with_params(&format!("http://master{path}"), parameters);
    url.map(|url| format!("{}?{}", url.path(), url.query().unwrap_or_default())).unwrap_or_default()
}

/// Returns the problems of the objects that the parameters select, or none if the masters withhold them.
pub async fn list_problems(client: &Client, object: &[(&str, &str)]) -> Result<Vec<Problem>> {
    match get::<Cluster>(client, &with_query(CLUSTER_PATH, object)).await {
        Err(error) if error.is_withheld() => Ok(Vec::new()),
        cluster => Ok(cluster?.problems),
    }
}

/// Returns the user's principal, which is empty for an anonymous user.
pub(crate) async fn find_principal(client: &Client) -> Result<String> {
    match get::<UserInfo>(client, WHOAMI_PATH).await {
        // Masters of 0.1.0 lack this route, and their drivers have no owners.
        Err(error) if error.kind == ErrorKind::Rejected(404) => Ok(String::new()),
        user => Ok(user?.principal.unwrap_or_default()),
    }
}

/// Returns the names of a role's secrets. The list is also empty for a user who may use them, but not list them.
pub(crate) async fn list_secrets(client: &Client, role: &str) -> Result<Vec<String>> {
    let all: Vec<SecretInfo> = get(client, SECRETS_PATH).await?;
    Ok(all.into_iter().filter(|secret| secret.role == role).map(|secret| secret.name).collect())
}

/// Returns whether the masters confirm that [`list_secrets`] is complete.
pub(crate) async fn may_list_secrets(client: &Client, role: &str) -> bool {
    let question = json!({"action": "list_secrets", "object": role});
    let request = Request::post(CAN_I_PATH, MediaType::Json, question.to_string().into());
    send::<Permission>(client, &request).await.is_ok_and(|permission| permission.allowed)
}

/// Fails if the masters would deny work in this role, or as this Unix user.
pub(crate) async fn ensure_may_submit(client: &Client, role: &str, user: Option<&str>) -> Result<()> {
    for (action, object) in [("submit_drivers", Some(role)), ("run_tasks", user)] {
        let Some(object) = object else { continue };
        let question = json!({"action": action, "object": object, "role": role});
        let request = Request::post(CAN_I_PATH, MediaType::Json, question.to_string().into());

        let is_allowed = match send::<Permission>(client, &request).await {
            // The submission decides.
            Err(error) if error.is_withheld() => true,
            permission => permission?.allowed,
        };
        require!(is_allowed, Forbidden, "you lack `{action}` for {object:?}; see `tepui auth whoami`");
    }
    Ok(())
}

pub(crate) async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T> {
    send(client, &Request::get(path)).await
}

async fn send<T: DeserializeOwned>(client: &Client, request: &Request) -> Result<T> {
    let response = Box::pin(client.caller().call(request, Repeat::Idempotent, client.deadline())).await?;
    serde_json::from_slice(&response.body).context("decode the master's response")
}
