//! Errors of the link to the master: why a registration failed or a session ended. They are only logged.

use std::time::Duration;

use reqwest::StatusCode;
use tepui_proto::recordio::RecordError;
use tepui_proto::wire::DecodeError;

use crate::error::format_error_chain;
use crate::security::SecurityError;

/// Why a session did not open, or why it ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    #[error("the agent is not ready to register")]
    NotReady,
    #[error("{}", format_error_chain(.0))]
    Request(reqwest::Error),
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error("rejected with {status}: {body}")]
    Rejected { status: StatusCode, body: String },
    #[error("the response has no stream ID header")]
    NoStreamId,
    #[error("a redirect has no valid location")]
    InvalidRedirect,
    #[error("a master redirects to itself")]
    RedirectToSelf,
    #[error("too many redirects")]
    TooManyRedirects,
    #[error("{address} is the new leader")]
    NewLeader { address: String },
    #[error("the master closed the stream")]
    StreamClosed,
    #[error("failed to read the stream: {}", format_error_chain(.0))]
    Read(reqwest::Error),
    #[error("failed to read the stream: {0}")]
    Framing(RecordError),
    #[error("failed to decode an event: {0}")]
    Decode(DecodeError),
    #[error("{0} before any event; if it rejected this agent, see the master's log")]
    BeforeFirstEvent(Box<LinkError>),
    #[error("failed to get the security policy: {0}")]
    Policy(SecurityError),
    #[error("the agent has received a certificate and reconnects with TLS")]
    SwitchingToTls,
    #[error("the leader responds again, but not on this connection")]
    StaleConnection,
    #[error("the agent left the master")]
    AgentLeft,
    #[error("the agent is stopping")]
    AgentStopping,
}

impl LinkError {
    /// Returns whether the connection may be dead, or waiting for TCP's next retransmission, without being closed.
    pub(super) fn is_silence(&self) -> bool {
        match self {
            Self::Timeout(_) | Self::AgentLeft | Self::StaleConnection => true,
            Self::BeforeFirstEvent(cause) => cause.is_silence(),
            _ => false,
        }
    }

    /// Returns whether the master denied access or the address is not its API, which retrying will not fix.
    pub(super) fn is_permanent(&self) -> bool {
        match self {
            Self::Rejected { status, .. } => matches!(*status, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND),
            Self::BeforeFirstEvent(cause) => cause.is_permanent(),
            _ => false,
        }
    }
}
