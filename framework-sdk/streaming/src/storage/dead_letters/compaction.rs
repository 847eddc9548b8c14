//! Compaction: one pass over a job's dead letters. It deletes only what the stored index has given up, and returns the
//! next index. Calls block.

use std::collections::{BTreeMap, BTreeSet};

use tepui_checkpoints::dead_letters::{measure_lines_below, tag_lines};
use tepui_sdk::checkpoints::DEAD_LETTERS;
use tracing::warn;

use super::{DeadLetterDirectory, DeadLetterIndex, Segment, batch_prefix, find_purge_bound, parse_batch};
use crate::language::job::Job;
use crate::storage::FileFault;
use crate::storage::backends::cluster::{ClusterStorage, PURGE_MARKERS, RetentionRule};

/// Fewer files are not worth a merge.
const MIN_MERGED_FILES: usize = 32;
/// Bounds the duration of a pass.
const MAX_MERGED_FILES: usize = 2_000;
/// A merged file is built in memory.
const MAX_MERGED_BYTES: usize = if cfg!(test) { 32 << 10 } else { 16 << 20 };
/// Two registers list the segments. This many hold gigabytes; further files stay unmerged until a purge.
const MAX_SEGMENTS: usize = 320;

/// The inputs of a pass.
pub(crate) struct Compaction {
    pub(crate) job: Job,
    pub(crate) generation: u64,
    /// A committed batch. Its files and later ones stay as they are.
    pub(crate) committed: u64,
    /// Batches whose files in the cluster do not count.
    pub(crate) moved_batches: BTreeSet<u64>,
}

impl Compaction {
    /// Deletes the files that `index`, which must be stored, has replaced or expired.
    pub(crate) fn release(&self, index: &DeadLetterIndex) -> Result<(), FileFault> {
        let job = &self.job.name;
        let dir = self.job.checkpoint.dead_letter_dir();
        match dir.cluster() {
            Some(cluster) if index.merged_below > 0 => {
                let keep = index.segments.iter().map(|segment| segment.prefix(job)).collect();
                cluster.retain(
                    &dir.path,
                    &[RetentionRule::below(DEAD_LETTERS, batch_prefix(job, index.merged_below), keep)],
                )
            }
            None if index.expired_below > 0 => DeadLetterDirectory::of(&self.job)
                .remove(|name| parse_batch(job, name).is_some_and(|batch| batch < index.expired_below)),
            _ => Ok(()),
        }
    }

    /// Drops the expired and purged segments from `index`, and adds at most one. It stays valid after an error.
    pub(crate) fn merge(&self, index: &mut DeadLetterIndex) -> Result<(), FileFault> {
        let Some(cluster) = self.job.checkpoint.cluster() else { return Ok(()) };
        let job = &self.job.name;

        let markers = self.job.checkpoint.location().join(PURGE_MARKERS).list()?;
        let start = find_purge_bound(&markers).max(batch_prefix(job, index.expired_below));
        index.segments.retain(|segment| batch_prefix(job, segment.last + 1) > start);
        index.merged_below = index.merged_below.max(index.expired_below);

        let dir = self.job.checkpoint.dead_letter_dir().path;
        let batches = self.select_batches(cluster.list_all(&dir)?, index);
        if batches.values().map(Vec::len).sum::<usize>() < MIN_MERGED_FILES {
            return Ok(());
        }
        if index.segments.len() >= MAX_SEGMENTS {
            let reason = "there are too many; purge them, or set `checkpoint.dead_letter_retention`";
            return Err(FileFault::io("merge the files in", &dir)(std::io::Error::other(reason)));
        }

        let (mut segment, content) = self.read_batches(&batches)?;
        if segment.generation.is_some() {
            self.write_segment(cluster, &index.segments, &start, &mut segment, content)?;
        }
        index.segments.retain(|older| older.last < segment.first);
        index.segments.push(segment);
        index.merged_below = segment.last + 1;
        Ok(())
    }

    /// Returns the names of the files to merge, by batch.
    fn select_batches(&self, names: Vec<String>, index: &DeadLetterIndex) -> BTreeMap<u64, Vec<String>> {
        let job = &self.job;
        let mut batches: BTreeMap<u64, Vec<String>> = BTreeMap::new();
        for name in BTreeSet::from_iter(names) {
            let Some(batch) = parse_batch(&job.name, &name) else { continue };
            let counts = !self.moved_batches.contains(&batch) && !job.revisions.supersedes(&job.name, &name);
            if counts && (index.merged_below..self.committed).contains(&batch) {
                batches.entry(batch).or_default().push(name);
            }
        }
        batches
    }

    /// Reads as many batches as one file takes. If that is none, the segment keeps the first batch's own files.
    fn read_batches(&self, batches: &BTreeMap<u64, Vec<String>>) -> Result<(Segment, Vec<u8>), FileFault> {
        let first = batches.keys().next().copied().unwrap_or_default();
        let mut segment = Segment { first, last: first, bytes: 0, generation: None };
        let mut content = Vec::new();
        let mut files = 0;
        for (batch, names) in batches {
            let length = content.len();
            if files >= MAX_MERGED_FILES || !self.append_files(names, &mut content)? {
                content.truncate(length);
                break;
            }

            files += names.len();
            segment.last = *batch;
            segment.generation = Some(self.generation);
        }
        Ok((segment, content))
    }

    /// Returns whether all of the files were intact, and had room.
    fn append_files(&self, names: &[String], content: &mut Vec<u8>) -> Result<bool, FileFault> {
        for name in names {
            let room = MAX_MERGED_BYTES - content.len();
            match self.read_file(name, room)?.and_then(|file| tag_lines(&self.job.name, name, &file)) {
                Some(lines) if lines.len() <= room => content.extend_from_slice(lines.as_bytes()),
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Returns `None` for a file that is larger than `room`, corrupt or lost. It stays listed, so readers report it.
    fn read_file(&self, name: &str, room: usize) -> Result<Option<Vec<u8>>, FileFault> {
        let dir = self.job.checkpoint.dead_letter_dir();
        match dir.length(name).and_then(|bytes| (bytes <= room as u64).then(|| dir.read(name)).transpose()) {
            Err(error) if error.is_absent() || matches!(error, FileFault::Corrupt { .. }) => {
                warn!(%error, "cannot merge a file of dead letters");
                Ok(None)
            }
            read => read,
        }
    }

    /// Writes the file of `segment`, which first absorbs the `older` ones of up to twice its size. So a line is
    /// rewritten a logarithmic number of times. Lines from below the name `start` are left out.
    fn write_segment(
        &self,
        cluster: &ClusterStorage,
        older: &[Segment],
        start: &str,
        segment: &mut Segment,
        mut content: Vec<u8>,
    ) -> Result<(), FileFault> {
        let job = &self.job.name;
        for previous in older.iter().rev() {
            if previous.bytes > 2 * content.len() as u64 {
                break;
            }
            let Some(name) = previous.name(job) else { break };
            let Some(mut merged) = self.read_file(&name, MAX_MERGED_BYTES - content.len())? else { break };

            merged.drain(..measure_lines_below(job, &merged, start));
            merged.extend_from_slice(&content);
            content = merged;
            segment.first = previous.first;
        }

        segment.bytes = content.len() as u64;
        cluster.try_write(&self.job.checkpoint.dead_letter_dir().path.join(segment.prefix(job)), content)
    }
}
