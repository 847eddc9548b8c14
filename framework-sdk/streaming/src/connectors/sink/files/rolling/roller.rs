//! Roller: does the work of one commit for a rolling file sink. It adds the batch's spools to the waiting rows, writes
//! the files that are due, and merges small spools.
//!
//! It only writes new files into the staging directory. Nothing has happened until its result is committed.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::index::{
    FileLayout, MAX_MERGED_BYTES, MAX_SPOOLS, OpenPartition, WaitingChunk, WaitingIndex, choose_merge, is_old,
};
use super::listing::name_file;
use super::partition::OVERLONG;
use super::spool::{CHUNK_BYTES, Chunk, SpoolReader, take_row};
use super::writer::{FileWriter, WrittenFile};
use crate::connectors::sink::EncodedRows;
use crate::connectors::sink::format::RowEncoder;
use crate::language::job::{Job, Rolling, SinkFormat};
use crate::storage::register::{OutputFile, WaitingOutput};
use crate::storage::{Disk, FileFault, FileRef, StorageLocation, names, read_verified};

/// Until a partition has had a file, one is tried at this fraction of `roll_size`. No format expands its rows more.
const FIRST_TRIAL_DIVISOR: u64 = 16;

/// The commit that a roller works for.
#[derive(Clone, Copy)]
pub(crate) struct RollTime {
    pub(crate) batch: u64,
    pub(crate) generation: u64,
    pub(crate) now_ms: i64,
    /// The number of the first file that it closes.
    pub(crate) first_number: u64,
}

/// Whether the last file of a partition is closed although it is not full.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Remainder {
    Keep,
    Close,
}

/// The waiting rows of a job, while one commit changes them.
pub(crate) struct Roller {
    staging: StorageLocation,
    disk: Disk,
    time: RollTime,
    rolling: Rolling,
    reader: SpoolReader,
    waiting: WaitingOutput,
    index: WaitingIndex,
    closed: Vec<OutputFile>,
    /// The chunks of rows that have no directory, with their spools.
    overlong: VecDeque<(FileRef, Chunk)>,
    /// Tests lower it.
    pub(super) max_merged_bytes: u64,
}

/// Returns whether waiting rows need a commit although no new rows have come.
pub(crate) fn has_due_files(job: &Job, waiting: &WaitingOutput, now_ms: i64) -> bool {
    let is_due = |rolling: &Rolling| {
        is_old(waiting.since_ms, now_ms, rolling.age) || waiting.layout_crc != FileLayout::of(job).crc()
    };
    waiting.rows > 0 && job.sink.rolling.as_ref().is_none_or(is_due)
}

/// Reads the list of the files that a commit has closed.
pub(crate) fn read_closed_files(
    staging: &StorageLocation,
    list: &FileRef,
) -> Result<Vec<OutputFile>, FileFault> {
    let content = read_verified(staging, list).map_err(|error| report_loss(staging, error))?;
    serde_json::from_slice(&content)
        .map_err(|error| FileFault::corrupt(&staging.path.join(&list.name), error.to_string()))
}

/// Makes a missing file a permanent error.
fn report_loss(staging: &StorageLocation, error: FileFault) -> FileFault {
    let is_absent = error.is_absent();
    match error {
        FileFault::Io { path, .. } if is_absent => FileFault::Lost { path, root: staging.path.clone() },
        error => error,
    }
}

impl Roller {
    /// Loads the waiting rows. If the job now writes other columns or another format, closes their files.
    pub(crate) fn open(
        job: &Job,
        disk: Disk,
        waiting: WaitingOutput,
        time: RollTime,
    ) -> Result<Self, FileFault> {
        let staging = job.staging_dir();
        let layout = FileLayout::of(job);
        let index = match &waiting.index {
            Some(file) => {
                let content = read_verified(&staging, file).map_err(|error| report_loss(&staging, error))?;
                WaitingIndex::decode(&content, waiting.spools.len())
                    .ok_or_else(|| FileFault::corrupt(&staging.path.join(&file.name), "unknown format"))?
            }
            None => WaitingIndex { layout: layout.clone(), partitions: BTreeMap::new() },
        };

        let mut roller = Self {
            reader: SpoolReader::new(staging.clone()),
            staging,
            disk,
            time,
            rolling: job.sink.rolling.clone().unwrap_or_default(),
            waiting,
            index,
            closed: Vec::new(),
            overlong: VecDeque::new(),
            max_merged_bytes: MAX_MERGED_BYTES,
        };
        if roller.index.layout != layout || job.sink.rolling.is_none() {
            roller.close_all()?;
            roller.index.layout = layout;
        }
        Ok(roller)
    }

