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
use super::journal::{Busy, Journal};

/// Maximum number of concurrent senders. Further ones wait in the listen backlog.
const MAX_SENDERS: usize = 64;
/// Idle timeout of a sender's connection.
const SILENCE: Duration = Duration::from_secs(10 * 60);

/// Accepts senders for as long as it is polled.
pub(super) async fn serve(listener: &TcpListener, journal: &Journal) -> std::io::Error {
    let mut senders = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if senders.len() < MAX_SENDERS => match accepted {
                Ok((stream, peer)) => {
                    let journal = journal.clone();
                    senders.spawn(async move {
                        let end = listen(stream, &journal).await;
                        info!(%peer, ?end, "sender disconnected");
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

async fn listen(mut stream: TcpStream, journal: &Journal) -> std::io::Result<u64> {
    let (mut heard, mut written) = (Vec::new(), 0u64);
    loop {
        // A sender whose host died never closes the connection.
        let Ok(read) = timeout(SILENCE, stream.read_buf(&mut heard)).await else { return Ok(written) };
        let ended = read? == 0;
        // A last line without a newline may be an incomplete record.
        let whole = heard.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        if whole > 0 {
            let rest = heard.split_off(whole);
            let lines = std::mem::replace(&mut heard, rest);
            match block::encode(None, &lines) {
                Ok((block, records)) => {
                    if records > 0 {
                        write(journal, block).await;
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
        if ended {
            return Ok(written);
        }
        if heard.len() > MAX_REQUEST_BYTES {
            stream.write_all(b"error: a record is too long\n").await?;
            return Ok(written);
        }
    }
}

/// Retries until the block is persisted. The socket is not read meanwhile, which applies back-pressure to the sender.
async fn write(journal: &Journal, block: Vec<u8>) {
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    loop {
        match journal.write(block.clone()).await {
            Ok(()) => return,
            Err(Busy::Ending) => std::future::pending().await,
            Err(reason) => debug!(%reason, "write failed; applying back-pressure to the sender"),
        }
        tokio::time::sleep(backoff.next(rand::random())).await;
    }
}
