//! The check of a job's secrets before its submission. Otherwise only an agent would find a misspelled name, after an
//! update has stopped an instance.

use anyhow::ensure;
use tepui_http::secrets::{SECRETS_PATH, SecretInfo};
use tepui_jobs::job_file::JobFile;
use tepui_jobs_core::spec::JobKind;

use super::target::JobHandle;
use crate::api;
use crate::args::ClientArgs;
use crate::output::print_status;

/// Refuses the update of a service with a secret that does not exist. A new job only gets a warning, because its
/// secrets may be set afterwards.
pub(super) async fn check(args: &ClientArgs, job: &JobHandle, file: &JobFile) -> anyhow::Result<()> {
    let task = &file.spec.task;
    let mut wanted = Vec::new();
    for (index, binding) in task.secrets.iter().enumerate() {
        wanted.push((format!("secrets[{index}]"), binding.split(',').next().unwrap_or_default()));
    }
    wanted.extend(task.image_secret.as_deref().map(|name| ("image_secret".to_owned(), name)));
    if wanted.is_empty() {
        return Ok(());
    }

    // The submission reports masters that do not respond.
    let role = job.driver.role();
    let Ok(mut visible) = api::get::<Vec<SecretInfo>>(args, SECRETS_PATH).await else { return Ok(()) };
    visible.retain(|secret| secret.role == role);
    wanted.retain(|(_, name)| visible.iter().all(|secret| secret.name != *name));

    for (key, name) in wanted {
        // The list is also empty for a user who may use the role's secrets, but not list them.
        let doubt = if visible.is_empty() { " that you may list" } else { "" };
        let message = file.add_line(&format!(
            "{key}: role {role} has no secret {name}{doubt}; correct the name, or use `tepui secret set`"
        ));

        let is_certain = !visible.is_empty() && file.spec.kind == JobKind::Service;
        ensure!(!is_certain || job.find_status(None).await?.is_none(), message);
        print_status(&format!("warning: {message}"));
    }
    Ok(())
}
