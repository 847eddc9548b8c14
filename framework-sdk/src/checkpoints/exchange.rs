//! One request to one master's checkpoint store, and the classification of its response.

use std::time::Duration;

use bytes::Bytes;
use tepui_checkpoints::protocol::{
    self, CHECKSUM_HEADER, MASTER_HEADER, MasterView, RefusalBody, THROTTLED_HEADER,
};
use tepui_checkpoints::{Checksum, MAX_FILE_BYTES, Refusal};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::transport::{Opened, Request, Transport, root_cause};

/// Timeout for the headers of a response to a small request, and for each chunk of its body.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) enum MasterReply {
    Served { master: MasterView, body: Bytes, was_throttled: bool },
    Refused { master: MasterView, refusal: Refusal },
    Denied { status: u16, reason: String },
    OldRelease,
    Failed(String),
}

/// Sends a request. `progress` is set to the time at which each chunk of the response arrives.
pub(super) async fn exchange(
    transport: &Transport,
    address: &str,
    request: &Request,
    progress: &watch::Sender<Instant>,
) -> MasterReply {
    let response = match transport.open(address, request).await {
        Ok(Opened::Stream(response)) => {
            return receive(response, progress)
                .await
                .unwrap_or_else(|error| MasterReply::Failed(error.to_string()));
        }
        Ok(Opened::Answer(response)) => response,
        Err(error) => return MasterReply::Failed(error.to_string()),
    };

    if let Ok(RefusalBody { master, refusal, .. }) = protocol::decode(&response.body) {
        return MasterReply::Refused { master, refusal };
    }
    match response.status {
        status @ (401 | 403) => MasterReply::Denied { status, reason: response.reason() },
        404 => MasterReply::OldRelease,
        307 => MasterReply::Failed("it does not know the credentials".to_owned()),
        status => MasterReply::Failed(format!("{status} {}", response.reason())),
    }
}

async fn receive(
    mut response: reqwest::Response,
    progress: &watch::Sender<Instant>,
) -> Result<MasterReply, Refusal> {
    let failed = |reason: &str| Refusal::Unavailable(format!("failed to read the response: {reason}"));

    let headers = response.headers();
    let master = headers.get(MASTER_HEADER).ok_or_else(|| failed("it does not name the master"))?;
    let master = protocol::decode(master.as_bytes())?;
    let crc32c =
        headers.get(CHECKSUM_HEADER).map(|value| protocol::decode::<u32>(value.as_bytes())).transpose()?;
    let was_throttled = headers.contains_key(THROTTLED_HEADER);

    let bytes = response.content_length().filter(|bytes| *bytes <= MAX_FILE_BYTES);
    let mut body = Vec::with_capacity(bytes.ok_or_else(|| failed("it has no valid length"))? as usize);
    let mut checksum = Checksum::default();
    loop {
        let chunk = timeout(STALL_TIMEOUT, response.chunk()).await.map_err(|_| failed("it has stalled"))?;
        let Some(chunk) = chunk.map_err(|error| failed(&root_cause(&error)))? else { break };
        checksum.update(&chunk);
        body.extend_from_slice(&chunk);
        progress.send_replace(Instant::now());
    }

    if crc32c.is_some_and(|expected| expected != checksum.crc32c) {
        return Err(failed("it does not match its checksum"));
    }
    Ok(MasterReply::Served { master, body: body.into(), was_throttled })
}
