//! Read-ahead: reads several files concurrently and yields them in order, so that their round trips overlap.

use std::collections::VecDeque;
use std::thread;

use super::{FileFault, FileRef, StorageLocation, read_verified};

const MAX_FILES_AHEAD: usize = 16;
/// A driver has little memory to spare, unless the files will need far more of it anyway. So the limit is the larger of
/// this size and this fraction of all files. A file beyond it is read alone.
const MAX_BYTES_AHEAD: u64 = 16 << 20;
const AHEAD_DIVISOR: u64 = 8;

/// Passes the index and verified content of each file to `consume`, in order, until an error occurs.
pub(crate) fn read_each<E: From<FileFault>>(
    dir: &StorageLocation,
    files: &[&FileRef],
    mut consume: impl FnMut(usize, Vec<u8>) -> Result<(), E>,
) -> Result<(), E> {
    let max_bytes =
        MAX_BYTES_AHEAD.max(files.iter().map(|file| file.bytes).fold(0, u64::saturating_add) / AHEAD_DIVISOR);

    thread::scope(|scope| {
        let mut reading = VecDeque::new();
        for (index, file) in files.iter().enumerate() {
            let own_reader = reading.pop_front();

            let mut bytes_ahead = 0;
            for (offset, &later) in files[index + 1..].iter().take(MAX_FILES_AHEAD).enumerate() {
                bytes_ahead = later.bytes.saturating_add(bytes_ahead);
                if offset == reading.len() && bytes_ahead <= max_bytes {
                    reading.push_back(
                        thread::Builder::new().spawn_scoped(scope, move || read_verified(dir, later)),
                    );
                }
            }

            let content = match own_reader {
                Some(Ok(reader)) => reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                None | Some(Err(_)) => read_verified(dir, file),
            };
            consume(index, content?)?;
        }
        Ok(())
    })
}
