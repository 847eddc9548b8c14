//! Binary payloads: bytes that follow the frame of their message, which has only their length.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::IDLE_TIMEOUT;
use crate::runtime::batch::MAX_HELD_BYTES;

/// Pings wait behind a payload, so each part of this size counts as a sign of life.
const PART_BYTES: usize = 64 << 10;

/// The binary part of a message. Only authenticated peers may send one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Payload {
    length: usize,
    #[serde(skip)]
    content: Bytes,
}

impl Payload {
    pub(crate) fn new(content: Bytes) -> Self {
        Self { length: content.len(), content }
    }

    /// Writes the content. Call it right after writing the frame.
    pub(crate) async fn write(&self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        stream.write_all(&self.content).await?;
        stream.flush().await
    }

    /// Reads the content, and calls `on_part` as it arrives. Call it right after reading the frame.
    pub(crate) async fn read(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        on_part: impl Fn(),
    ) -> io::Result<Bytes> {
        if self.length > MAX_HELD_BYTES {
            let reason = format!("payload of {} bytes exceeds the limit of {MAX_HELD_BYTES}", self.length);
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }

        let mut content = vec![0; self.length];
        for part in content.chunks_mut(PART_BYTES) {
            timeout(IDLE_TIMEOUT, stream.read_exact(part)).await??;
            on_part();
        }
        Ok(content.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::wire::{read_frame, write_frame};

    #[tokio::test]
    async fn a_payload_follows_its_frame_and_must_be_complete() {
        let content: Bytes = (0..PART_BYTES * 2 + 1).map(|n| (n % 251) as u8).collect();
        let sent = Payload::new(content.clone());
        let mut bytes = Vec::new();
        write_frame(&mut bytes, &sent).await.unwrap();
        sent.write(&mut bytes).await.unwrap();

        let mut stream = bytes.as_slice();
        let received: Payload = read_frame(&mut stream).await.unwrap();
        assert!(received.read(&mut &stream[1..], || {}).await.is_err());
        assert_eq!(received.read(&mut stream, || {}).await.unwrap(), content);

        let huge = Payload { length: MAX_HELD_BYTES + 1, content };
        assert_eq!(huge.read(&mut stream, || {}).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
