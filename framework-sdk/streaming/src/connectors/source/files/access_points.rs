//! The access points that a scan has found in gzip files, and the choice of those that a slot needs.

use std::collections::BTreeMap;

use crate::connectors::source::format::AccessPoint;
use crate::storage::position::Range;

/// Maximum number of access points of a scan, which bounds their memory.
const MAX_POINTS: usize = 256;
/// Maximum number of access points of a slot, so that its task fits in a frame.
const MAX_POINTS_PER_SLOT: usize = 4;

/// Access points by file, in the order of their offsets.
#[derive(Default)]
pub(crate) struct AccessPoints {
    by_file: BTreeMap<String, Vec<AccessPoint>>,
    count: usize,
}

impl AccessPoints {
    pub(super) fn insert(&mut self, file: &str, points: &[AccessPoint]) {
        let points = &points[..points.len().min(MAX_POINTS - self.count)];
        if !points.is_empty() {
            self.by_file.insert(file.to_owned(), points.to_vec());
            self.count += points.len();
        }
    }

    /// Returns the last access point before each range that has one, with the index of that range.
    pub(crate) fn select(&self, ranges: &[Range]) -> Vec<(usize, AccessPoint)> {
        let find = |(index, range): (usize, &Range)| {
            let point = self.by_file.get(&range.file)?.iter().rfind(|point| point.offset <= range.start)?;
            Some((index, point.clone()))
        };
        ranges.iter().enumerate().filter_map(find).take(MAX_POINTS_PER_SLOT).collect()
    }
}
