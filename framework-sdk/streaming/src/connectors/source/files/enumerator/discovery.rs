//! Discovery of new input: when the enumerator lists its source in full, and what it does in between.
//!
//! | Source | Full listing | In between |
//! |---|---|---|
//! | Small | For every scan | |
//! | Large, with a watcher | For a hundredth of the time, in case a change has no event | The files that have events |
//! | Large, without one | For a tenth of the time | Nothing |
//! | Idle, in S3 | After a tenth of the idle time | Nothing |

use std::time::{Duration, Instant, SystemTime};

use super::FileEnumerator;
use crate::connectors::source::error::SourceError;
use crate::connectors::source::files::backlog::UnreadFile;
use crate::connectors::source::files::lake;
use crate::connectors::source::files::listing::{Listing, MAX_FILES, reading_order};
use crate::connectors::source::files::reconcile::PAUSE_FACTOR;
use crate::connectors::source::files::watcher::DirectoryWatcher;
use crate::language::job::{Directory, Job};
use crate::storage::position::Position;

/// A directory with more files than this gets a watcher. A user has few `inotify` instances.
const MAX_UNWATCHED_FILES: u64 = 200;
/// Without a watcher, a directory with up to this many files is listed for every scan.
const ALWAYS_LISTED_FILES: usize = 2_000;
/// A watcher is replaced, with a full listing, after this many times the duration of one.
const RENEWAL_FACTOR: u32 = 100;
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// A prefix in S3 is listed less often once it has been idle for this time.
const MIN_IDLE_TIME: Duration = Duration::from_secs(20);
const MAX_IDLE_PAUSE: Duration = Duration::from_secs(10);
/// In S3 it takes several requests to look for a table above the prefix, so that is repeated only after this time.
const TABLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The watcher and the timers of an enumerator.
pub(super) struct Discovery {
    watcher: Option<DirectoryWatcher>,
    /// When the watcher is replaced, or one is tried again.
    renew_at: Instant,
    /// Until then, scans without a watcher use the last listing.
    next_listing_at: Instant,
    /// Until then, scans with a backlog read no events, because each update sorts the backlog.
    next_update_at: Instant,
    /// The index has gone files that do not count as deleted yet.
    awaits_deletions: bool,
    /// When a listing last showed work. `None` if idle time does not slow the listings.
    active_at: Option<Instant>,
}

impl Discovery {
    pub(super) fn new(job: &Job, dir: &Directory, now: Instant) -> Self {
        // A watermark waits only so long for a producer, so a later listing could make its records late.
        let saves_requests = dir.bucket.is_some() && !job.has_batch_interval() && !job.uses_watermark();
        Self {
            watcher: None,
            renew_at: now,
            next_listing_at: now,
            next_update_at: now,
            awaits_deletions: false,
            active_at: saves_requests.then_some(now),
        }
    }
}

impl FileEnumerator {
    /// Updates the index and the backlog, if that is due. Returns whether every file is known to be in the index.
    pub(super) fn discover(
        &mut self,
        position: &Position,
        may_end: bool,
        now: SystemTime,
    ) -> Result<bool, SourceError> {
        let started = Instant::now();
        if let Some(watcher) = &mut self.discovery.watcher
            && started < self.discovery.renew_at
        {
            if !self.backlog.is_empty() && started < self.discovery.next_update_at {
                return Ok(false);
            }

            let mut changes = watcher.list_changes(&self.dir, &self.index, now);
            if let Some(changes) = &mut changes {
                changes.skip_tables(&self.list_unread_tables(position));
            }
            match changes {
                Some(changes) if self.apply_changes(&changes, position, now) => {
                    self.discovery.next_update_at = Instant::now() + started.elapsed() * PAUSE_FACTOR;
                    return Ok(self.postponed.is_none());
                }
                // The index is partly updated, so nothing may be read before a full listing.
                Some(_) => self.discovery.next_listing_at = started,
                None => {}
            }
            self.discovery.renew_at = started;
        }

        self.discovery.watcher = None;
        if started < self.discovery.next_listing_at && !may_end {
            return Ok(false);
        }
        match self.refresh(position, now) {
            // A listing is not atomic: it can miss both names of a file that is just being renamed.
            Err(SourceError::Missing { .. } | SourceError::Changed { .. }) => self.refresh(position, now),
            refreshed => refreshed,
        }
    }

