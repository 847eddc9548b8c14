//! Overload protection of the scheduler APIs: takes a request's launches through the launch gate.
//!
//! A delayed request keeps only its body, and is decoded again at its turn: decoded tasks are many times larger.

use std::sync::atomic::{AtomicU64, Ordering};

use hyper::StatusCode;
use hyper::header::{HeaderValue, RETRY_AFTER};
use tepui_http::{HttpError, budget};
use tepui_proto::outcome::ErrorClass;
use tepui_proto::v1::scheduler::Call;
use tepui_proto::v1::scheduler::call::Type;
use tepui_proto::v1::{TaskId, TaskInfo};
use tepui_scheduler_core::master::launch_bytes;
use tepui_std_ext::clock::unix_time_ms;

use crate::http::App;
use crate::replication::launch_gate::{LaunchRequest, LaunchTicket};

/// The SDK of 0.2.0 recognizes the text before the colon.
const OVERLOADED: &str = "the leader is overloaded: too many launches are waiting; \
    the call had no effect and its offers are still outstanding, so retry it or decline them";

/// The gate's decision on one request.
#[derive(Default)]
pub(crate) struct LaunchAdmission {
    pub(crate) ticket: Option<LaunchTicket>,
    /// Whether the request is rejected if it has no ticket.
    may_shed: bool,
}

fn launched_tasks(call: &Call) -> impl Iterator<Item = &TaskInfo> {
    call.accept.iter().flat_map(|accept| &accept.operations).flat_map(|operation| {
        let groups = operation.launch_group.iter().flat_map(|launch| &launch.task_group);
        let single = operation.launch.iter().flat_map(|launch| &launch.task_infos);
        single.chain(groups.flat_map(|group| &group.tasks))
    })
}

impl LaunchAdmission {
    pub(crate) async fn request(
        app: &App,
        stream_id: Option<&str>,
        calls: &[&Call],
        body_bytes: usize,
    ) -> Self {
        // The core rejects calls without a stream ID.
        let Some(stream_id) = stream_id else { return Self::default() };

        let mut request = LaunchRequest { stream_id, task_ids: Vec::new(), launch_bytes: 0, body_bytes };
        let mut named = Vec::new();
        let mut may_shed = true;
        for call in calls {
            for task in launched_tasks(call) {
                request.task_ids.extend(task.task_id.as_ref().map(TaskId::value));
                request.launch_bytes += launch_bytes(task);
            }
            let reconciled = call.reconcile.iter().flat_map(|call| &call.tasks).map(|task| &task.task_id);
            named.extend(
                call.kill.iter().map(|kill| &kill.task_id).chain(reconciled).flatten().map(TaskId::value),
            );
            may_shed &=
                !matches!(call.r#type(), Type::Kill | Type::Acknowledge | Type::AcknowledgeOperationStatus);
        }

        let gate = &app.applied_state.launch_gate;
        gate.expedite(stream_id, &named).await;
        match request.launch_bytes {
            0 => Self::default(),
            _ => Self { ticket: gate.enter(&request), may_shed },
        }
    }

    pub(crate) fn is_delayed(&self) -> bool {
        self.ticket.as_ref().is_some_and(LaunchTicket::is_delayed)
    }

    /// Waits for the request's turn. The decoded calls must have been dropped.
    pub(crate) async fn wait(&mut self) {
        budget::release_call();
        if let Some(ticket) = &mut self.ticket
            && !ticket.wait().await
            && self.may_shed
        {
            self.ticket = None;
        }
    }

    /// # Errors
    /// 429 if the call launches tasks and the request was shed.
    pub(crate) fn check(&self, call: &Call) -> Result<(), HttpError> {
        static LOGGED_SECOND: AtomicU64 = AtomicU64::new(0);
        if self.ticket.is_some() || !self.may_shed || launched_tasks(call).next().is_none() {
            return Ok(());
        }

        let second = unix_time_ms() / 1_000;
        if LOGGED_SECOND.swap(second, Ordering::Relaxed) != second {
            let framework_id = call.framework_id.as_ref().map(|id| id.value());
            tracing::warn!(framework_id, "rejected launches with 429: too many are waiting");
        }
        Err(HttpError::new(StatusCode::TOO_MANY_REQUESTS, OVERLOADED)
            .with_class(ErrorClass::Overloaded)
            .with_header(RETRY_AFTER, HeaderValue::from(1)))
    }
}
