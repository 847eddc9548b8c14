//! The default role and Unix user of a submitter, who may usually use neither the role `*` nor the agents' user.

use anyhow::Context;
use serde_json::Value;
use tepui_sdk::leader_call::{CallError, Repeat};
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::DriverSpec;
use tepui_sdk::transport::Request;

use super::files::set_key;
use super::job_of;

/// The first role and Unix user of a user with the preset `submitter`. Other users have neither.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct SubmitterDefaults {
    pub role: Option<String>,
    pub user: Option<String>,
}

/// Returns the defaults of the client's user.
///
/// # Errors
/// If no master responds.
pub async fn find_defaults(client: &Client) -> anyhow::Result<SubmitterDefaults> {
    if client.caller().transport().config().token().is_none() {
        return Ok(SubmitterDefaults::default());
    }
    fetch_defaults(client).await
}

/// Like [`find_defaults`], for a client that passes on another's credentials and so has no token of its own.
///
/// # Errors
/// If no master responds.
pub async fn fetch_defaults(client: &Client) -> anyhow::Result<SubmitterDefaults> {
    let request = Request::get("/tepui/v1/auth/whoami");
    let deadline = client.deadline();
    let identity: Value = match Box::pin(client.caller().call(&request, Repeat::Idempotent, deadline)).await {
        // The submission itself reports a problem with the credentials.
        Err(CallError::Refused { .. }) => Value::Null,
        response => {
            serde_json::from_slice(&response.context("look up the user")?.body).context("look up the user")?
        }
    };

    let first = |key: &str| {
        if identity["preset"] != "submitter" {
            return None;
        }
        let names = identity[key].as_array()?;
        names.iter().filter_map(Value::as_str).find(|name| !name.ends_with("/%")).map(str::to_owned)
    };
    Ok(SubmitterDefaults { role: first("roles"), user: first("unix_users") })
}

/// Gives the defaults of the client's user to a driver that has no role or no Unix user, and to its job.
///
/// # Errors
/// If no master responds.
pub async fn apply_defaults(client: &Client, spec: &mut DriverSpec) -> anyhow::Result<()> {
    set_defaults(spec, find_defaults(client).await?)
}

/// Like [`apply_defaults`], with defaults that are known.
///
/// # Errors
/// If the job is not valid with them.
pub fn set_defaults(spec: &mut DriverSpec, defaults: SubmitterDefaults) -> anyhow::Result<()> {
    let SubmitterDefaults { role, user } = defaults;

    if let Some(job) = job_of(spec)? {
        let keys: toml::Table = toml::from_str(job.as_toml()).unwrap_or_default();
        if let Some(role) = role
            && !keys.contains_key("role")
        {
            set_key(spec, "role", role.as_str().into())?;
            spec.role = Some(role);
        }
        if let Some(user) = user
            && job.user.is_none()
        {
            set_key(spec, "user", user.into())?;
        }
        return Ok(());
    }

    spec.role = spec.role.take().or(role);
    let command = spec.command.get_or_insert_default();
    command.user = command.user.take().or(user);
    Ok(())
}
