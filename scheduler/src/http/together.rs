//! Batch scheduler API, `POST /tepui/v1/scheduler`: a Tepui extension that carries several Mesos calls of one
//! subscribed framework in one request.
//!
//! The body has one RecordIO record per call. The calls pass the checks of `scheduler_api.rs` in order, as if each had
//! been sent alone. The response lists an outcome for each call that was rejected or caused a warning.

use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use hyper::StatusCode;
use tepui_proto::MediaType;
use tepui_proto::recordio::{Decoder, RecordError};
use tepui_proto::tepui::scheduler::Answer;
use tepui_proto::tepui::scheduler::answer::Outcome;
use tepui_proto::v1::scheduler::Call;
use tepui_proto::v1::scheduler::call::Type;
use tepui_scheduler_core::Reply;

use crate::http::auth::Principal;
use crate::http::error::{Refusal, empty};
use crate::http::{App, admission, answer, redirect, scheduler_api};
use crate::runtime::handle::CALLS_TOGETHER;

/// Bookkeeping for a call that was admitted to the core.
struct LetIn {
    index: u32,
    kind: Type,
    /// The principal that the call is counted for.
    counted: Option<String>,
}

/// Handles one batch from an authenticated principal.
pub(crate) async fn handle(app: &App, request: Request, principal: Principal) -> Result<Response, Refusal> {
    if let Err(elsewhere) = redirect::leading(&app.role.borrow()) {
        return Ok(elsewhere.answer(request.uri()));
    }
    let admitted = admission::post(request, app.limits.body_bytes).await?;
    let headers = &admitted.parts.headers;
    let media = admission::accepted(headers)?;
    let stream_id = admission::header(headers, scheduler_api::STREAM_ID);

    let (mut calls, mut let_in, mut outcomes) = (Vec::new(), Vec::new(), Vec::new());
    let mut early: Option<Refusal> = None;
    for (index, record) in (0..).zip(records(&admitted.body)?) {
        let entered = match &early {
            // The client will retry the rate-limited call, so later calls must not overtake it.
            Some(refusal) => Err(refusal.clone()),
            None => enter(app, admitted.media, &record, &principal),
        };
        match entered {
            Ok((call, kind, counted)) => {
                calls.push(call);
                let_in.push(LetIn { index, kind, counted });
            }
            Err(refusal) => {
                outcomes.push(refused(index, &refusal));
                if refusal.status() == StatusCode::TOO_MANY_REQUESTS {
                    early = Some(refusal);
                }
            }
        }
    }
    if !calls.is_empty() {
        let replies = app.handle.calls(calls, stream_id, principal).await;
        for principal in let_in.iter().filter_map(|one| one.counted.as_deref()) {
            app.stats.principals.processed(principal);
        }
        let replies = replies.map_err(|_| answer::unavailable())?;
        for (LetIn { index, kind, .. }, reply) in let_in.into_iter().zip(replies) {
            app.stats.answered(kind, &reply);
            outcomes.extend(outcome(index, reply));
        }
        outcomes.sort_by_key(|outcome| outcome.index);
    }
    let mut response = match outcomes.is_empty() {
        true => empty(StatusCode::ACCEPTED),
        false => answer::message(media, &Answer { outcomes }),
    };
    if let Some((name, value)) = early.as_ref().and_then(Refusal::header) {
        response.headers_mut().insert(name, value.clone());
    }
    Ok(response)
}

/// Splits the body into one record per call.
fn records(body: &[u8]) -> Result<Vec<Bytes>, Refusal> {
    let malformed =
        |error: RecordError| Refusal::bad_request(format!("expecting a record for each call: {error}"));
    let mut decoder = Decoder::new(body.len());
    decoder.push(body);
    let mut records = Vec::new();
    while let Some(record) = decoder.next_record().map_err(malformed)? {
        if records.len() == CALLS_TOGETHER as usize {
            return Err(Refusal::bad_request(format!("expecting at most {CALLS_TOGETHER} calls")));
        }
        records.push(record);
    }
    decoder.finish().map_err(malformed)?;
    match records.is_empty() {
        true => Err(Refusal::bad_request("expecting a record for each call, but the body is empty")),
        false => Ok(records),
    }
}

/// Decodes, validates and rate-limits one call.
fn enter(
    app: &App,
    media: MediaType,
    record: &[u8],
    principal: &Principal,
) -> Result<(Call, Type, Option<String>), Refusal> {
    let (call, kind) = scheduler_api::read(media, record, principal)?;
    if matches!(kind, Type::Subscribe | Type::UpdateFramework) {
        let kind = kind.as_str_name();
        return Err(Refusal::bad_request(format!("{kind} needs its own response and must be sent alone")));
    }
    let counted = scheduler_api::let_in(app, &call, kind, principal)?;
    Ok((call, kind, counted))
}

fn refused(index: u32, refusal: &Refusal) -> Outcome {
    Outcome {
        index: Some(index),
        status: Some(refusal.status().as_u16().into()),
        reason: Some(refusal.reason().to_owned()),
    }
}

/// Converts the core's reply to an outcome. Returns `None` if the call was accepted without a warning.
fn outcome(index: u32, reply: Reply) -> Option<Outcome> {
    match reply {
        Reply::Accepted | Reply::Ok | Reply::Operator(_) => None,
        Reply::AcceptedWithWarning(text) => {
            let status = Some(StatusCode::ACCEPTED.as_u16().into());
            Some(Outcome { index: Some(index), status, reason: Some(text) })
        }
        Reply::Rejected { status, reason } => Some(refused(index, &Refusal::from_core(status, reason))),
    }
}
