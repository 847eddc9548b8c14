//! The default role and Unix user of a submitter, who may usually use neither the role `*` nor the agents' user.

use anyhow::Context;
use serde::Deserialize;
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

/// The response of `whoami`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Identity {
    preset: Option<String>,
    roles: Vec<String>,
    unix_users: Vec<String>,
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
    let identity: Identity =
        match Box::pin(client.caller().call(&request, Repeat::Idempotent, deadline)).await {
            // The submission itself reports a problem with the credentials.
            Err(CallError::Refused { .. }) => return Ok(SubmitterDefaults::default()),
            response => serde_json::from_slice(&response.context("look up the user")?.body)
                .context("look up the user")?,
        };

    if identity.preset.as_deref() != Some("submitter") {
        return Ok(SubmitterDefaults::default());
    }

    let first = |names: Vec<String>| names.into_iter().find(|name| !name.ends_with("/%"));
    Ok(SubmitterDefaults { role: first(identity.roles), user: first(identity.unix_users) })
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
