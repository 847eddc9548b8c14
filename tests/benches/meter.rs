//! Wall time, CPU time and peak memory of a group of processes during one phase of a benchmark.
//!
//! The group is the processes whose `CLUSTER_VARIABLE` is one directory, and their descendants. The CPU time includes
//! processes that exit meanwhile, and the commands that the benchmark runs to their end.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tepui::cluster::{CLUSTER_VARIABLE, find_processes};

use super::Figure;
use super::cpu_time::TICKS_PER_SECOND;

#[derive(Clone, Copy, Debug)]
pub(super) enum Memory {
    /// Resident memory without mapped files, which is cheap to read.
    Anonymous,
    /// PSS, which does not count the pages of a forked process twice.
    Proportional,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Cost {
    pub(super) wall_seconds: f64,
    pub(super) cpu_seconds: f64,
    pub(super) peak_mb: f64,
}

pub(super) struct Meter {
    marker: PathBuf,
    started_at: Instant,
    cpu_seconds_before: f64,
    /// Dropping it ends the sampler.
    running: mpsc::Sender<()>,
    sampler: JoinHandle<f64>,
}

impl Meter {
    /// Starts to measure the processes marked with `marker`. Their memory is sampled once in each `period`.
    pub(super) fn start(marker: &Path, memory: Memory, period: Duration) -> Self {
        let cpu_seconds_before = sum_cpu_seconds(marker);

        let (running, stopped) = mpsc::channel();
        let sampled = marker.to_owned();
        let sampler = thread::spawn(move || {
            let mut peak_mb = 0.0_f64;
            loop {
                let total_mb = list_group(&sampled).keys().filter_map(|&pid| memory.read_mb(pid)).sum();
                peak_mb = peak_mb.max(total_mb);
                if stopped.recv_timeout(period) != Err(RecvTimeoutError::Timeout) {
                    return peak_mb;
                }
            }
        });
        Self { marker: marker.to_owned(), started_at: Instant::now(), cpu_seconds_before, running, sampler }
    }

    pub(super) fn stop(self) -> Cost {
        let wall_seconds = self.started_at.elapsed().as_secs_f64();
        drop(self.running);

        let cpu_seconds = sum_cpu_seconds(&self.marker) - self.cpu_seconds_before;
        Cost { wall_seconds, cpu_seconds, peak_mb: self.sampler.join().unwrap_or(f64::NAN) }
    }
}

impl Cost {
    pub(super) fn describe_work(self, id: &'static str, what: &str) -> [Figure; 3] {
        [
            Figure::single(id, &format!("{what}: wall time"), "s", "", self.wall_seconds),
            Figure::single(id, &format!("{what}: CPU time"), "s", "", self.cpu_seconds),
            Figure::single(id, &format!("{what}: peak memory"), "MB", "", self.peak_mb),
        ]
    }

    /// Returns the figures of a steady load.
    pub(super) fn describe_load(self, id: &'static str, what: &str) -> Vec<Figure> {
        let share = 100.0 * self.cpu_seconds / self.wall_seconds;
        let mut figures = vec![Figure::single(id, &format!("{what}: share of a core"), "%", "", share)];
        figures.extend(self.describe_work(id, what));
        figures
    }
}

impl Memory {
    fn read_mb(self, pid: i32) -> Option<f64> {
        let (file, label) = match self {
            Self::Anonymous => ("status", "RssAnon:"),
            Self::Proportional => ("smaps_rollup", "Pss:"),
        };
        Some(read_counter(pid, file, label)? * 1024.0 / 1e6)
    }
}

/// Returns the bytes that the processes marked with `marker` have written to disks so far.
pub(super) fn sum_written_bytes(marker: &Path) -> f64 {
    list_group(marker).keys().filter_map(|&pid| read_counter(pid, "io", "write_bytes:")).sum()
}

/// Returns the number after `label` in a file of a process in `/proc`.
pub(super) fn read_counter(pid: i32, file: &str, label: &str) -> Option<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
    text.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().next()?.parse().ok()
}

#[derive(Debug, PartialEq)]
struct ProcessTimes {
    parent: i32,
    own_seconds: f64,
    /// The CPU time of the descendants that were reaped.
    reaped_seconds: f64,
}

impl ProcessTimes {
    fn read(pid: i32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    /// Reads fields 4 and 14 to 17 of proc_pid_stat(5). Field 3 follows the name, which may contain parentheses.
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.rsplit_once(')')?.1.split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<i32>().ok();
        Some(Self {
            parent: field(4)?,
            own_seconds: f64::from(field(14)? + field(15)?) / TICKS_PER_SECOND,
            reaped_seconds: f64::from(field(16)? + field(17)?) / TICKS_PER_SECOND,
        })
    }
}

/// Follows the parents, because a zombie has no environment but still holds its CPU time.
fn list_group(marker: &Path) -> BTreeMap<i32, ProcessTimes> {
    let mut members = BTreeSet::from_iter(find_processes(&[(CLUSTER_VARIABLE, marker)]));
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let mut all: BTreeMap<i32, ProcessTimes> =
        pids.filter_map(|pid| Some((pid, ProcessTimes::read(pid)?))).collect();

    let mut known = 0;
    while known < members.len() {
        known = members.len();
        for (&pid, times) in &all {
            if members.contains(&times.parent) {
                members.insert(pid);
            }
        }
    }

    all.retain(|pid, _| members.contains(pid));
    all
}

fn sum_cpu_seconds(marker: &Path) -> f64 {
    let scan =
        || -> f64 { list_group(marker).values().map(|times| times.own_seconds + times.reaped_seconds).sum() };
    // A scan misses a process that is reaped after its parent was read.
    let group_seconds = scan().max(scan());

    let benchmark = ProcessTimes::read(std::process::id().cast_signed());
    group_seconds + benchmark.map_or(0.0, |times| times.reaped_seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_times_of_a_process_and_of_its_reaped_descendants_are_read() {
        let line = "7 (a) b (c) S 3 7 7 0 -1 4194560 900 0 0 0 250 150 9000 8000 20 0 4 0 5 1 2";
        let expected = ProcessTimes { parent: 3, own_seconds: 4.0, reaped_seconds: 170.0 };
        assert_eq!(ProcessTimes::parse(line), Some(expected));
        assert_eq!(ProcessTimes::parse("7 (cut) S 3 7 7 0 -1 4194560 900 0 0 0 250 150"), None);
    }
}
