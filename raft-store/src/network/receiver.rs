//! Snapshot receiver: appends incoming chunks to a temporary file and resumes an interrupted transfer where it stopped.
//!
//! There is at most one such file, and its size is bounded. It is returned only after verification; the caller installs
//! it.

use std::fs::{File, remove_file};
use std::io::Write;
use std::path::PathBuf;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use axum::body::{Body, BodyDataStream, Bytes};
use axum::http::StatusCode;
use futures::StreamExt;
use tokio::sync::Mutex;

use super::MAX_SNAPSHOT;
use super::server::{Failure, bad_request, on_disk, unavailable};
use super::wire::{Label, Message, SnapshotHead};
use crate::config::NodeId;
use crate::snapshot::{SnapshotFile, Snapshots};
use crate::space::Floor;
use crate::types::Vote;

/// Bytes between syncs. One large sync at the end would delay the log's syncs.
const PORTION: u64 = 4 << 20;
/// Idle timeout of a transfer, so that a dead sender does not block other senders.
const SILENCE: Duration = Duration::from_secs(10);
/// Minimum interval between warnings about disk space.
const SAY_AGAIN: Duration = Duration::from_secs(10);

/// Receives one snapshot at a time.
pub(super) struct Receiver {
    snapshots: Snapshots,
    /// Locked during a transfer.
    partial: Mutex<Option<Partial>>,
    /// When the lack of disk space was last logged.
    lack_said: std::sync::Mutex<Option<Instant>>,
}

/// A partially received snapshot.
struct Partial {
    label: Label,
    path: PathBuf,
    held: u64,
}

impl Receiver {
    pub(super) fn new(snapshots: Snapshots) -> Receiver {
        Receiver { snapshots, partial: Mutex::new(None), lack_said: std::sync::Mutex::new(None) }
    }

    /// Returns how many bytes of this snapshot have been received.
    pub(super) fn held(&self, label: &Label) -> u64 {
        let Ok(partial) = self.partial.try_lock() else { return 0 };
        partial.as_ref().filter(|partial| partial.label == *label).map_or(0, |partial| partial.held)
    }

    /// Receives and verifies a snapshot from a peer. The file keeps its temporary name.
    pub(super) async fn receive(&self, from: NodeId, body: Body) -> Result<(Vote, SnapshotFile), Failure> {
        let Ok(mut partial) = self.partial.try_lock() else {
            return Err(unavailable("another snapshot is being received"));
        };
        let mut chunks = body.into_data_stream();
        let (head, first) = read_head(&mut chunks).await?;
        if head.vote.node != from {
            return Err(bad_request("the vote is not the sender's"));
        }
        if head.label.length > MAX_SNAPSHOT {
            let text = format!("snapshot larger than {MAX_SNAPSHOT} bytes");
            return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, text));
        }
        let fits = |p: &Partial| p.label == head.label && p.held == head.offset;
        if head.offset == 0 {
            if let Some(old) = partial.take() {
                // If this fails, the file is removed at the next start.
                drop(on_disk(move || remove_file(old.path)).await);
            }
            *partial = Some(Partial { label: head.label, path: self.snapshots.temporary(), held: 0 });
        } else if !partial.as_ref().is_some_and(fits) {
            return Err(Failure::new(
                StatusCode::CONFLICT,
                format!("cannot resume the transfer at byte {}", head.offset),
            ));
        }
        let Some(current) = partial.as_mut() else { return Err(unavailable("no partial snapshot file")) };
        let floor = self.snapshots.floor();
        if let Err(failure) = take(current, first, chunks, floor).await {
            self.note_lack_of_room(&failure);
            if failure.status == StatusCode::INSUFFICIENT_STORAGE
                && let Some(Partial { path, .. }) = partial.take()
            {
                // Free the space taken by the partial file, which other writers need more.
                drop(on_disk(move || remove_file(path)).await);
            }
            return Err(failure);
        }
        if current.held < head.label.length {
            return Err(bad_request(format!(
                "the snapshot ends after {} of {} bytes",
                current.held, head.label.length
            )));
        }
        let Some(Partial { path, .. }) = partial.take() else {
            return Err(unavailable("no partial snapshot file"));
        };
        let (snapshots, whole) = (self.snapshots.clone(), path.clone());
        let checked = on_disk(move || {
            let checked = snapshots.check(&whole);
            if checked.is_err() {
                // Resuming cannot fix a corrupt file, so the next attempt starts over.
                drop(remove_file(&whole));
            }
            Ok(checked)
        });
        let file = checked.await?.map_err(bad_request)?;
        let (index, bytes) = (file.header.last_index(), head.label.length);
        tracing::info!(from, ?index, bytes, "received a snapshot of the state");
        Ok((head.vote.into(), file))
    }
}

