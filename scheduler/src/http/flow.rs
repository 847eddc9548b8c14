//! Chunked response bodies: a large response is rendered on its own thread while it is being sent.
//!
//! Only a few threads render at a time. Each holds a permit for one chunk and then yields it to the next thread in the
//! queue. No thread holds a permit while it waits for its client, so a slow client costs one sleeping thread and two
//! chunks of memory. A client that reads nothing for too long is disconnected.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::StreamExt;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::priority;

/// Chunk size in bytes.
const PIECE: usize = 256 << 10;
/// Buffer capacity: one chunk, plus room for the last write, which overshoots the chunk size.
const ROOM: usize = PIECE + (8 << 10);
/// Maximum number of chunks queued for the client.
const AHEAD: usize = 2;
/// A client that reads nothing for this long is disconnected.
const PATIENCE: Duration = Duration::from_secs(60);

/// Destination of a response body: a memory buffer, or chunks sent to the client.
pub(crate) struct Sink {
    piece: Vec<u8>,
    outlet: Option<Outlet>,
}

enum Outlet {
    Plain(Pieces),
    Packed(GzEncoder<Pieces>),
}

impl Sink {
    /// Creates a sink that buffers the whole body in memory.
    pub(crate) fn memory() -> Sink {
        Sink { piece: Vec::with_capacity(1024), outlet: None }
    }

    /// Returns the buffered bytes.
    pub(crate) fn into_bytes(self) -> Bytes {
        self.piece.into()
    }

    fn flowing(pieces: Pieces, gzip: bool) -> Sink {
        let outlet = if gzip {
            // Each response is read only once, so favor CPU time over compression ratio.
            Outlet::Packed(GzEncoder::new(pieces, Compression::fast()))
        } else {
            Outlet::Plain(pieces)
        };
        Sink { piece: Vec::with_capacity(ROOM), outlet: Some(outlet) }
    }

    fn pass(&mut self) -> io::Result<()> {
        match &mut self.outlet {
            None => Ok(()),
            Some(Outlet::Plain(pieces)) => {
                pieces.send(std::mem::replace(&mut self.piece, Vec::with_capacity(ROOM)).into())
            }
            Some(Outlet::Packed(encoder)) => {
                encoder.write_all(&self.piece)?;
                self.piece.clear();
                if encoder.get_ref().begun {
                    return encoder.get_mut().pass();
                }
                // Flush the first chunk so that the client sees the response start immediately.
                encoder.flush()?;
                encoder.get_mut().last()
            }
        }
    }

    fn finish(mut self) -> io::Result<()> {
        self.pass()?;
        match self.outlet {
            Some(Outlet::Packed(encoder)) => encoder.finish()?.last(),
            _ => Ok(()),
        }
    }
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.piece.extend_from_slice(bytes);
        if self.piece.len() >= PIECE && self.outlet.is_some() { self.pass() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends chunks to the client, releasing the render permit between them.
struct Pieces {
    packed: Vec<u8>,
    /// Whether any chunk has been sent.
    begun: bool,
    reader: mpsc::Sender<Bytes>,
    turns: Arc<Semaphore>,
    turn: Option<OwnedSemaphorePermit>,
    stop: CancellationToken,
    runtime: Handle,
}

impl Pieces {
    fn take_turn(&mut self) -> io::Result<()> {
        let turns = Arc::clone(&self.turns);
        let turn = self.runtime.block_on(turns.acquire_owned());
        self.turn = Some(turn.map_err(|_| gone())?);
        Ok(())
    }

    fn send(&mut self, piece: Bytes) -> io::Result<()> {
        if piece.is_empty() {
            return Ok(());
        }
        (self.turn, self.begun) = (None, true);
        let sent = async {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => Err(gone()),
                sent = tokio::time::timeout(PATIENCE, self.reader.send(piece)) => match sent {
                    Ok(sent) => sent.map_err(|_| gone()),
                    Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut)),
                },
            }
        };
        self.runtime.block_on(sent)?;
        self.take_turn()
    }

    /// Sends the compressed data, unless there is too little of it yet.
    fn pass(&mut self) -> io::Result<()> {
        if self.packed.len() < PIECE / 8 { Ok(()) } else { self.last() }
    }

    fn last(&mut self) -> io::Result<()> {
        let piece = std::mem::take(&mut self.packed);
        self.send(piece.into())
    }
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.packed.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn gone() -> io::Error {
    io::Error::from(io::ErrorKind::BrokenPipe)
}

/// Concurrency limits for rendering and for responses in flight.
#[derive(Clone)]
pub(crate) struct Flows {
    turns: Arc<Semaphore>,
    places: Arc<Semaphore>,
    stop: CancellationToken,
}

impl Flows {
    /// Allows `writers` responses to render at a time and `readers` to be in flight. Cancelling `stop` aborts them all.
    pub(crate) fn new(writers: usize, readers: usize, stop: CancellationToken) -> Flows {
        let semaphore = |count| Arc::new(Semaphore::new(count));
        Flows { turns: semaphore(writers), places: semaphore(readers), stop }
    }

