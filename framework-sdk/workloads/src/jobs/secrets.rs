//! The check of a job's secrets before its submission, restart or rollback. Otherwise only an agent would find a
//! missing one, after an instance has been stopped. The change itself reports masters that do not respond.

use tepui_jobs::job_file::JobFile;
use tepui_jobs_core::Command;
use tepui_jobs_core::spec::JobKind;

use super::scope::JobHandle;
use crate::api;
use crate::error::{Result, WorkloadError, require};
use crate::requester::Requester;

/// Refuses the update of a service with a secret that does not exist. A new job only gets a warning, because its
/// secrets may be set afterwards.
pub(super) async fn check(requester: &Requester, job: &JobHandle, file: &JobFile) -> Result<()> {
    let mut wanted: Vec<_> = file.spec.task.list_secrets().collect();
    if wanted.is_empty() {
        return Ok(());
    }

    let role = job.driver.role();
    let Ok(visible) = api::list_secrets(&requester.client, role).await else { return Ok(()) };
    wanted.retain(|(_, name)| visible.iter().all(|secret| secret != name));

    for (key, name) in wanted {
        let is_complete = is_list_complete(requester, role, &visible).await;
        let doubt = if is_complete { "" } else { " that you may list" };
        let message = file.add_line(&format!(
            "{key}: role {role} has no secret {name}{doubt}; correct the name, or use `tepui secret set`"
        ));

        let is_certain = is_complete && file.spec.kind == JobKind::Service;
        if is_certain && job.find_status(None).await?.is_some() {
            return Err(WorkloadError::invalid(message).with_key(key.to_string()));
        }
        requester.notices.warn(&message);
    }
    Ok(())
}

/// Refuses the restart, the rollback or the trigger of a job with a secret that has been deleted.
pub(super) async fn check_stored(requester: &Requester, job: &JobHandle, command: &Command) -> Result<()> {
    let Some(status) = job.find_status(Some(0)).await? else { return Ok(()) };
    let is_rollback = matches!(command, Command::Rollback { .. });
    let wanted = if is_rollback { &status.rollback_secrets } else { &status.secrets };
    let action = match command {
        Command::Rollback { .. } => "rolled back",
        Command::Trigger { .. } => "triggered",
        _ => "restarted",
    };
    if wanted.is_empty() {
        return Ok(());
    }

    let role = job.driver.role();
    let Ok(visible) = api::list_secrets(&requester.client, role).await else { return Ok(()) };
    for name in wanted.iter().filter(|name| !visible.contains(name)) {
        require!(
            !is_list_complete(requester, role, &visible).await,
            Invalid,
            "job {} was not {action}: role {role} has no secret {name}; use `tepui secret set`",
            job.name
        );
        let message = format!("role {role} has no secret {name} that you may list; use `tepui secret set`");
        requester.notices.warn(&message);
    }
    Ok(())
}

async fn is_list_complete(requester: &Requester, role: &str, visible: &[String]) -> bool {
    !visible.is_empty() || api::may_list_secrets(&requester.client, role).await
}
