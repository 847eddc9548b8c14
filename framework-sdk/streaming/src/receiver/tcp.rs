//! TCP ingestion endpoint of a receiver. Each line is a record.
//!
//! After persisting lines, the receiver replies with a line that holds the connection's record count so far, so the
//! sender knows where to resume. There are no sequence numbers, so records may be duplicated.

use std::time::Duration;

use tepui_sdk::backoff::Backoff;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, info};

use super::MAX_REQUEST_BYTES;
use super::block;
use super::wal_writer::{WalHandle, WriteError};

/// Maximum number of concurrent senders. Further ones wait in the listen backlog.
const MAX_SENDERS: usize = 64;
/// Idle timeout of a sender's connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Accepts senders for as long as it is polled.
pub(super) async fn serve(listener: &TcpListener, wal: &WalHandle) -> std::io::Error {
    let mut senders = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if senders.len() < MAX_SENDERS => match accepted {
                Ok((stream, peer)) => {
                    let wal = wal.clone();
                    senders.spawn(async move {
                        let result = serve_connection(stream, &wal).await;
                        info!(%peer, ?result, "sender disconnected");
                    });
                }
                Err(error) => return error,
            },
            Some(ended) = senders.join_next() => if let Err(error) = ended {
                debug!(%error, "sender connection task failed");
            }
        }
    }
}

async fn serve_connection(mut stream: TcpStream, wal: &WalHandle) -> std::io::Result<u64> {
    let (mut buffer, mut written) = (Vec::new(), 0u64);
    loop {
        // A sender whose host died never closes the connection.
        let Ok(read) = timeout(IDLE_TIMEOUT, stream.read_buf(&mut buffer)).await else { return Ok(written) };
        let at_eof = read? == 0;
        // A last line without a newline may be an incomplete record.
        let complete_len = buffer.iter().rposition(|byte| *byte == b'\n').map_or(0, |result| result + 1);
        if complete_len > 0 {
            let rest = buffer.split_off(complete_len);
            let lines = std::mem::replace(&mut buffer, rest);
            match block::encode(None, &lines) {
                Ok((block, records)) => {
                    if records > 0 {
                        write_with_retries(wal, block).await;
                    }
                    written += u64::from(records);
                    stream.write_all(format!("{written}\n").as_bytes()).await?;
                }
                Err(reason) => {
                    stream.write_all(format!("error: {reason}\n").as_bytes()).await?;
                    return Ok(written);
                }
            }
        }
        if at_eof {
            return Ok(written);
        }
        if buffer.len() > MAX_REQUEST_BYTES {
            stream.write_all(b"error: a record is too long\n").await?;
            return Ok(written);
        }
    }
}

/// Retries until the block is persisted. The socket is not read meanwhile, which applies back-pressure to the sender.
async fn write_with_retries(wal: &WalHandle, block: Vec<u8>) {
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    loop {
        match wal.write(block.clone()).await {
            Ok(()) => return,
            Err(WriteError::ShuttingDown) => std::future::pending().await,
            Err(reason) => debug!(%reason, "write failed; applying back-pressure to the sender"),
        }
        tokio::time::sleep(backoff.next(rand::random())).await;
    }
}
