//! Checkpoint transfers: streams HTTP bodies to and from the disk. No thread waits for the network.

use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, stream};
use tepui_checkpoints::local::{CopyReader, WriteOrigin};
use tepui_checkpoints::{Checksum, FileId, MAX_FILE_BYTES, Refusal, StoreRecord};
use tepui_http::request::next_chunk;
use tepui_std_ext::sync::lock;
use tokio::time::{Instant, timeout_at};

use super::disk::CheckpointDisk;
use super::store::{CheckpointStore, run_blocking};

/// A file is synced whenever this much of it has arrived.
const STEP_BYTES: u64 = 2 << 20;
/// A file up to this size is received before it is admitted, and then written in one go.
const SMALL_FILE_BYTES: u64 = 64 << 10;
/// Smaller steps do not queue behind those of large files.
const LARGE_STEP_BYTES: u64 = 512 << 10;
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_BYTES_PER_SECOND: u64 = 32 << 10;

impl CheckpointStore {
    /// Stores a client's file durably, and returns whether the rate bound has delayed it.
    pub(crate) async fn upload(
        &self,
        file: &FileId,
        record: StoreRecord,
        checksum: Checksum,
        body: &mut Body,
    ) -> Result<bool, Refusal> {
        // A client that waits at a bound repeats its write. That must not use up its rate.
        let driver = file.store().driver();
        let cost = if self.local.has_intact(file) { 0 } else { checksum.bytes.min(MAX_FILE_BYTES) };
        let admission = lock(&self.rate).admit(driver, cost, self.started_at.elapsed());

        let is_throttled = admission != Ok(Duration::ZERO);
        if is_throttled {
            self.throttled_writes.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(admission?).await;
        }

        let result = self.receive(file.clone(), Some(record), checksum, body).await;
        if let Err(Refusal::Full(_)) = result {
            self.full_writes.fetch_add(1, Ordering::Relaxed);
            lock(&self.rate).refund(driver, cost);
        }
        result.map(|()| is_throttled)
    }

    /// Writes a body to the disk: for a client of the store with `record`, or else as a repair.
    pub(super) async fn receive(
        &self,
        file: FileId,
        record: Option<StoreRecord>,
        checksum: Checksum,
        body: &mut Body,
    ) -> Result<(), Refusal> {
        let mut body = TimedBody::new(body);
        let whole = if checksum.bytes <= SMALL_FILE_BYTES { Some(body.read_step().await?) } else { None };

        let begun = self.with_local(move |local, catalog, now| {
            let origin = record.as_ref().map_or(WriteOrigin::Repair, WriteOrigin::Client);
            match (local.begin_write(&file, checksum, origin, catalog, now)?, whole) {
                (Some(writer), Some(chunks)) => writer.commit(&chunks).map(|()| None),
                (writer, _) => Ok(writer.map(OpenFile::new)),
            }
        });
        let Some(mut writer) = begun.await? else { return Ok(()) };

        loop {
            let offset = body.received;
            let chunks = body.read_step().await?;
            let is_large = body.received - offset >= LARGE_STEP_BYTES;
            let _turn = if is_large { self.large_steps.acquire().await.ok() } else { None };

            if chunks.is_empty() || body.received >= checksum.bytes {
                return run_blocking(move || writer.into_inner().commit(&chunks)).await;
            }
            writer = run_blocking(move || writer.into_inner().write_step(&chunks).map(OpenFile::new)).await?;
        }
    }

    /// Returns this master's copy. The body is cut short if the copy turns out to be corrupt.
    pub(crate) async fn download(&self, file: FileId) -> Result<(Checksum, Body), Refusal> {
        let opened = self.with_local(move |local, _, _| {
            let mut reader = local.read(&file)?;
            if reader.was_corrupt() {
                // A body that is cut short again would not tell the client why.
                local.verify(&file)?;
            }
            let first = reader.read_chunk()?;
            Ok((reader.checksum(), first, (!reader.is_finished()).then(|| OpenFile::new(reader))))
        });

        let (checksum, first, rest) = opened.await?;
        let Some(reader) = rest else {
            return Ok((checksum, first.into()));
        };
        let chunks = stream::iter([Ok(first)]).chain(stream::try_unfold(reader, read_next));
        Ok((checksum, Body::from_stream(chunks)))
    }
}

/// An open copy in an async task. Dropping one may delete it or free its blocks, which is left to a blocking thread.
pub(super) struct OpenFile<T: Send + 'static>(Option<T>);

type OpenReader = OpenFile<CopyReader<CheckpointDisk>>;

impl<T: Send + 'static> OpenFile<T> {
    pub(super) fn new(file: T) -> Self {
        Self(Some(file))
    }

    fn into_inner(mut self) -> T {
        self.0.take().expect("the file is taken only by consuming its holder")
    }
}

impl<T: Send + 'static> Drop for OpenFile<T> {
    fn drop(&mut self) {
        if let Some(file) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn_blocking(move || drop(file));
        }
    }
}

pub(super) async fn read_next(reader: OpenReader) -> Result<Option<(Vec<u8>, OpenReader)>, Refusal> {
    run_blocking(move || {
        let mut reader = reader.into_inner();
        if reader.is_finished() {
            return Ok(None);
        }
        Ok(Some((reader.read_chunk()?, OpenFile::new(reader))))
    })
    .await
}

/// Discards the rest of a body, because a client that is still sending would miss the response.
pub(crate) async fn drain(body: &mut Body) {
    let mut body = TimedBody::new(body);
    while body.received <= MAX_FILE_BYTES && matches!(body.read_chunk().await, Ok(Some(_))) {}
}

/// A body that may neither stall nor trickle, so that it cannot hold its reserved room forever.
struct TimedBody<'a> {
    body: &'a mut Body,
    started_at: Instant,
    received: u64,
}

impl<'a> TimedBody<'a> {
    fn new(body: &'a mut Body) -> Self {
        Self { body, started_at: Instant::now(), received: 0 }
    }

    async fn read_step(&mut self) -> Result<Vec<Bytes>, Refusal> {
        let end = self.received + STEP_BYTES;
        let mut chunks = Vec::new();
        while self.received < end
            && let Some(chunk) = self.read_chunk().await?
        {
            chunks.push(chunk);
        }
        Ok(chunks)
    }

    async fn read_chunk(&mut self) -> Result<Option<Bytes>, Refusal> {
        let earned = self.started_at + Duration::from_secs(self.received / MIN_BYTES_PER_SECOND);
        let chunk = timeout_at(earned.min(Instant::now()) + STALL_TIMEOUT, next_chunk(self.body))
            .await
            .map_err(|_| Refusal::Unavailable("the transfer has stalled".to_owned()))?
            .map_err(|error| Refusal::Unavailable(error.reason().to_owned()))?;

        self.received += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        Ok(chunk)
    }
}
