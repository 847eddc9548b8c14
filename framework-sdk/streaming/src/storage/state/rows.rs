//! Row files, in which the slots of a deduplicating job pass their rows to the driver, in place of a delta.
//!
//! Layout: `TPR1`, then each row's time and values, encoded with postcard. No commit references these files.

use super::file::StateError;
use crate::language::value::Value;
use crate::storage::{Disk, FileRef, StorageLocation, read_verified};

const MAGIC: &[u8; 4] = b"TPR1";

/// The content of a row file.
#[derive(Default)]
pub(crate) struct RowBuffer(Vec<u8>);

impl RowBuffer {
    pub(crate) fn push(&mut self, time: i64, row: &[Value]) {
        if self.0.is_empty() {
            self.0.extend_from_slice(MAGIC);
        }
        self.0 =
            postcard::to_extend(&(time, row), std::mem::take(&mut self.0)).expect("values always serialize");
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn write(&self, disk: Disk, dir: &StorageLocation, name: &str) -> Result<FileRef, StateError> {
        Ok(disk.write_new(dir, name, &self.0)?)
    }
}

/// Verifies a row file and calls `visit` with each row's time and values, in input order.
pub(super) fn read_rows(
    dir: &StorageLocation,
    reference: &FileRef,
    mut visit: impl FnMut(i64, &[Value]) -> Result<(), StateError>,
) -> Result<(), StateError> {
    let content = read_verified(dir, reference)?;
    let unreadable = |detail: String| StateError::Unreadable { name: reference.name.clone(), detail };
    let mut rest = content.strip_prefix(MAGIC).ok_or_else(|| unreadable("wrong magic number".to_owned()))?;

    while !rest.is_empty() {
        let ((time, row), after) = postcard::take_from_bytes::<(i64, Vec<Value>)>(rest)
            .map_err(|error| unreadable(error.to_string()))?;
        visit(time, &row)?;
        rest = after;
    }
    Ok(())
}