    /// Reconciles a partial listing. Returns `false` after an error, which only a full listing may report.
    fn apply_changes(&mut self, changes: &Listing, position: &Position, now: SystemTime) -> bool {
        let is_waiting =
            self.postponed.is_some() || self.backlog.has_deferred() || self.discovery.awaits_deletions;
        let mut names = changes.scope.iter().flatten();
        if !is_waiting && names.all(|name| self.index.is_current(name, changes.stamp(name))) {
            return true;
        }
        if self.check_ancestors(changes, now).is_err() || self.reconcile(changes, position, now).is_err() {
            return false;
        }

        self.waits.retain(|name, _| self.index.get(name).is_some());
        self.listed_files = self.index.count_present() as u64;
        self.rebuild_backlog();
        self.keep_unsettled(changes);
        self.listed_files <= MAX_FILES as u64
    }

    pub(super) fn check_ancestors(&mut self, listing: &Listing, now: SystemTime) -> Result<(), SourceError> {
        if listing.files.is_empty()
            || self.next_table_check_at.is_some_and(|at| (at - TABLE_CHECK_INTERVAL..at).contains(&now))
        {
            return Ok(());
        }

        lake::check_ancestors(&self.dir, listing)?;
        self.next_table_check_at = self.dir.bucket.is_some().then(|| now + TABLE_CHECK_INTERVAL);
        Ok(())
    }

    pub(super) fn rebuild_backlog(&mut self) {
        let mut unread: Vec<_> = self
            .index
            .present()
            .filter(|(name, file)| !file.done || self.unterminated.contains(*name))
            .filter(|(name, _)| !self.archived.contains(name))
            .collect();
        unread.sort_by_cached_key(|(name, _)| reading_order(name));
        self.backlog
            .replace(unread.into_iter().map(|(name, file)| UnreadFile::new(&self.dir, name, file)).collect());
    }

    /// Returns the watcher for the next full listing, if it should have one.
    pub(super) fn open_watcher(&self) -> Option<DirectoryWatcher> {
        let is_wanted = self.dir.bucket.is_none()
            && !self.source.finite
            && self.discovery.renew_at <= Instant::now()
            && self.index.count_present() as u64 > MAX_UNWATCHED_FILES;
        if is_wanted { DirectoryWatcher::open(&self.dir.path, &self.outputs) } else { None }
    }

    /// Sets the timers after a full listing that took `elapsed`, and is reconciled.
    pub(super) fn record_listing(
        &mut self,
        listing: &Listing,
        watcher: Option<DirectoryWatcher>,
        elapsed: Duration,
    ) {
        let now = Instant::now();
        if watcher.is_some() {
            self.discovery.renew_at = now + MIN_RENEWAL_INTERVAL.max(elapsed * RENEWAL_FACTOR);
        }
        self.discovery.watcher = watcher.filter(|watcher| watcher.is_reliable);
        self.keep_unsettled(listing);

        let is_large = listing.files.len().max(listing.listed_keys) > ALWAYS_LISTED_FILES;
        let mut pause = if is_large { elapsed * PAUSE_FACTOR } else { Duration::ZERO };
        if let Some(active_at) = &mut self.discovery.active_at {
            if self.index.needs_commit || !self.backlog.is_empty() || self.postponed.is_some() {
                *active_at = now;
            }
            pause = pause.max(find_idle_pause(now - *active_at));
        }
        self.discovery.next_listing_at = now + pause;
    }

    fn keep_unsettled(&mut self, listing: &Listing) {
        let Some(watcher) = &mut self.discovery.watcher else { return };
        watcher.keep_unsettled(listing, &self.index);
        self.discovery.awaits_deletions = self.index.gone().any(|(_, entry)| entry.stamp.provisional);
    }
}

fn find_idle_pause(idle_time: Duration) -> Duration {
    if idle_time < MIN_IDLE_TIME { Duration::ZERO } else { MAX_IDLE_PAUSE.min(idle_time / PAUSE_FACTOR) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_with_the_idle_time_up_to_a_limit() {
        let pauses = [0, 19, 20, 60, 86_400].map(|idle| find_idle_pause(Duration::from_secs(idle)).as_secs());
        assert_eq!(pauses, [0, 0, 2, 6, 10]);
    }
}
