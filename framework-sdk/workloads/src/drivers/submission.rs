//! The submission of a driver, in which those of streams, applications and supervised commands end.

use tepui_proto::final_exit;
use tepui_proto::resources::Resources;
use tepui_sdk::tepui::operator::response::SubmitDriver;
use tepui_sdk::tepui::operator::{DriverSpec, Supervise};
use tepui_streaming::submit::{is_stream, list_identity_changes};

use super::state::find_active;
use crate::error::{Context, ErrorKind, Result, WorkloadError};
use crate::fit;
use crate::requester::Requester;

/// What a request did to a driver.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DriverChange {
    Submitted,
    Updated,
    Unchanged,
    Stopping,
    AlreadyStopping,
    AlreadyStopped,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfActive {
    /// Fails if that driver differs.
    Refuse,
    /// Restarts that driver if it differs.
    Update,
    /// Restarts that driver in any case.
    Restart,
}

pub struct Submitted {
    pub change: DriverChange,
    /// The masters' response, unless a driver was updated or the request was repeated.
    pub receipt: Option<SubmitDriver>,
    pub warnings: Vec<String>,
}

/// Settings that override those of a driver's specification.
#[derive(Default)]
pub struct DriverSettings {
    pub resources: Option<String>,
    pub lease_ms: Option<u64>,
    pub final_exits: Vec<u8>,
    pub supervise: Supervise,
}

impl DriverChange {
    pub fn has_effect(self) -> bool {
        matches!(self, Self::Submitted | Self::Updated | Self::Stopping)
    }
}

impl DriverSettings {
    pub fn apply(&self, spec: &mut DriverSpec) -> Result<()> {
        if let Some(resources) = &self.resources {
            spec.resources = fit::parse_request(resources).context("parse --resources")?.to_proto();
            // Resources that the user has chosen are also the driver's limit.
            spec.labels.retain(|label| label.key() != tepui_proto::driver_limits::KEY);
        }
        spec.lease_ms = self.lease_ms.or(spec.lease_ms);

        if !self.final_exits.is_empty() {
            // A stream's own codes come first. Any others are from its previous submission.
            let label = final_exit::label(&self.final_exits);
            let earlier: Vec<_> = spec.labels.extract_if(.., |other| other.key == label.key).collect();
            spec.labels.extend(earlier.into_iter().next());
            spec.labels.push(label);
        }

        let supervise = spec.supervise.get_or_insert_default();
        supervise.policy = self.supervise.policy.or(supervise.policy);
        supervise.max_restarts = self.supervise.max_restarts.or(supervise.max_restarts);
        supervise.within_ms = self.supervise.within_ms.or(supervise.within_ms);
        supervise.backoff_initial_ms = self.supervise.backoff_initial_ms.or(supervise.backoff_initial_ms);
        supervise.backoff_max_ms = self.supervise.backoff_max_ms.or(supervise.backoff_max_ms);
        supervise.healthy_after_ms = self.supervise.healthy_after_ms.or(supervise.healthy_after_ms);
        Ok(())
    }
}

pub async fn submit(requester: &Requester, spec: &DriverSpec, if_active: IfActive) -> Result<Submitted> {
    let resources = Resources::from_proto(&spec.resources).context("read the driver's resources")?;
    let (change, receipt) = match Box::pin(send(requester, spec, if_active)).await {
        Ok(Some(receipt)) if receipt.created() => (DriverChange::Submitted, Some(receipt)),
        Ok(Some(receipt)) => (DriverChange::Unchanged, Some(receipt)),
        Ok(None) => (DriverChange::Updated, None),
        Err(error) if is_repeated(&error) => (DriverChange::Unchanged, None),
        Err(error) => return Err(error),
    };

    let role = spec.role.as_deref().unwrap_or("*");
    let mut warnings = requester.notices.take();
    warnings.extend(fit::check(&requester.client, "the driver", &resources, role).await);
    Ok(Submitted { change, receipt, warnings })
}

/// Returns whether an earlier attempt of the same request to a resource route has changed the driver.
pub(crate) fn is_repeated(error: &WorkloadError) -> bool {
    error.kind == ErrorKind::Rejected(412)
}

async fn send(requester: &Requester, spec: &DriverSpec, if_active: IfActive) -> Result<Option<SubmitDriver>> {
    let client = &requester.client;
    let create = async || client.submit_driver(spec.clone()).await.map(Some).context("submit the driver");
    let update =
        async || client.update_driver(spec.clone(), None).await.map(|()| None).context("update the driver");

    if if_active == IfActive::Restart
        && let Some(previous) = find_active(client, spec.name()).await?
    {
        // A stream got these warnings when it was prepared.
        if !is_stream(spec) {
            for warning in list_identity_changes(&previous, spec) {
                requester.notices.warn(&warning);
            }
        }
        return update().await;
    }

    // The masters compare it with the active driver, because clients see that with its passwords redacted.
    let conflict = match create().await {
        Err(error) if error.kind == ErrorKind::Rejected(409) => error,
        result => return result,
    };
    if if_active == IfActive::Update {
        return match update().await {
            // The driver has ended between the two calls, as it does shortly after a stop.
            Err(error) if error.kind == ErrorKind::Rejected(409) => create().await,
            result => result,
        };
    }

    let is_active = matches!(find_active(client, spec.name()).await, Ok(Some(_)));
    let remedy = if is_active { "; add --replace, or use another name" } else { "" };
    Err(WorkloadError::new(ErrorKind::NameInUse(spec.name().to_owned()), format!("{conflict:#}{remedy}")))
}