    /// Adds the rows of a slot's spool after those that already wait.
    pub(crate) fn add(&mut self, spool: FileRef) -> Result<(), FileFault> {
        let header = self.reader.read_header(&spool)?;
        self.waiting.empty_values += header.empty_values;

        let position = self.waiting.spools.len();
        for (path, chunk) in header.chunks {
            if path == OVERLONG {
                self.overlong.push_back((spool.clone(), chunk));
                continue;
            }
            let partition = self.index.partitions.entry(path).or_default();
            partition.chunks.push_back(WaitingChunk { spool: position, chunk, since_ms: self.time.now_ms });
            partition.written_ms = self.time.now_ms;
        }
        self.waiting.spools.push(spool);
        Ok(())
    }

    /// Returns, as JSON lines, some of the added rows whose directory would have too long a name. They get no file.
    pub(crate) fn take_overlong_rows(&mut self) -> Result<Option<String>, FileFault> {
        let Some((spool, chunk)) = self.overlong.pop_front() else { return Ok(None) };
        let columns = &self.index.layout.columns;
        let encoder = RowEncoder::new(SinkFormat::Jsonl, columns);

        let mut lines = EncodedRows::default();
        for row in self.reader.read_rows(&spool, &chunk, columns.len())? {
            encoder.add(&row, &mut lines);
        }
        Ok(Some(lines.text))
    }

    /// Writes every waiting row into a file.
    pub(crate) fn close_all(&mut self) -> Result<(), FileFault> {
        for path in Vec::from_iter(self.index.partitions.keys().cloned()) {
            self.write_files(&path, Remainder::Close)?;
        }
        Ok(())
    }

    /// Closes the files that are due. Returns the record to commit, and the files that it closes.
    pub(crate) fn finish(mut self) -> Result<(WaitingOutput, Vec<OutputFile>), FileFault> {
        for path in Vec::from_iter(self.index.partitions.keys().cloned()) {
            self.write_files(&path, Remainder::Keep)?;
            let since_ms = self.index.partitions.get(&path).and_then(OpenPartition::since_ms);
            if is_old(since_ms, self.time.now_ms, self.rolling.age) {
                self.write_files(&path, Remainder::Close)?;
            }
        }
        self.close_early(self.index.list_excess(self.rolling.max_open_partitions as usize))?;
        self.limit_spools()?;

        let closed = serde_json::to_vec(&self.closed).expect("plain data always serializes to JSON");
        let has_rows = !self.index.partitions.is_empty();
        let waiting = WaitingOutput {
            rows: self.index.chunks().map(|waiting| waiting.chunk.rows).sum(),
            partitions: self.index.partitions.len() as u64,
            since_ms: self.index.partitions.values().filter_map(OpenPartition::since_ms).min(),
            index: has_rows.then(|| self.stage("index", &self.index.encode())).transpose()?,
            layout_crc: self.index.layout.crc(),
            closed: (!self.closed.is_empty()).then(|| self.stage("closed", &closed)).transpose()?,
            ..self.waiting
        };
        Ok((waiting, self.closed))
    }

    fn stage(&self, purpose: &str, content: &[u8]) -> Result<FileRef, FileFault> {
        let name = names::unique(self.time.batch, self.time.generation, purpose);
        self.disk.write_new(&self.staging, &name, content)
    }

    fn close_early(&mut self, paths: Vec<String>) -> Result<(), FileFault> {
        self.waiting.early_closes += paths.len() as u64;
        paths.iter().try_for_each(|path| self.write_files(path, Remainder::Close))
    }

    /// Closes as many files as the rows of a partition fill.
    fn write_files(&mut self, path: &str, remainder: Remainder) -> Result<(), FileFault> {
        let Some(mut partition) = self.index.partitions.remove(path) else { return Ok(()) };
        let roll_size = self.rolling.size_bytes;

        while !partition.chunks.is_empty() {
            let expected = partition.bytes_per_file.unwrap_or(roll_size / FIRST_TRIAL_DIVISOR);
            if remainder == Remainder::Keep && partition.bytes() < expected {
                break;
            }

            let (file, rest) = self.write_file(&partition)?;
            // The rows have come to compress much worse than those of the last file.
            if file.content.len() as u64 > 2 * roll_size && partition.bytes_per_file.take().is_some() {
                continue;
            }
            if !file.is_full && remainder == Remainder::Keep {
                // Trials grow geometrically, so that together they cost a multiple of the last.
                partition.bytes_per_file =
                    Some(file.bytes_per_file.max(file.spooled_bytes + file.spooled_bytes / 8));
                break;
            }

            let number = self.time.first_number + self.closed.len() as u64;
            let FileRef { name, bytes, sha256 } = self.stage("rolled", &file.content)?;
            let published = name_file(path, number, &self.index.layout);
            self.closed.push(OutputFile { staged: name, published, rows: file.rows, bytes, sha256 });
            partition.bytes_per_file = Some(file.bytes_per_file);
            partition.chunks = rest;
        }

        if !partition.chunks.is_empty() {
            self.index.partitions.insert(path.to_owned(), partition);
        }
        Ok(())
    }

