//! A checkpoint store in memory, as strict as the masters may be: it deletes garbage at once, loses responses, and
//! cannot confirm that a file was never written. It has no fence, so even a stale driver's rules must be safe.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tepui_sdk::checkpoints::CheckpointError;
use tepui_std_ext::sync::lock;

use super::RetentionRule;
use super::masters::CheckpointStore;
use crate::language::job::{Job, edit};

const PUTS_PER_LOST_RESPONSE: u64 = 29;

#[derive(Clone, Default)]
pub(crate) struct MemoryStore(Arc<Mutex<Content>>);

#[derive(Clone, Default)]
struct Content {
    files: BTreeMap<(String, String), Bytes>,
    rules: Vec<RetentionRule>,
    puts: u64,
    is_full: bool,
}

impl MemoryStore {
    /// Returns `job` with its checkpoint in this store, as a new process would have it.
    pub(crate) fn keep(&self, job: &Job) -> Job {
        let shards = i64::try_from(job.checkpoint.shards).unwrap();
        let waiting_bytes = job.checkpoint.max_waiting_bytes.cast_signed();
        let section = toml::Table::from_iter([
            ("shards".to_owned(), shards.into()),
            ("max_waiting_size".to_owned(), waiting_bytes.into()),
        ]);
        let job =
            Job::from_toml_str(&edit(job.as_toml(), &[("checkpoint", section.into())]).unwrap()).unwrap();
        job.checkpoint.cluster().unwrap().connect_to(Arc::new(self.clone()), Duration::ZERO);
        job
    }

    /// Returns an independent copy, as a backup has it.
    pub(crate) fn back_up(&self) -> Self {
        Self(Arc::new(Mutex::new(lock(&self.0).clone())))
    }

    pub(crate) fn set_full(&self, is_full: bool) {
        lock(&self.0).is_full = is_full;
    }
}

fn is_garbage(rules: &[RetentionRule], dir: &str, name: &str) -> bool {
    let is_prefix = |prefix: &String| name.starts_with(prefix);
    rules.iter().filter(|rule| rule.dir == dir).any(|rule| {
        (name < rule.floor.as_str() || rule.discard.iter().any(is_prefix)) && !rule.keep.iter().any(is_prefix)
    })
}

impl CheckpointStore for MemoryStore {
    fn put(&self, dir: &str, name: &str, bytes: Bytes) -> Result<(), CheckpointError> {
        let mut content = lock(&self.0);
        if is_garbage(&content.rules, dir, name) {
            return Err(CheckpointError::Obsolete("it is garbage".to_owned()));
        }
        if content.is_full {
            return Err(CheckpointError::Full("the store is full".to_owned()));
        }

        content.files.entry((dir.to_owned(), name.to_owned())).or_insert(bytes);
        content.puts += 1;
        if content.puts.is_multiple_of(PUTS_PER_LOST_RESPONSE) {
            return Err(CheckpointError::Unavailable("the response was lost".to_owned()));
        }
        Ok(())
    }

    fn get(&self, dir: &str, name: &str) -> Result<Bytes, CheckpointError> {
        let content = lock(&self.0);
        if is_garbage(&content.rules, dir, name) {
            return Err(CheckpointError::NotFound("it is garbage".to_owned()));
        }
        let found = content.files.get(&(dir.to_owned(), name.to_owned())).cloned();
        found.ok_or_else(|| CheckpointError::Unavailable("a master that is down may have it".to_owned()))
    }

    fn length(&self, dir: &str, name: &str) -> Result<u64, CheckpointError> {
        Ok(self.get(dir, name)?.len() as u64)
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, CheckpointError> {
        Ok(lock(&self.0).files.keys().filter(|(own, _)| own == dir).map(|(_, name)| name.clone()).collect())
    }

    fn retain(&self, rules: &[RetentionRule]) -> Result<(), CheckpointError> {
        let mut content = lock(&self.0);
        content.files.retain(|(dir, name), _| !is_garbage(rules, dir, name));
        content.rules.extend_from_slice(rules);
        Ok(())
    }

    fn read_secret(&self) -> Result<String, CheckpointError> {
        Ok("0".repeat(64))
    }

    fn is_throttled(&self) -> bool {
        false
    }
}