impl Receiver {
    /// Logs a lack of disk space, rate-limited because the sender retries immediately.
    fn note_lack_of_room(&self, failure: &Failure) {
        if failure.status != StatusCode::INSUFFICIENT_STORAGE {
            return;
        }
        let mut said = self.lack_said.lock().unwrap_or_else(PoisonError::into_inner);
        if said.is_none_or(|at| at.elapsed() >= SAY_AGAIN) {
            *said = Some(Instant::now());
            tracing::warn!(error = %failure.text, "not enough disk space to receive a snapshot yet");
        }
    }
}

/// Returns the next chunk of the body, or fails after the idle timeout.
async fn next(chunks: &mut BodyDataStream) -> Result<Option<Bytes>, Failure> {
    match tokio::time::timeout(SILENCE, chunks.next()).await {
        Ok(chunk) => chunk.transpose().map_err(bad_request),
        Err(_) => Err(bad_request(format!("no data received for {} s", SILENCE.as_secs()))),
    }
}

async fn read_head(chunks: &mut BodyDataStream) -> Result<(SnapshotHead, Bytes), Failure> {
    let mut head = Vec::with_capacity(SnapshotHead::SIZE);
    while let Some(mut chunk) = next(chunks).await? {
        let missing = (SnapshotHead::SIZE - head.len()).min(chunk.len());
        head.extend_from_slice(&chunk.split_to(missing));
        if head.len() == SnapshotHead::SIZE {
            return Ok((SnapshotHead::decode(&head).map_err(bad_request)?, chunk));
        }
    }
    Err(bad_request("the snapshot request ends within its header"))
}

