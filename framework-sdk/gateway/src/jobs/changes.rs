//! The job routes that take a file or change a job: validate, submit, scale, stop and delete.

use schemars::JsonSchema;
use serde::Deserialize;
use tepui_jobs::job_file::JobFile;
use tepui_jobs_core::spec::{JobKind, MAX_SERVICE_COUNT};
use tepui_jobs_core::{Applied, Command};
use tepui_proto::artifact::ArtifactId;
use tepui_workloads::WorkloadError;
use tepui_workloads::api::with_query;
use tepui_workloads::jobs::{self, IfExists, JobOutcome, list_next_runs};

use super::views::{JobChange, JobValidation};
use super::{IF_EXISTS, lookup};
use crate::call::{Call, Reply};
use crate::error::ApiError;

/// The new size of a service.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct JobScale {
    /// The number of instances.
    #[schemars(range(max = MAX_SERVICE_COUNT))]
    count: u32,
}

pub(super) async fn validate(call: Call) -> Result<Reply, ApiError> {
    let JobFile { spec, role, .. } = read_file(&call).await?;
    let kind = if spec.kind == JobKind::Service { "service" } else { "batch" };
    let name = spec.name.clone();

    // A rare schedule takes a long search.
    let next_runs = call.compute(move || Ok(list_next_runs(&spec))).await?;
    Ok(Reply::ok(&JobValidation { name, kind, role, next_runs, warnings: call.requester.notices.take() }))
}

pub(super) async fn submit(call: Call) -> Result<Reply, ApiError> {
    let scope = lookup::select_drivers(&call)?;
    let mut file = read_file(&call).await?;
    let if_exists =
        if call.text(IF_EXISTS.name) == Some("attach") { IfExists::Attach } else { IfExists::Update };
    let outcome = Box::pin(jobs::submit(&scope, &mut file, None, if_exists, &call.request_key())).await?;

    // The next request must know a driver that this one has created.
    let known = Box::pin(scope.list_drivers()).await.unwrap_or_default();
    if known.iter().all(|driver| driver.driver_name() != outcome.job.driver.driver_name()) {
        lookup::forget(&call);
    }

    let change = describe(outcome);
    let audit = format!("job {} in role {}, version {}", change.name, change.role, change.version);
    if !change.changed {
        return Ok(Reply::ok(&change).audit(format!("{audit}, unchanged")));
    }

    let path = format!("/tepui/v1/jobs/{}", change.name);
    let owner = call.text(super::OWNER.name).unwrap_or_default();
    let location = with_query(&path, &[("role", &change.role), ("owner", owner)]);
    Ok(Reply::created(&change, location).audit(audit))
}

pub(super) async fn scale(call: Call) -> Result<Reply, ApiError> {
    let JobScale { count } = call.json()?;
    if count > MAX_SERVICE_COUNT {
        return Err(ApiError::invalid(
            "count",
            &format!("a service has at most {MAX_SERVICE_COUNT} instances"),
        ));
    }

    let reply = apply(&call, Command::Scale { name: call.name().to_owned(), count }).await?;
    Ok(reply.audit(format!("count {count}")))
}

pub(super) async fn stop(call: Call, purge: bool) -> Result<Reply, ApiError> {
    apply(&call, Command::Stop { name: call.name().to_owned(), purge }).await
}

async fn apply(call: &Call, command: Command) -> Result<Reply, ApiError> {
    // A job that is gone is still asked for, because its driver recognizes the retry of a deletion.
    let (job, _) = lookup::find(call, Some(0)).await?;
    let outcome = Box::pin(jobs::change(&call.requester, job, &command, &call.request_key())).await?;
    Ok(Reply::ok(&describe(outcome)))
}

fn describe(JobOutcome { job, applied, attached, warnings }: JobOutcome) -> JobChange {
    let Applied { version, run, changed } = applied;
    JobChange {
        name: job.name,
        role: job.driver.role().to_owned(),
        version,
        run,
        changed,
        attached,
        warnings,
    }
}

async fn read_file(call: &Call) -> Result<JobFile, ApiError> {
    let document = call.document()?;
    let notices = call.requester.notices.clone();
    let mut file = call.compute(move || Ok(document.parse_job(&notices)?)).await?;

    for index in 0..file.spec.task.files.len() {
        let Some(id) = file.spec.task.files[index].source.as_deref().and_then(ArtifactId::from_uri) else {
            continue;
        };
        let key = format!("files[{index}].source");
        let _permit = call.state.download_permits.acquire().await;
        let Some(content) = Box::pin(jobs::download_source(&call.requester, id, &key)).await? else {
            continue;
        };

        let check = move || match file.check_source(index, &content) {
            Ok(()) => Ok(file),
            Err(mistake) => Err(WorkloadError::invalid_key(&key, mistake).into()),
        };
        file = call.compute(check).await?;
    }
    Ok(file)
}
