//! Commit notices: append requests without entries, which only tell a follower the new commit index.
//!
//! Openraft sends one after every commit. That doubles the messages, and the next entries wait for its response. So a
//! notice is held briefly, and dropped if a later request, which has the same commit index or a higher one, is ready by
//! then. No response is made up for it, so it proves no contact with the follower.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout_at};

use crate::types::TypeConfig;

type Requests = BoxStream<'static, AppendEntriesRequest<TypeConfig>>;

/// Holds each notice for up to `delay`. The first request of a stream is a heartbeat or a probe, and is never held.
pub(super) fn delay_commit_notices(requests: Requests, delay: Duration) -> Requests {
    let delayed = stream::unfold((requests.fuse(), true), move |(mut requests, is_first)| async move {
        let mut request = requests.next().await?;

        let deadline = Instant::now() + delay;
        while !is_first && request.entries.is_empty() {
            let Ok(Some(later)) = timeout_at(deadline, requests.next()).await else { break };
            request = later;
        }
        Some((request, (requests, false)))
    });
    delayed.boxed()
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use tokio::time::sleep_until;

    use super::*;
    use crate::types::{RaftEntry, Vote, log_id};

    /// Takes the time, the commit index and the number of entries of each request, and when their stream ends. Returns
    /// the time and the commit index of each request that is sent.
    async fn send(requests: &[(u64, u64, u64)], end_ms: u64) -> Vec<(u128, u64)> {
        let start = Instant::now();
        let at = move |ms| start + Duration::from_millis(ms);
        let input = stream::iter(requests.to_vec()).then(move |(ms, committed, count)| async move {
            sleep_until(at(ms)).await;
            let entry = |index| RaftEntry { log_id: log_id(1, 1, index), payload: EntryPayload::Blank };
            AppendEntriesRequest::<TypeConfig> {
                vote: Vote::new_committed(1, 1),
                prev_log_id: None,
                entries: (0..count).map(entry).collect(),
                leader_commit: Some(log_id(1, 1, committed)),
            }
        });
        let end = stream::once(sleep_until(at(end_ms))).flat_map(|()| stream::empty());

        let sent = delay_commit_notices(input.chain(end).boxed(), Duration::from_millis(15));
        sent.map(|request| (start.elapsed().as_millis(), request.leader_commit.unwrap().index))
            .collect()
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn entries_replace_a_notice() {
        assert_eq!(send(&[(0, 0, 1), (2, 1, 0), (9, 2, 1)], 100).await, [(0, 0), (9, 2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_latest_notice_is_sent_at_the_deadline_of_the_first() {
        assert_eq!(
            send(&[(0, 0, 2), (2, 1, 0), (9, 2, 0), (50, 3, 1)], 100).await,
            [(0, 0), (17, 2), (50, 3)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_is_not_held_and_the_end_of_the_stream_releases_a_notice() {
        assert_eq!(send(&[(0, 0, 0), (2, 1, 0)], 5).await, [(0, 0), (5, 1)]);
    }
}
