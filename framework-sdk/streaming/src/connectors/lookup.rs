//! An executor's in-memory copy of a lookup table, reloaded when its file changes. The file is read like a source's.
//!
//! A slot sees one version of the table from start to end, and each record counts once, whichever attempt is committed.

use std::collections::HashMap;
use std::fmt::Display;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use tepui_std_ext::sync::lock;
use tokio::time::Instant;

use crate::connectors::source::files::find_lake_table;
use crate::connectors::source::files::open_file::OpenFile;
use crate::connectors::source::format::{Decoded, RecordDecoder, find_line};
use crate::connectors::source::{ScanLimits, SourceError};
use crate::language::job::{Directory, Executors, Job, Join, LookupTable, Source};
use crate::language::value::{Column, CutColumns, Type, Value};
use crate::operators::{LookupRows, Pipeline};

/// A table's content may be at most the executor's memory divided by this. Loaded, it takes several times its size.
const MEMORY_DIVISOR: u64 = 8;
/// How long the file of a loaded table may be missing, as while it is replaced, before the job fails.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a loaded file is checked for having become part of a lake table.
const TABLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const READ_LIMITS: ScanLimits = ScanLimits { records: u64::MAX, bytes: 256 << 10 };

/// The tables that this process has loaded, by definition and file version. Slots and receivers share them.
static LOADED: Mutex<Vec<(String, Weak<TableRows>)>> = Mutex::new(Vec::new());

/// An error loading a lookup table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LookupError {
    pub(crate) message: String,
    /// The file may become readable again shortly.
    pub(crate) transient: bool,
}

/// Identifies a version of a file: modification time, length and inode.
type FileVersion = (Option<SystemTime>, u64, u64);

#[derive(Default)]
struct TableRows {
    by_key: HashMap<Value, Vec<Value>>,
    cut_columns: CutColumns,
}

/// The rows of one table, by key.
pub(crate) struct Lookup {
    table: Box<LookupTable>,
    max_bytes: u64,
    key_type: Type,
    version: Option<FileVersion>,
    missing_since: Option<Instant>,
    table_checked_at: Option<Instant>,
    rows: Arc<TableRows>,
}

/// Loads the table of a join, to report its errors before the job runs.
pub(crate) fn check_table(join: &Join, executors: &Executors) -> Result<(), LookupError> {
    Lookup::new(join, executors).refresh()
}

impl Pipeline<Lookup> {
    /// Compiles the operators of a job. Their tables are empty until [`Self::refresh`].
    pub(crate) fn new(job: &Job) -> Self {
        Self::compile(job, |join| Lookup::new(join, &job.executors))
    }

    /// Reloads the lookup tables that have changed. Called before each slot.
    pub(crate) fn refresh(&mut self) -> Result<(), LookupError> {
        self.tables_mut().try_for_each(Lookup::refresh)
    }

    /// Adds the columns of the lookup tables whose times have lost digits.
    pub(crate) fn merge_cut(&mut self, cut: &mut CutColumns) {
        cut.extend(self.tables_mut().flat_map(|table| table.rows.cut_columns.clone()));
    }
}

impl LookupRows for Lookup {
    fn get(&self, key: &Value) -> Option<&[Value]> {
        self.rows.by_key.get(&*key.to_match_key()).map(Vec::as_slice)
    }
}

impl Lookup {
    fn new(join: &Join, executors: &Executors) -> Self {
        Self {
            table: Box::new(join.table.clone()),
            max_bytes: (executors.mem_mib << 20) / MEMORY_DIVISOR,
            key_type: join.on.kind,
            version: None,
            missing_since: None,
            table_checked_at: None,
            rows: Arc::default(),
        }
    }

    /// Reloads the file if it has changed since the last load.
    fn refresh(&mut self) -> Result<(), LookupError> {
        let metadata = fs::metadata(&self.table.path).map_err(|source| {
            let error = self.explain(SourceError::Io { file: String::new(), source });
            let missing_for = self.missing_since.get_or_insert_with(Instant::now).elapsed();
            let may_return = self.version.is_some() && missing_for < REPLACE_TIMEOUT;
            LookupError { transient: error.transient || may_return, ..error }
        })?;
        self.missing_since = None;

        let version = (metadata.modified().ok(), metadata.len(), metadata.ino());
        if self.version != Some(version)
            || self.table_checked_at.is_none_or(|at| at.elapsed() >= TABLE_CHECK_INTERVAL)
        {
            if let Some(table) = find_lake_table(&self.table.path) {
                return Err(self.invalid(table.explain(&self.table.path)));
            }
            self.table_checked_at = Some(Instant::now());
        }

        if self.version != Some(version) {
            // Free the old rows before loading the new ones.
            self.rows = Arc::default();
            self.version = None;
            self.check_size(metadata.len())?;
            self.rows = self.share_or_load(version)?;
        }
        self.version = Some(version);
        Ok(())
    }

    fn share_or_load(&self, version: FileVersion) -> Result<Arc<TableRows>, LookupError> {
        let identity = format!("{:?}", (&self.table, self.key_type, version));
        let mut loaded = lock(&LOADED);
        loaded.retain(|(_, rows)| rows.strong_count() > 0);
        if let Some(rows) =
            loaded.iter().find(|(other, _)| *other == identity).and_then(|(_, rows)| rows.upgrade())
        {
            return Ok(rows);
        }

        let rows = Arc::new(self.load()?);
        loaded.push((identity, Arc::downgrade(&rows)));
        Ok(rows)
    }

