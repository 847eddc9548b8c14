//! Exhaustive test of the admission order: every combination of defects in a SUBSCRIBE, in both encodings.
//!
//! The first check that fails determines the response, including its header and the wording of its reason.

use hyper::{HeaderMap, Method};
use tepui_proto::MediaType;
use tepui_proto::basic::{Credentials, authorization};
use tepui_proto::v1::scheduler::Call;

use crate::config::Authentication;
use crate::http::tests::core_fixture::{CoreFixture, encodings};
use crate::http::tests::fixture::{BODY_LIMIT, Fixture, serving, text};
use crate::replication::role::Role;

const PATH: &str = "/api/v1/scheduler?a=%2F&b";
const SUBSCRIBE: &str = r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u","name":"n"}}}"#;
const WITHOUT_NAME: &str = r#"{"type":"SUBSCRIBE","subscribe":{"framework_info":{"user":"u"}}}"#;
const WITHOUT_SUBSCRIBE: &str = r#"{"type":"SUBSCRIBE"}"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MasterState {
    Leader,
    Standby,
    Leaderless,
    Recovering,
    Transferring,
}

impl MasterState {
    const ALL: [MasterState; 5] = [
        MasterState::Leader,
        MasterState::Standby,
        MasterState::Leaderless,
        MasterState::Recovering,
        MasterState::Transferring,
    ];

