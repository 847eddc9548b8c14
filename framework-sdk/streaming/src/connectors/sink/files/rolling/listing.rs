//! The names of rolled files: `<name>=<value>/…/part-<number>.<extension>`. Numbers count the job's files from 0, so
//! the names of a partition sort in the order of its rows.

use super::index::FileLayout;
use crate::language::job::Rolling;
use crate::storage::{FileFault, StorageLocation};

pub(super) fn name_file(partition: &str, number: u64, layout: &FileLayout) -> String {
    format!("{partition}part-{number:010}.{}", layout.format.full_extension(layout.compression))
}

/// Returns the path, relative to `root`, and the number of each rolled file.
pub(crate) fn list_rolled_files(root: &StorageLocation) -> Result<Vec<(String, u64)>, FileFault> {
    let mut files = Vec::new();
    let mut pending = vec![String::new()];
    while let Some(prefix) = pending.pop() {
        for name in root.join(&prefix).list_if_directory()? {
            if name.contains('=') {
                pending.push(format!("{prefix}{name}/"));
            } else if let Some(number) = Rolling::parse_file_number(&name) {
                files.push((format!("{prefix}{name}"), number));
            }
        }
    }
    Ok(files)
}
