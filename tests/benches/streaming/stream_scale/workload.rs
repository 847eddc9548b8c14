//! The workload: CSV rows in time order that span two windows of an hour, and their count and sum by window and key.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;

/// 2023-11-14T22:00:00Z.
pub(super) const START_MS: u64 = 1_699_999_200_000;
pub(super) const HOUR_MS: u64 = 3_600_000;
/// Flink's CSV format cannot skip a header, but it skips comments.
pub(super) const HEADER: &str = "#seq,key,amount,time";

/// Input files and the result that they must give.
pub(super) struct Workload {
    pub(super) dir: PathBuf,
    /// Count and sum at index `2 * key + window`.
    expected: Vec<(u64, u64)>,
}

impl Workload {
    /// Writes the files. Keys are random, unless there are as many as rows; then each occurs once.
    pub(super) fn write(dir: PathBuf, files: u64, rows: u64, keys: u64) -> anyhow::Result<Self> {
        fs::create_dir(&dir)?;
        let mut expected = vec![(0, 0); 2 * keys as usize];
        for file in 0..files {
            let mut out = BufWriter::new(File::create(dir.join(format!("{file:06}.csv")))?);
            writeln!(out, "{HEADER}")?;
            for seq in file * rows / files..(file + 1) * rows / files {
                let key = if keys == rows { seq * 7_919 } else { mix(seq) } % keys;
                let (amount, offset_ms) = (seq % 1_000, seq * 2 * HOUR_MS / rows);
                writeln!(out, "{seq},key-{key},{amount},{}", START_MS + offset_ms)?;
                let group = &mut expected[(2 * key + offset_ms / HOUR_MS) as usize];
                *group = (group.0 + 1, group.1 + amount);
            }
            out.flush()?;
        }
        // Writeback would otherwise slow down the first engine.
        rustix::fs::syncfs(File::open(&dir)?)?;
        Ok(Self { dir, expected })
    }

    /// Checks that the files below `output` hold every expected row once, and no other.
    pub(super) fn verify(&self, output: &Path) -> anyhow::Result<()> {
        let mut missing = self.expected.clone();
        check_rows(output, |index, found| missing.get_mut(index).map(std::mem::take) == Some(found))?;

        let missing = missing.iter().filter(|group| group.0 > 0).count();
        anyhow::ensure!(missing == 0, "the output lacks {missing} rows");
        Ok(())
    }
}

/// Passes the index, the count and the sum of each row below `output` to `accepts`, in no particular order.
fn check_rows(output: &Path, mut accepts: impl FnMut(usize, (u64, u64)) -> bool) -> anyhow::Result<()> {
    let mut pending = vec![output.to_owned()];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path)?.flatten();
            let visible =
                entries.filter(|entry| !entry.file_name().to_string_lossy().starts_with(['.', '_']));
            pending.extend(visible.map(|entry| entry.path()));
            continue;
        }
        for line in BufReader::new(File::open(&path).context("open the output")?).lines() {
            let line = line?;
            let is_right = parse_row(&line).is_some_and(|(index, found)| accepts(index, found));
            anyhow::ensure!(is_right || line.starts_with("window_start"), "wrong or repeated row: {line}");
        }
    }
    Ok(())
}

/// The finalizer of SplitMix64.
fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

fn parse_row(line: &str) -> Option<(usize, (u64, u64))> {
    let mut fields = line.split(',').map(|field| field.trim_matches('"'));
    let start = fields.next()?.strip_prefix("2023-11-14")?.get(1..9)?;
    let window = ["22:00:00", "23:00:00"].iter().position(|time| *time == start)?;
    let key: usize = fields.nth(1)?.strip_prefix("key-")?.parse().ok()?;
    Some((2 * key + window, (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_missing_and_repeated_rows_are_found() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let workload = Workload { dir: PathBuf::new(), expected: vec![(0, 0), (2, 5)] };
        let is_accepted = |text: &str| {
            fs::write(&file, text).unwrap();
            workload.verify(file.path()).is_ok()
        };
        let row = "2023-11-14T23:00:00Z,,key-0,2,5\n";
        assert!(is_accepted(row));
        for text in [String::new(), row.repeat(2), row.replace(",5", ",6"), row.replace("T23", "T22")] {
            assert!(!is_accepted(&text), "{text}");
        }
    }
}