    fn role(self) -> Role {
        match self {
            MasterState::Leader => serving(),
            MasterState::Standby => Role::Following { leader: Some("b.example:5050".to_owned()) },
            MasterState::Leaderless => Role::Following { leader: None },
            MasterState::Recovering => Role::Recovering,
            MasterState::Transferring => Role::Draining,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AuthCase {
    NotRequired,
    /// Credentials are ignored when authentication is not required.
    NotRequiredButWrong,
    Valid,
    Missing,
    WrongSecret,
    OtherScheme,
    NotBase64,
}

impl AuthCase {
    const ALL: [AuthCase; 7] = [
        AuthCase::NotRequired,
        AuthCase::NotRequiredButWrong,
        AuthCase::Valid,
        AuthCase::Missing,
        AuthCase::WrongSecret,
        AuthCase::OtherScheme,
        AuthCase::NotBase64,
    ];

    fn is_required(self) -> bool {
        !matches!(self, AuthCase::NotRequired | AuthCase::NotRequiredButWrong)
    }

    fn header(self) -> Option<String> {
        match self {
            AuthCase::NotRequired | AuthCase::Missing => None,
            AuthCase::Valid => Some(authorization("alice", "secret")),
            AuthCase::WrongSecret | AuthCase::NotRequiredButWrong => Some(authorization("alice", "guess")),
            AuthCase::OtherScheme => Some("Bearer x".to_owned()),
            AuthCase::NotBase64 => Some("Basic ???".to_owned()),
        }
    }
}

/// Suffixes for valid spellings of the content type.
const VALID_SUFFIXES: [&str; 2] = ["", "; charset=utf-8"];
const INVALID_TYPES: [&str; 5] = ["text/plain", "application/jsonx", "application/recordio", "json", ""];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ContentType {
    Valid(usize),
    Missing,
    Invalid(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Payload {
    Valid,
    Truncated,
    WithoutName,
    WithoutSubscribe,
    TooLong,
}

impl Payload {
    const ALL: [Payload; 5] = [
        Payload::Valid,
        Payload::Truncated,
        Payload::WithoutName,
        Payload::WithoutSubscribe,
        Payload::TooLong,
    ];

    fn bytes(self, media: MediaType) -> Vec<u8> {
        let encoded = |text: &str| {
            let has_media = |(encoding, _): &(MediaType, Vec<u8>)| *encoding == media;
            encodings::<Call>(text).into_iter().find(has_media).unwrap().1
        };
        match self {
            Payload::Valid => encoded(SUBSCRIBE),
            Payload::WithoutName => encoded(WITHOUT_NAME),
            Payload::WithoutSubscribe => encoded(WITHOUT_SUBSCRIBE),
            Payload::Truncated => {
                let mut bytes = encoded(SUBSCRIBE);
                bytes.pop();
                bytes
            }
            Payload::TooLong => vec![b' '; BODY_LIMIT + 1],
        }
    }
}

#[derive(Clone, Debug)]
struct RequestCase {
    auth: AuthCase,
    master: MasterState,
    method: Method,
    content_type: ContentType,
    payload: Payload,
    accept: Option<&'static str>,
    stream_id: bool,
}

/// The status, a required header, and words that the reason must contain.
type ExpectedResponse = (u16, Option<(&'static str, &'static str)>, &'static [&'static str]);

/// Returns the expected response by applying the admission checks in order.
fn expected(request: &RequestCase, media: MediaType) -> ExpectedResponse {
    const TYPES: &[&str] = &["'Content-Type'", "application/json", "application/x-protobuf"];
    if !matches!(request.auth, AuthCase::NotRequired | AuthCase::NotRequiredButWrong | AuthCase::Valid) {
        let challenge = ("www-authenticate", "Basic realm=\"mesos-master-scheduler\"");
        return (401, Some(challenge), &["authentication"]);
    }
    match request.master {
        MasterState::Leader => {}
        MasterState::Standby => {
            let location = "//b.example:5050/api/v1/scheduler?a=%2F&b";
            return (307, Some(("location", location)), &[]);
        }
        MasterState::Leaderless => return (503, Some(("retry-after", "1")), &["no leading master"]),
        MasterState::Recovering => return (503, Some(("retry-after", "1")), &["recovering"]),
        MasterState::Transferring => return (503, Some(("retry-after", "1")), &["transferring leadership"]),
    }
    if request.method != Method::POST {
        return (405, Some(("allow", "POST")), &["POST"]);
    }
    match request.content_type {
        ContentType::Missing => return (400, None, &["'Content-Type'"]),
        ContentType::Invalid(_) => return (415, None, TYPES),
        ContentType::Valid(_) => {}
    }
    match (request.payload, media) {
        (Payload::Valid, _) => {}
        (Payload::TooLong, _) => return (413, None, &["4096 bytes"]),
        (Payload::Truncated, MediaType::Json) => {
            return (400, None, &["mesos.v1.scheduler.Call", "JSON", "line 1"]);
        }
        (Payload::Truncated, MediaType::Protobuf) => {
            return (400, None, &["mesos.v1.scheduler.Call", "protobuf"]);
        }
        (Payload::WithoutName, _) => return (400, None, &["'subscribe.framework_info.name'"]),
        (Payload::WithoutSubscribe, _) => return (400, None, &["'subscribe'"]),
    }
    if request.accept == Some("text/html, application/json;q=0") {
        return (406, None, &["'Accept'", "application/json", "application/x-protobuf"]);
    }
    if request.stream_id {
        return (400, None, &["'Mesos-Stream-Id'"]);
    }
    let chosen = match request.accept {
        Some("application/x-protobuf") => "application/x-protobuf",
        _ => "application/json",
    };
    (200, Some(("content-type", chosen)), &[])
}

#[tokio::test]
async fn the_first_failing_check_determines_the_response() {
    let (mut failures, mut sent, mut accepted) = (Vec::new(), 0, 0);
    for auth in AuthCase::ALL {
        for master in MasterState::ALL {
            let credentials = Credentials::parse("alice secret").unwrap();
            let authentication =
                Authentication { frameworks: auth.is_required(), credentials, ..Default::default() };
            let world = CoreFixture::new(Fixture::with_auth(master.role(), authentication));
            for request in requests(auth, master) {
                for media in [MediaType::Json, MediaType::Protobuf] {
                    sent += 1;
                    let (status, header, words) = expected(&request, media);
                    let response = send(&world, &request, media).await;
                    let actual = response.status().as_u16();
                    let headers = response.headers().clone();
                    let reason = if actual == 200 { String::new() } else { text(response).await };
                    accepted += usize::from(actual == 200);
                    let reason_ok = words.iter().all(|word| reason.contains(word));
                    let header_ok = header.is_none_or(|(name, value)| {
                        headers.get(name).is_some_and(|actual| actual.as_bytes() == value.as_bytes())
                    });
                    if actual != status
                        || !reason_ok
                        || !header_ok
                        || !is_well_formed(actual, &headers, &reason)
                    {
                        failures.push(format!(
                            "{request:?} in {media}: {actual} {headers:?} {reason:?}, not {status} with {header:?} and {words:?}"
                        ));
                    }
                }
            }
        }
    }
    assert!(
        failures.is_empty(),
        "{} of {sent}:\n{}",
        failures.len(),
        failures[..failures.len().min(20)].join("\n")
    );
    assert!(sent > 20_000 && accepted > 20, "{accepted} of {sent} were accepted");
}

fn requests(auth: AuthCase, master: MasterState) -> Vec<RequestCase> {
    let kinds = (0..VALID_SUFFIXES.len())
        .map(ContentType::Valid)
        .chain([ContentType::Missing])
        .chain((0..INVALID_TYPES.len()).map(ContentType::Invalid));
    let mut requests = Vec::new();
    for content_type in kinds {
        for method in [Method::POST, Method::GET, Method::PUT, Method::DELETE] {
            for payload in Payload::ALL {
                for accept in [None, Some("application/x-protobuf"), Some("text/html, application/json;q=0")]
                {
                    for stream_id in [false, true] {
                        let method = method.clone();
                        requests.push(RequestCase {
                            auth,
                            master,
                            method,
                            content_type,
                            payload,
                            accept,
                            stream_id,
                        });
                    }
                }
            }
        }
    }
    requests
}

async fn send(world: &CoreFixture, request: &RequestCase, media: MediaType) -> axum::response::Response {
    let kind = match request.content_type {
        ContentType::Missing => None,
        ContentType::Invalid(index) => Some(INVALID_TYPES[index].to_owned()),
        ContentType::Valid(0) => Some(media.as_str().to_owned()),
        ContentType::Valid(index) => {
            Some(format!("{}{}", media.as_str().to_uppercase(), VALID_SUFFIXES[index]))
        }
    };
    let auth = request.auth.header();
    let mut headers: Vec<(&str, &str)> = Vec::new();
    headers.extend(kind.as_deref().map(|kind| ("content-type", kind)));
    headers.extend(auth.as_deref().map(|auth| ("authorization", auth)));
    headers.extend(request.accept.map(|accept| ("accept", accept)));
    headers.extend(request.stream_id.then_some(("Mesos-Stream-Id", "x")));
    world.fixture.send(request.method.clone(), PATH, &headers, request.payload.bytes(media)).await
}

/// Checks the properties that every response with this status must have.
fn is_well_formed(status: u16, headers: &HeaderMap, reason: &str) -> bool {
    let kind = headers.get("content-type").map(|kind| kind.to_str().unwrap());
    match status {
        200 => headers.contains_key("mesos-stream-id") && !headers.contains_key("content-length"),
        307 => kind.is_none() && reason.is_empty(),
        _ => kind == Some("text/plain") && !reason.is_empty() && !headers.contains_key("mesos-stream-id"),
    }
}
