//! Tests of lake tables, which are refused wherever a source points into them.

use std::path::Path;

use super::*;
use crate::connectors::source::files::{find_lake_table, is_table_error, select_files};
use crate::language::job::Directory;

/// A file of each table's log, one of its data files, and the name in the error.
const TABLES: [(&str, &str, &str); 5] = [
    ("_delta_log/00000000000000000000.json", "day=1/a.parquet", "Delta Lake table"),
    (".hoodie/hoodie.properties", "2024/03/a.parquet", "Hudi table"),
    ("metadata/v1.metadata.json", "data/a.parquet", "Iceberg table"),
    ("metadata/00001-6f2a.gz.metadata.json", "data/day=1/a.parquet", "Iceberg table"),
    ("_spark_metadata/0", "day=1/a.csv", "Spark Structured Streaming"),
];

fn create(root: &Path, names: &[&str]) {
    for name in names {
        fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
        fs::write(root.join(name), "x\n1\n").unwrap();
    }
}

fn select(path: PathBuf, recursive: bool) -> Result<Vec<String>, SourceError> {
    select_files(&Directory { path, recursive, ..Directory::default() })
}

#[test]
fn a_table_is_refused_at_its_root_from_above_and_from_within() {
    for (log, data, name) in TABLES {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("lake/table");
        create(&root, &[log, data]);
        let inner = root.join(data).parent().unwrap().to_owned();
        std::os::unix::fs::symlink(&inner, dir.path().join("link")).unwrap();

        for path in [root.clone(), dir.path().join("lake"), inner.clone(), dir.path().join("link")] {
            for recursive in [false, true] {
                let error = select(path.clone(), recursive).unwrap_err();
                assert!(is_table_error(&error) && !error.is_transient(), "{path:?}: {error}");
                assert!(error.to_string().contains(name), "{path:?}: {error}");
            }
        }
        for path in [root.clone(), root.join(data)] {
            assert!(find_lake_table(&path).unwrap().explain(&path).contains(name));
        }

        let regardless = Directory { path: inner, ignore_table_log: true, ..Directory::default() };
        assert_eq!(select_files(&regardless).unwrap().len(), 1);
    }
}

#[test]
fn files_that_no_table_owns_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let others = ["a.csv", "t/export/b.csv", "plain/c.parquet", "plain/metadata/c.metadata.json"];
    create(dir.path(), &others);
    create(dir.path(), &["t/_delta_log/0.json", "t/0.parquet"]);

    assert_eq!(select(dir.path().to_owned(), true).unwrap(), ["a.csv", "t/export/b.csv"]);
    assert_eq!(select(dir.path().join("t/export"), false).unwrap(), ["b.csv"]);
    assert_eq!(select(dir.path().join("t/_delta_log"), false).unwrap(), ["0.json"]);
    assert_eq!(select(dir.path().join("plain"), false).unwrap(), ["c.parquet"]);
    assert!(find_lake_table(&dir.path().join("t/export/b.csv")).is_none());
}

#[test]
fn a_log_that_appears_later_stops_the_job() {
    let mut source = Watched::new("");
    source.write("a.csv", "x\n1\n");
    assert_eq!(source.drain(9), ["1"]);

    source.write("_spark_metadata/0", "v1\n");
    assert!(source.lasting_error().contains("`_spark_metadata`"));
    source.keys = "ignore_table_log = true";
    assert_eq!(source.drain(9), NONE);
}
