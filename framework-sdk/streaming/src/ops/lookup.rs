//! An executor's in-memory copy of a lookup table, reloaded when its file changes.
//!
//! A slot sees one version of the table from start to end, and each record counts once, whichever attempt is committed.

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::time::SystemTime;

use crate::job::{Executors, Join, LookupTable};
use crate::value::{Type, Value};

/// A table file may be at most the executor's memory divided by this. Loaded, it takes several times its file size.
const MEMORY_DIVISOR: u64 = 8;

/// An error loading a lookup table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LookupError {
    pub(crate) message: String,
    /// The file may become readable again shortly.
    pub(crate) transient: bool,
}

/// Identifies a version of a file: modification time, length and inode.
type FileVersion = (Option<SystemTime>, u64, u64);

/// The rows of one table, by key.
pub(super) struct Lookup {
    table: LookupTable,
    max_bytes: u64,
    key_type: Type,
    version: Option<FileVersion>,
    rows: HashMap<Value, Vec<Value>>,
}

impl Lookup {
    pub(super) fn new(join: &Join, executors: &Executors) -> Self {
        let max_bytes = (executors.mem_mib << 20) / MEMORY_DIVISOR;
        Self {
            table: join.table.clone(),
            max_bytes,
            key_type: join.on.kind,
            version: None,
            rows: HashMap::new(),
        }
    }

    pub(super) fn get(&self, key: &Value) -> Option<&[Value]> {
        self.rows.get(key).map(Vec::as_slice)
    }

    /// Reloads the file if it has changed since the last load.
    pub(super) fn refresh(&mut self) -> Result<(), LookupError> {
        let path = self.table.path.display().to_string();
        let io_error = |error: std::io::Error| LookupError {
            message: format!("failed to read {path}: {error}"),
            transient: true,
        };
        let metadata = fs::metadata(&self.table.path).map_err(io_error)?;
        let version = (metadata.modified().ok(), metadata.len(), metadata.ino());
        if self.version == Some(version) {
            return Ok(());
        }
        let invalid =
            |message: String| LookupError { message: format!("{path}: {message}"), transient: false };
        if metadata.len() > self.max_bytes {
            let (size, limit) = (metadata.len(), self.max_bytes);
            return Err(invalid(format!(
                "the table has {size} bytes, but the limit is {limit}; raise `executors.mem`"
            )));
        }
        // Free the old rows before loading the new ones.
        (self.rows, self.version) = (HashMap::new(), None);
        let mut reader = csv::Reader::from_reader(File::open(&self.table.path).map_err(io_error)?);
        let header = reader.headers().map_err(|error| invalid(error.to_string()))?.clone();
        let index_of = |name: &str| {
            header
                .iter()
                .position(|column| column == name)
                .ok_or_else(|| invalid(format!("the header has no column `{name}`")))
        };
        let key = index_of(&self.table.key)?;
        let columns = self.table.columns.iter().map(|column| Ok((index_of(&column.name)?, column.kind)));
        let columns = columns.collect::<Result<Vec<_>, LookupError>>()?;
        let mut rows = HashMap::new();
        for record in reader.records() {
            let record = record.map_err(|error| invalid(error.to_string()))?;
            let line = record.position().map_or(0, csv::Position::line);
            let value = |index: usize, kind: Type| match record.get(index).unwrap_or_default() {
                "" => Ok(Value::Null),
                text => kind
                    .parse(text)
                    .ok_or_else(|| invalid(format!("line {line}: `{text}` is not a valid {kind}"))),
            };
            let row =
                columns.iter().map(|(index, kind)| value(*index, *kind)).collect::<Result<Vec<_>, _>>()?;
            let key = value(key, self.key_type)?;
            // A null key matches no row.
            if !key.is_null() && rows.insert(key, row).is_some() {
                return Err(invalid(format!("line {line}: duplicate key")));
            }
        }
        (self.rows, self.version) = (rows, Some(version));
        Ok(())
    }
}
