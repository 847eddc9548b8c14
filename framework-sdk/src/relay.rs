//! Request relay: clients send requests to a supervised driver through the leader, which authorizes them.
//!
//! The driver opens no port. A request may arrive more than once, also at two generations, so one that changes
//! something should carry an idempotency key.

use std::time::Duration;

use bytes::Bytes;

use crate::operator::tepui_client::new_call;
use crate::operator::{Client, OperatorError};
use crate::tepui::operator::{Call, RelayedMessage, call};
use crate::transport::DRIVER_TOKEN;

/// How long the leader holds each of the two calls.
const RESPONSE_WAIT: Duration = Duration::from_secs(5);
const POLL_WAIT: Duration = Duration::from_secs(3);

impl Client {
    /// Sends a request to a driver. Returns `None` if the driver did not respond in time; it may still have acted.
    pub async fn send_request(&self, request: call::SendRequest) -> Result<Option<Bytes>, OperatorError> {
        let call = Call { send_request: Some(request), ..new_call(call::Type::SendRequest) };
        let mut response =
            self.tepui_waiting(&call, None, RESPONSE_WAIT, self.deadline() + RESPONSE_WAIT).await?;
        Ok(response.relayed.pop().map(|message| message.body.unwrap_or_default()))
    }
}

/// The driver's end of the relay.
#[derive(Clone)]
pub struct RequestReceiver {
    client: Client,
    name: String,
    token: String,
}

impl RequestReceiver {
    /// Creates a receiver from the driver's name and token.
    pub fn new(client: Client, name: &str, token: &str) -> Self {
        Self { client, name: name.to_owned(), token: token.to_owned() }
    }

    /// Returns the waiting requests, or none after a few seconds. The masters do not audit one that is `read_only`, so
    /// the driver must not let it change anything.
    pub async fn receive(&self) -> Result<Vec<RelayedMessage>, OperatorError> {
        self.poll(Vec::new(), POLL_WAIT).await
    }

    /// Sends up to 1,024 responses, each with the ID of its request.
    pub async fn respond(&self, responses: Vec<RelayedMessage>) -> Result<(), OperatorError> {
        if !responses.is_empty() {
            self.poll(responses, Duration::ZERO).await?;
        }
        Ok(())
    }

    async fn poll(
        &self,
        responses: Vec<RelayedMessage>,
        wait: Duration,
    ) -> Result<Vec<RelayedMessage>, OperatorError> {
        let poll_requests = Some(call::PollRequests { name: Some(self.name.clone()), responses });
        let call = Call { poll_requests, ..new_call(call::Type::PollRequests) };
        let token = Some((DRIVER_TOKEN, self.token.as_str()));
        Ok(self.client.tepui_waiting(&call, token, wait, self.client.deadline() + wait).await?.relayed)
    }
}
