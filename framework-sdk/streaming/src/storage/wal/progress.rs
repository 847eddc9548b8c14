//! Progress of a receiver's writer: the end of its last write that is on all disks, and the blocks just before that.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::block::valid_prefix_len;

/// A writer keeps this much of its WAL in memory. A driver that is further behind reads from the disks.
const MAX_TAIL_BYTES: usize = 8 << 10;

/// The end of the last write of a receiver. The names of its WALs sort by age, so later progress is greater.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct WalProgress {
    pub(crate) log: String,
    pub(crate) size: u64,
}

/// A writer's progress, and the bytes that end there.
#[derive(Default)]
pub(crate) struct WalTail {
    pub(crate) progress: WalProgress,
    bytes: Vec<u8>,
}

impl WalTail {
    /// Records a write of `blocks` that ends at `progress`.
    pub(crate) fn advance(&mut self, progress: WalProgress, blocks: &[u8]) {
        if progress.log != self.progress.log || progress.size != self.progress.size + blocks.len() as u64 {
            self.bytes.clear();
        }

        let blocks = &blocks[blocks.len().saturating_sub(MAX_TAIL_BYTES)..];
        self.bytes.drain(..(self.bytes.len() + blocks.len()).saturating_sub(MAX_TAIL_BYTES));
        self.bytes.extend_from_slice(blocks);
        self.progress = progress;
    }

    pub(crate) fn report_since(&self, seen: &WalProgress) -> ProgressReport {
        let blocks = slice_since(&self.bytes, &self.progress, seen).map(|blocks| STANDARD.encode(blocks));
        ProgressReport { progress: self.progress.clone(), blocks }
    }
}

/// The response to a request for progress.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProgressReport {
    #[serde(flatten)]
    pub(crate) progress: WalProgress,
    /// All that follows the progress in the request, in Base64, if the writer still has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    blocks: Option<String>,
}

impl ProgressReport {
    /// Returns the blocks after `seen`, if the report has all of them and their checksums match.
    pub(crate) fn read_since(&self, seen: &WalProgress) -> Option<Vec<u8>> {
        let bytes = STANDARD.decode(self.blocks.as_ref()?).ok()?;
        let blocks = slice_since(&bytes, &self.progress, seen)?;
        (valid_prefix_len(blocks) == blocks.len()).then(|| blocks.to_vec())
    }
}

/// Returns what follows `seen` in `bytes`, which end at `end`.
fn slice_since<'a>(bytes: &'a [u8], end: &WalProgress, seen: &WalProgress) -> Option<&'a [u8]> {
    let length = usize::try_from(end.size.checked_sub(seen.size)?).ok()?;
    let start = bytes.len().checked_sub(length)?;
    (seen.log == end.log).then(|| &bytes[start..])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::storage::wal::block::encode;

    fn at(log: &str, size: usize) -> WalProgress {
        WalProgress { log: log.to_owned(), size: size as u64 }
    }

    proptest! {
        #[test]
        fn a_report_has_all_blocks_after_an_offset_or_none(lengths in prop::collection::vec(1_usize..9000, 1..5)) {
            let mut tail = WalTail::default();
            let mut wal = Vec::new();
            let mut starts = Vec::new();
            for length in lengths {
                let (block, _) = encode(None, &vec![b'x'; length]).unwrap();
                starts.push(wal.len());
                wal.extend_from_slice(&block);
                tail.advance(at("b", wal.len()), &block);
            }

            for start in starts {
                let text = serde_json::to_vec(&tail.report_since(&at("b", start))).unwrap();
                let report: ProgressReport = serde_json::from_slice(&text).unwrap();
                let expected = (wal.len() - start <= MAX_TAIL_BYTES).then(|| wal[start..].to_vec());

                prop_assert_eq!(report.read_since(&at("b", start)), expected);
                prop_assert_eq!(report.read_since(&at("b", start + 1)), None);
                prop_assert_eq!(report.read_since(&at("a", start)), None);
            }
        }
    }
}
