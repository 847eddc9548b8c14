//! Read-ahead: reads several files concurrently and yields them in order, so that their round trips overlap.

use std::collections::VecDeque;
use std::thread;

use super::{FileFault, FileRef, StorageLocation, read_verified};

const MAX_FILES_AHEAD: usize = 16;
/// A larger file is read alone. A driver has little memory to spare.
const MAX_BYTES_AHEAD: u64 = 16 << 20;

/// Passes the index and verified content of each file to `consume`, in order, until an error occurs.
pub(crate) fn read_each<E: From<FileFault>>(
    dir: &StorageLocation,
    files: &[&FileRef],
    mut consume: impl FnMut(usize, Vec<u8>) -> Result<(), E>,
) -> Result<(), E> {
    thread::scope(|scope| {
        let mut reading = VecDeque::new();
        for (index, file) in files.iter().enumerate() {
            let own_reader = reading.pop_front();

            let mut bytes_ahead = 0;
            for (offset, &later) in files[index + 1..].iter().take(MAX_FILES_AHEAD).enumerate() {
                bytes_ahead = later.bytes.saturating_add(bytes_ahead);
                if offset == reading.len() && bytes_ahead <= MAX_BYTES_AHEAD {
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
