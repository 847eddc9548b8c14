//! Idempotency keys of jobs that have expired, so that a client that is still retrying does not run its job again.
//!
//! They are stored in pages, of which only the last one changes. Earlier releases ignore these.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::records::{RecordDefect, decode, encode, hash};
use super::store::Change;
use crate::command::Applied;

const KEY_PREFIX: &str = "expired.keys.";
/// Longer than any of Tepui's clients repeats a command.
const RETENTION_MS: u64 = 300_000;
/// A page takes keys for this long, so that a key outlasts its retention by no more.
const OPEN_MS: u64 = 30_000;
const KEYS_PER_PAGE: usize = 128;
const MAX_PAGES: usize = 256;

#[derive(Default)]
pub(crate) struct ExpiredKeys {
    pages: BTreeMap<u64, Page>,
    /// This page and all later ones have keys that are not stored.
    first_unsaved: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Page {
    opened_at_ms: u64,
    /// Each key is combined with the name of its job.
    requests: Vec<(u64, Applied)>,
}

impl ExpiredKeys {
    /// Returns the number of the page in a register, if that has one.
    pub(crate) fn parse_key(key: &str) -> Option<u64> {
        key.strip_prefix(KEY_PREFIX)?.parse().ok()
    }

    pub(crate) fn load_page(&mut self, number: u64, value: &[u8], now_ms: u64) -> Result<(), RecordDefect> {
        let mut page: Page = decode(value)?;
        // A time from a clock that was ahead would keep all later pages too.
        page.opened_at_ms = page.opened_at_ms.min(now_ms);
        self.pages.insert(number, page);
        Ok(())
    }

    /// Returns the response that a request with this hashed key got before the job expired.
    pub(crate) fn find(&self, job: &str, key: u64) -> Option<Applied> {
        let wanted = key ^ hash(job);
        let mut requests = self.pages.values().flat_map(|page| &page.requests);
        requests.find(|(known, _)| *known == wanted).map(|(_, applied)| *applied)
    }

    pub(crate) fn insert(&mut self, now_ms: u64, job: &str, key: u64, applied: Applied) {
        let number = match self.pages.last_key_value() {
            Some((last, page)) if page.is_open(now_ms) => *last,
            Some((last, _)) => last + 1,
            None => 0,
        };

        let page = self.pages.entry(number).or_insert(Page { opened_at_ms: now_ms, requests: Vec::new() });
        page.requests.push((key ^ hash(job), applied));
        self.first_unsaved.get_or_insert(number);
    }

    /// Returns when the oldest page is dropped.
    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        self.pages.values().next().map(|page| page.opened_at_ms + OPEN_MS + RETENTION_MS)
    }

    /// Drops the pages that are too old or too many, and returns all unsaved changes.
    pub(crate) fn take_changes(&mut self, now_ms: u64) -> Vec<Change> {
        let mut changes = Vec::new();
        while (self.pages.len() > MAX_PAGES || self.deadline_ms().is_some_and(|at_ms| at_ms <= now_ms))
            && let Some((number, _)) = self.pages.pop_first()
        {
            changes.push((format!("{KEY_PREFIX}{number}"), None));
        }

        if let Some(first) = self.first_unsaved.take() {
            for (number, page) in self.pages.range(first..) {
                changes.push((format!("{KEY_PREFIX}{number}"), Some(encode(page))));
            }
        }
        changes
    }
}

impl Page {
    fn is_open(&self, now_ms: u64) -> bool {
        self.requests.len() < KEYS_PER_PAGE && now_ms < self.opened_at_ms + OPEN_MS
    }
}