    /// Writes the first rows of a partition into one file, in memory. Returns it and the chunks of the other rows.
    fn write_file(
        &mut self,
        partition: &OpenPartition,
    ) -> Result<(WrittenFile, VecDeque<WaitingChunk>), FileFault> {
        let layout = &self.index.layout;
        let root = self.staging.path.clone();
        let failed = |error| FileFault::io("encode a file in", &root)(error);
        let is_in_file: Vec<bool> = layout.columns.iter().map(|column| layout.is_in_file(column)).collect();
        let mut writer =
            FileWriter::new(layout, self.rolling.size_bytes, partition.bytes_per_file).map_err(failed)?;

        let mut chunks = partition.chunks.clone();
        let mut row = Vec::new();
        while !writer.is_full()
            && let Some(waiting) = chunks.pop_front()
        {
            let content = self.read_chunk(&waiting)?;
            let mut rest = content.as_slice();
            let mut rows = waiting.chunk.rows;
            while !rest.is_empty() && !writer.is_full() {
                let Some(after) = take_row(rest, &is_in_file, &mut row) else {
                    return Err(self.reader.corrupt(&self.waiting.spools[waiting.spool], "invalid row"));
                };
                writer.push(&row, (rest.len() - after.len()) as u64).map_err(failed)?;
                rest = after;
                rows = rows.saturating_sub(1);
            }

            if !rest.is_empty() {
                let offset = waiting.chunk.offset + (content.len() - rest.len()) as u64;
                chunks.push_front(WaitingChunk { chunk: Chunk::new(offset, rest, rows), ..waiting });
            }
        }
        Ok((writer.finish().map_err(failed)?, chunks))
    }

    fn read_chunk(&mut self, waiting: &WaitingChunk) -> Result<Vec<u8>, FileFault> {
        let read = self.reader.read_chunk(&self.waiting.spools[waiting.spool], &waiting.chunk);
        read.map_err(|error| report_loss(&self.staging, error))
    }

    /// Keeps the register's list of spools short.
    fn limit_spools(&mut self) -> Result<(), FileFault> {
        loop {
            let bytes = self.drop_unused_spools();
            if let Some(range) = choose_merge(&bytes, self.max_merged_bytes) {
                self.merge_spools(range)?;
            } else if bytes.len() > MAX_SPOOLS {
                let is_oldest = |partition: &OpenPartition| {
                    partition.chunks.front().is_some_and(|first| first.spool == 0)
                };
                let oldest = self.index.partitions.iter().filter(|(_, partition)| is_oldest(partition));
                self.close_early(oldest.map(|(path, _)| path.clone()).collect())?;
            } else {
                return Ok(());
            }
        }
    }

    /// Forgets the spools without waiting rows. Returns the waiting bytes of the others.
    fn drop_unused_spools(&mut self) -> Vec<u64> {
        let mut bytes = self.index.measure_spools(self.waiting.spools.len());
        let mut positions = Vec::new();
        for (spool, bytes) in std::mem::take(&mut self.waiting.spools).into_iter().zip(&bytes) {
            positions.push(self.waiting.spools.len());
            if *bytes > 0 {
                self.waiting.spools.push(spool);
            }
        }

        for waiting in self.index.partitions.values_mut().flat_map(|partition| &mut partition.chunks) {
            waiting.spool = positions[waiting.spool];
        }
        bytes.retain(|bytes| *bytes > 0);
        bytes
    }

    /// Moves the waiting rows of adjacent spools into a new one, which replaces the first of them.
    fn merge_spools(&mut self, range: Range<usize>) -> Result<(), FileFault> {
        let mut merged = Vec::new();
        let mut partitions = std::mem::take(&mut self.index.partitions);
        for partition in partitions.values_mut() {
            for waiting in std::mem::take(&mut partition.chunks) {
                if !range.contains(&waiting.spool) {
                    partition.chunks.push_back(waiting);
                    continue;
                }

                let content = self.read_chunk(&waiting)?;
                match partition.chunks.back_mut() {
                    Some(last) if last.spool == range.start && last.chunk.bytes < CHUNK_BYTES as u64 => {
                        let mut crc = crc32fast::Hasher::new_with_initial(last.chunk.crc);
                        crc.update(&content);
                        last.chunk.crc = crc.finalize();
                        last.chunk.bytes += waiting.chunk.bytes;
                        last.chunk.rows += waiting.chunk.rows;
                    }
                    _ => {
                        let chunk = Chunk { offset: merged.len() as u64, ..waiting.chunk };
                        partition.chunks.push_back(WaitingChunk {
                            spool: range.start,
                            chunk,
                            since_ms: waiting.since_ms,
                        });
                    }
                }
                merged.extend_from_slice(&content);
            }
        }

        self.index.partitions = partitions;
        self.waiting.spools[range.start] = self.stage("spool", &merged)?;
        Ok(())
    }
}
