//! The check of a job's secrets before its submission, restart or rollback. Otherwise only an agent would find a
//! missing one, after an instance has been stopped.

use anyhow::{bail, ensure};
use serde_json::{Value, json};
use tepui_http::auth::CAN_I_PATH;
use tepui_http::secrets::{SECRETS_PATH, SecretInfo};
use tepui_jobs::job_file::JobFile;
use tepui_jobs_core::Command;
use tepui_jobs_core::spec::JobKind;

use super::target::JobHandle;
use crate::api;
use crate::args::ClientArgs;
use crate::output::print_status;
use crate::refusal::Refusal;

/// Refuses the update of a service with a secret that does not exist. A new job only gets a warning, because its
/// secrets may be set afterwards.
pub(super) async fn check(args: &ClientArgs, job: &JobHandle, file: &JobFile) -> anyhow::Result<()> {
    let mut wanted: Vec<_> = file.spec.task.list_secrets().collect();
    if wanted.is_empty() {
        return Ok(());
    }

    let role = job.driver.role();
    let Some(visible) = list_visible(args, job).await else { return Ok(()) };
    wanted.retain(|(_, name)| visible.iter().all(|secret| secret.name != *name));

    for (key, name) in wanted {
        let is_complete = is_list_complete(args, job, &visible).await;
        let doubt = if is_complete { "" } else { " that you may list" };
        let message = file.add_line(&format!(
            "{key}: role {role} has no secret {name}{doubt}; correct the name, or use `tepui secret set`"
        ));

        let is_certain = is_complete && file.spec.kind == JobKind::Service;
        if is_certain && job.find_status(None).await?.is_some() {
            bail!(Refusal::invalid(message).with_key(key.to_string()));
        }
        print_status(&format!("warning: {message}"));
    }
    Ok(())
}

/// Refuses the restart or the rollback of a service with a secret that has been deleted.
pub(super) async fn check_stored(
    args: &ClientArgs,
    job: &JobHandle,
    command: &Command,
) -> anyhow::Result<()> {
    let Some(status) = job.find_status(Some(0)).await? else { return Ok(()) };
    let is_rollback = matches!(command, Command::Rollback { .. });
    let wanted = if is_rollback { &status.rollback_secrets } else { &status.secrets };
    let action = if is_rollback { "rolled back" } else { "restarted" };
    if wanted.is_empty() {
        return Ok(());
    }

    let role = job.driver.role();
    let Some(visible) = list_visible(args, job).await else { return Ok(()) };
    for name in wanted.iter().filter(|name| visible.iter().all(|secret| secret.name != **name)) {
        ensure!(
            !is_list_complete(args, job, &visible).await,
            "job {} was not {action}: role {role} has no secret {name}; use `tepui secret set`",
            job.name
        );
        print_status(&format!(
            "warning: role {role} has no secret {name} that you may list; use `tepui secret set`"
        ));
    }
    Ok(())
}

/// Returns the secrets of the job's role that the user may list. The change itself reports masters that do not respond.
async fn list_visible(args: &ClientArgs, job: &JobHandle) -> Option<Vec<SecretInfo>> {
    let mut visible = api::get::<Vec<SecretInfo>>(args, SECRETS_PATH).await.ok()?;
    visible.retain(|secret| secret.role == job.driver.role());
    Some(visible)
}

/// The list is also empty for a user who may use the role's secrets, but not list them.
async fn is_list_complete(args: &ClientArgs, job: &JobHandle, visible: &[SecretInfo]) -> bool {
    if !visible.is_empty() {
        return true;
    }

    let request = json!({"action": "list_secrets", "object": job.driver.role()});
    let decision = Box::pin(api::post::<Value>(args, CAN_I_PATH, &request)).await;
    decision.is_ok_and(|decision| decision["allowed"] == true)
}