/// Appends the body to the file while there is enough free space. Data appended before an error is kept.
async fn take(
    partial: &mut Partial,
    first: Bytes,
    mut chunks: BodyDataStream,
    floor: &Floor,
) -> Result<(), Failure> {
    let path = partial.path.clone();
    let before = floor.clone();
    let missing = partial.label.length.saturating_sub(partial.held);
    let mut file = on_disk(move || {
        before.check_for(missing)?;
        File::options().append(true).create(true).open(path)
    })
    .await?;
    let mut unsynced = 0;
    let mut coming = Some(first);
    while let Some(chunk) = coming {
        let length = chunk.len() as u64;
        if partial.held + length > partial.label.length {
            return Err(bad_request("the snapshot exceeds its declared length"));
        }
        unsynced += length;
        let sync = unsynced >= PORTION;
        let during = floor.clone();
        file = on_disk(move || {
            file.write_all(&chunk)?;
            if sync {
                file.sync_data()?;
                during.check()?;
            }
            Ok(file)
        })
        .await?;
        partial.held += length;
        if sync {
            unsynced = 0;
        }
        coming = next(&mut chunks).await?;
    }
    on_disk(move || file.sync_all()).await
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::codec::{LogIdRecord, StoredMembershipRecord, VoteRecord};
    use crate::config::DiskLimits;
    use crate::log::faults::Faults;
    use crate::snapshot::Header;
    use crate::types::StoredMembership;

    const VOTE: VoteRecord = VoteRecord { term: 3, node: 2, committed: true };

    /// Returns the label and the bytes of another replica's snapshot.
    fn snapshot(dir: &std::path::Path) -> (Label, Vec<u8>) {
        let theirs = Snapshots::open(&dir.join("theirs")).unwrap();
        let header = Header {
            cluster_id: "c".to_owned(),
            last: Some(LogIdRecord { term: 3, node: 2, index: 9 }),
            membership: StoredMembershipRecord::from(&StoredMembership::default()),
        };
        let body = Box::new(|out: &mut dyn Write| out.write_all(&[7; 300_000]));
        let file = theirs.write(&header, body).unwrap();
        (Label::of(&file).unwrap(), std::fs::read(&file.path).unwrap())
    }

    fn body(label: Label, offset: u64, pieces: Vec<io::Result<Bytes>>) -> Body {
        let head = SnapshotHead { vote: VOTE, label, offset }.encode();
        Body::from_stream(futures::stream::iter([Ok(head.into())]).chain(futures::stream::iter(pieces)))
    }

    #[tokio::test]
    async fn an_interrupted_transfer_resumes_where_it_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let (label, bytes) = snapshot(dir.path());
        let receiver = Receiver::new(Snapshots::open(&dir.path().join("ours")).unwrap());
        let piece = |range: std::ops::Range<usize>| Ok(Bytes::copy_from_slice(&bytes[range]));
        let broken = vec![piece(0..100_000), piece(100_000..120_000), Err(io::Error::other("cut"))];
        assert!(receiver.receive(2, body(label, 0, broken)).await.is_err());
        assert_eq!(receiver.held(&label), 120_000);
        assert_eq!(receiver.held(&Label { seal: label.seal ^ 1, ..label }), 0, "another snapshot");

        // Both a gap and an overlap are rejected.
        for wrong in [119_999, 120_001] {
            let refused = receiver.receive(2, body(label, wrong, vec![])).await;
            assert!(matches!(refused, Err(Failure { status: StatusCode::CONFLICT, .. })), "{wrong}");
        }
        let rest = vec![piece(120_000..bytes.len())];
        let Ok((_, file)) = receiver.receive(2, body(label, 120_000, rest)).await else { panic!("rejected") };
        assert_eq!(Label::of(&file).unwrap(), label);
        assert_eq!(receiver.held(&label), 0, "the transfer is complete");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_sender_does_not_block_later_transfers() {
        let dir = tempfile::tempdir().unwrap();
        let (label, bytes) = snapshot(dir.path());
        let receiver = Receiver::new(Snapshots::open(&dir.path().join("ours")).unwrap());
        let head = SnapshotHead { vote: VOTE, label, offset: 0 }.encode();
        let begun = [head, bytes[..100_000].to_vec()].map(|piece| Ok::<_, io::Error>(Bytes::from(piece)));
        let silent = Body::from_stream(futures::stream::iter(begun).chain(futures::stream::pending()));
        assert!(receiver.receive(2, silent).await.is_err());
        let rest = vec![Ok(Bytes::copy_from_slice(&bytes[100_000..]))];
        assert!(receiver.receive(2, body(label, 100_000, rest)).await.is_ok());
    }

    #[tokio::test]
    async fn a_snapshot_that_does_not_fit_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let (label, bytes) = snapshot(dir.path());
        let (ours, told) = (dir.path().join("ours"), dir.path().join("faults"));
        let floor = Floor::new(dir.path(), &DiskLimits::DEFAULT, Faults::told_by(Some(&told)));
        let receiver = Receiver::new(Snapshots::open_above(&ours, floor).unwrap());
        let piece = |range: std::ops::Range<usize>| Ok(Bytes::copy_from_slice(&bytes[range]));
        let broken = vec![piece(0..100_000), Err(io::Error::other("cut"))];
        assert!(receiver.receive(2, body(label, 0, broken)).await.is_err());
        std::fs::write(&told, "free 5").unwrap();
        let rest = || vec![piece(100_000..bytes.len())];
        let refused = receiver.receive(2, body(label, 100_000, rest())).await;
        assert!(matches!(refused, Err(Failure { status: StatusCode::INSUFFICIENT_STORAGE, .. })));
        assert_eq!((receiver.held(&label), std::fs::read_dir(&ours).unwrap().count()), (0, 0));
        // A snapshot that would not fit is rejected before its body is read.
        std::fs::write(&told, format!("free {}", DiskLimits::DEFAULT.full_bytes + label.length - 1)).unwrap();
        let unread = vec![Err(io::Error::other("must not be read"))];
        let refused = receiver.receive(2, body(label, 0, unread)).await;
        assert!(matches!(refused, Err(Failure { status: StatusCode::INSUFFICIENT_STORAGE, .. })));
        std::fs::write(&told, format!("free {}", DiskLimits::DEFAULT.full_bytes + label.length)).unwrap();
        assert!(receiver.receive(2, body(label, 0, vec![piece(0..bytes.len())])).await.is_ok());
    }

    #[tokio::test]
    async fn a_corrupt_or_oversized_snapshot_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let (label, bytes) = snapshot(dir.path());
        let ours = dir.path().join("ours");
        let receiver = Receiver::new(Snapshots::open(&ours).unwrap());
        let mut bad = bytes.clone();
        bad[200_000] ^= 1;
        assert!(receiver.receive(2, body(label, 0, vec![Ok(bad.into())])).await.is_err());
        assert_eq!(receiver.held(&label), 0);
        assert_eq!(std::fs::read_dir(&ours).unwrap().count(), 0);
        let long = vec![Ok(bytes.clone().into()), Ok(Bytes::from_static(b"x"))];
        assert!(receiver.receive(2, body(label, 0, long)).await.is_err());
        assert!(
            receiver.receive(1, body(label, 0, vec![Ok(bytes.clone().into())])).await.is_err(),
            "foreign vote"
        );
        assert!(receiver.receive(2, body(label, 0, vec![Ok(bytes.into())])).await.is_ok());
    }
}