    fn load(&self) -> Result<TableRows, LookupError> {
        let table = &self.table;
        let path = table.path.parent().unwrap_or(Path::new("")).to_owned();
        let name = table.path.file_name().unwrap_or_default().to_string_lossy();
        let mut columns = table.columns.clone();
        // Without a header, the key is the first field.
        columns.insert(0, Column { name: table.key.clone(), kind: self.key_type });
        let dir = Directory { path, dialect: table.dialect, ..Directory::default() };
        let mut source = Source::for_table(dir, columns, table.notation.clone());
        source.null_values.clone_from(&table.null_values);
        source.optional_columns =
            table.optional_columns.iter().filter(|name| **name != table.key).cloned().collect();

        let mut file = OpenFile::open(&source, &name, true).map_err(|error| self.explain(error))?;
        if !file.has_layout() {
            return Err(self.invalid("the file is empty"));
        }

        let invalid_at = |offset, detail: &dyn Display| {
            let line = find_line(&source, &name, offset).unwrap_or_else(|| format!("byte {offset}"));
            self.invalid(format!("{line}: {detail}"))
        };
        let mut rows = TableRows::default();
        let mut absent = None;
        while let Some(range) = file.read_next(READ_LIMITS).map_err(|error| self.explain(error))? {
            self.check_size(range.start + range.data.len() as u64)?;
            let mut decoder = RecordDecoder::new(&source, &name, &range).with_total_check(false);
            for record in decoder.by_ref() {
                let mut values = match record.decoded {
                    Decoded::Unreadable(error) => return Err(self.explain(*error)),
                    Decoded::Row(row) => row.values,
                    Decoded::Ignored => continue,
                    Decoded::Bad(error) | Decoded::Fatal(error) => {
                        return Err(invalid_at(record.offset, &error));
                    }
                };

                let key = values.remove(0).to_match_key().into_owned();
                // A null key matches no row.
                if !key.is_null() && rows.by_key.insert(key, values).is_some() {
                    return Err(invalid_at(record.offset, &"duplicate key"));
                }
            }
            decoder.merge_cut(&mut rows.cut_columns);
            decoder.merge_absent(&mut absent);
        }

        match absent.into_iter().flatten().find(|column| !source.optional_columns.contains(column)) {
            Some(column) if column == table.key => {
                Err(self.invalid(format!("no record has a member `{column}`")))
            }
            Some(column) => Err(self.invalid(format!(
                "no record has a member `{column}`; set `optional = true` on the column to read it as null"
            ))),
            None => Ok(rows),
        }
    }

    fn check_size(&self, size: u64) -> Result<(), LookupError> {
        let path = self.table.path.display();
        let limit = self.max_bytes;
        if size <= limit {
            return Ok(());
        }

        let message = format!(
            "{path}: the table has at least {size} bytes, but the limit is {limit}; raise `executors.mem`"
        );
        Err(LookupError { message, transient: false })
    }

    fn invalid(&self, detail: impl Display) -> LookupError {
        let path = self.table.path.display();
        let name = &self.table.name;
        LookupError {
            message: format!("{path}: {detail} (correct the file or [tables.{name}])"),
            transient: false,
        }
    }

    fn explain(&self, error: SourceError) -> LookupError {
        let SourceError::Io { source, .. } = error else { return self.invalid(error) };
        let path = self.table.path.display();
        let name = &self.table.name;
        match source.kind() {
            ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::UnexpectedEof => {
                self.invalid(source)
            }
            ErrorKind::NotFound
            | ErrorKind::PermissionDenied
            | ErrorKind::IsADirectory
            | ErrorKind::NotADirectory => {
                let remedy =
                    format!("make the file readable on every agent, or correct `tables.{name}.path`");
                LookupError {
                    message: format!("failed to read {path}: {source}; {remedy}"),
                    transient: false,
                }
            }
            _ => LookupError { message: format!("failed to read {path}: {source}"), transient: true },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::job::Operator;

    #[tokio::test(start_paused = true)]
    async fn a_loaded_table_is_shared_and_may_be_missing_for_a_while() {
        let dir = tempfile::tempdir().unwrap();
        let text = "name = 'a'\noperators = [{ join = 't' }]\n[source]\nkind = 'generator'\n\
                    [tables.t]\npath = 't.csv'\nkey = 'key'\nnull_values = ['NA']\ncolumns = [{ name = 'x' }]\n\
                    [sink]\nkind = 'files'\npath = 'out'\n[checkpoint]\npath = 'state'\n";
        let job = Job::from_toml_str(text).unwrap().with_base(dir.path()).unwrap();
        let Operator::Join(join) = &job.operators[0] else { panic!("expected a join") };
        fs::write(&join.table.path, "key,x\n1,NA\n").unwrap();
        let (mut lookup, mut other) = (Lookup::new(join, &job.executors), Lookup::new(join, &job.executors));
        assert_eq!((lookup.refresh(), other.refresh()), (Ok(()), Ok(())));
        assert!(Arc::ptr_eq(&lookup.rows, &other.rows));
        assert_eq!(lookup.get(&Value::Int(1)).unwrap(), [Value::Null]);
        fs::remove_file(&join.table.path).unwrap();
        for is_transient in [true, true, false] {
            assert_eq!(lookup.refresh().unwrap_err().transient, is_transient);
            tokio::time::advance(REPLACE_TIMEOUT / 2).await;
        }
    }
}