    /// Runs `write` on its own thread to produce a body. Returns `None` if too many responses are in flight. If `write`
    /// fails, the body ends with an error, so that the client cannot mistake it for a complete one.
    pub(crate) fn open<F>(&self, gzip: bool, write: F) -> Option<Body>
    where
        F: FnOnce(&mut Sink) -> io::Result<()> + Send + 'static,
    {
        let place = Arc::clone(&self.places).try_acquire_owned().ok()?;
        let (reader, pieces) = mpsc::channel(AHEAD);
        // Separate from the chunks, whose queue may be full when the writer fails.
        let (report, outcome) = oneshot::channel();
        let mut out = Pieces {
            packed: Vec::new(),
            begun: false,
            reader,
            turns: Arc::clone(&self.turns),
            turn: None,
            stop: self.stop.clone(),
            runtime: Handle::current(),
        };
        let writer = std::thread::Builder::new().name("answer".to_owned()).spawn(move || {
            // Writes, small responses and the log apply thread take priority.
            priority::lower();
            let written = out.take_turn().and_then(|()| {
                let mut sink = Sink::flowing(out, gzip);
                write(&mut sink)?;
                sink.finish()
            });
            if let Err(error) = &written {
                tracing::debug!(%error, "response aborted before it was fully sent");
            }
            // The client may have disconnected already.
            drop(report.send(written));
            drop(place);
        });
        if let Err(error) = writer {
            tracing::warn!(%error, "failed to spawn a thread for a large response");
            return None;
        }
        let pieces = futures::stream::unfold(pieces, async |mut pieces| Some((pieces.recv().await?, pieces)));
        let failure = futures::stream::once(outcome)
            .filter_map(async |outcome| outcome.unwrap_or_else(|_| Err(gone())).err().map(Err));
        Some(Body::from_stream(pieces.map(Ok).chain(failure)))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;
    use http_body_util::BodyExt;

    use super::*;

    const LINES: usize = 160_000;

    fn flows(readers: usize) -> Flows {
        Flows::new(1, readers, CancellationToken::new())
    }

    fn lines(sink: &mut Sink) -> io::Result<()> {
        (0..LINES).try_for_each(|line| writeln!(sink, "line {line}"))
    }

    fn expected() -> Vec<u8> {
        let mut sink = Sink::memory();
        lines(&mut sink).unwrap();
        sink.into_bytes().to_vec()
    }

    #[tokio::test]
    async fn the_body_arrives_intact_with_and_without_gzip() {
        let plain = flows(1).open(false, lines).unwrap().collect().await.unwrap().to_bytes();
        assert_eq!(plain, expected());
        let packed = flows(1).open(true, lines).unwrap().collect().await.unwrap().to_bytes();
        let mut unpacked = Vec::new();
        GzDecoder::new(&packed[..]).read_to_end(&mut unpacked).unwrap();
        assert!(unpacked == expected() && packed.len() < unpacked.len() / 3);
    }

    #[tokio::test]
    async fn a_stalled_client_does_not_block_others() {
        let flows = flows(2);
        let mut slow = flows.open(false, lines).unwrap().into_data_stream();
        slow.next().await.unwrap().unwrap();
        let quick = flows.open(false, lines).unwrap();
        assert!(flows.open(false, lines).is_none(), "a third response exceeds the limit");
        assert_eq!(quick.collect().await.unwrap().to_bytes(), expected());
        let mut rest = 0;
        while let Some(piece) = slow.next().await {
            rest += piece.unwrap().len();
        }
        assert!(rest > 0);
    }

    #[tokio::test]
    async fn a_failed_write_ends_the_body_with_an_error() {
        let fails = |sink: &mut Sink| {
            lines(sink)?;
            Err(io::Error::other("no more"))
        };
        assert!(flows(1).open(false, fails).unwrap().collect().await.is_err());
    }

    #[tokio::test]
    async fn a_failure_is_reported_although_the_queue_is_full() {
        let flows = flows(1);
        let fills_and_fails = |sink: &mut Sink| {
            (0..AHEAD).try_for_each(|_| sink.write_all(&vec![0; PIECE]))?;
            Err(io::Error::other("no more"))
        };
        let unread = flows.open(false, fills_and_fails).unwrap();
        drop(flows.places.acquire().await);
        assert!(unread.collect().await.is_err());
    }

    #[tokio::test]
    async fn a_panic_of_the_writer_ends_the_body_with_an_error() {
        let body = flows(1).open(false, |_| panic!("injected")).unwrap();
        assert!(body.collect().await.is_err());
    }

    #[tokio::test]
    async fn writer_threads_run_at_low_priority() {
        let niceness = |sink: &mut Sink| write!(sink, "{}", rustix::process::getpriority_process(None)?);
        let told = flows(1).open(false, niceness).unwrap().collect().await.unwrap().to_bytes();
        assert_eq!(told, priority::LOWERED.to_string().as_bytes());
        assert_ne!(
            rustix::process::getpriority_process(None).unwrap(),
            priority::LOWERED,
            "only that thread"
        );
    }

    #[tokio::test]
    async fn shutdown_aborts_an_unread_response() {
        let stop = CancellationToken::new();
        let flows = Flows::new(1, 1, stop.clone());
        let unread = flows.open(false, lines).unwrap();
        stop.cancel();
        while flows.places.available_permits() == 0 {
            tokio::task::yield_now().await;
        }
        assert!(unread.collect().await.is_err());
    }
}
