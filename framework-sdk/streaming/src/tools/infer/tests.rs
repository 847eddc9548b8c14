//! Tests of schema inference and of the input check.

use std::fs;

use super::*;
use crate::tools::local::LocalRun;

fn create_files(files: &[(&str, &[u8])]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, content) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    dir
}

/// Infers a job and runs it. Returns its columns, its output and its warnings.
async fn infer_and_run(input: &str, files: &[(&str, &[u8])]) -> [String; 3] {
    let dir = create_files(files);
    let inferred = infer_job(&dir.path().join(input), &dir.path().join("job.toml")).unwrap();
    let is_prose = |line: &&str| line.starts_with("# ") && !line.starts_with("#  ");
    let settings = inferred.text.lines().filter(|line| !is_prose(line));
    let uncommented: Vec<&str> = settings.map(|line| line.trim_start_matches('#')).collect();
    assert!(Job::from_toml_str(&uncommented.join("\n")).unwrap().aggregate.is_some());
    let job = Job::from_toml_str(&inferred.text).unwrap().with_base(dir.path()).unwrap();
    let run = LocalRun::open(&job, 10).unwrap();
    run.run_until(std::future::pending()).await.unwrap();
    let columns: Vec<_> =
        inferred.columns.iter().map(|column| format!("{}:{}", column.name, column.kind)).collect();
    let join = |row: Vec<Option<String>>| {
        row.into_iter().map(Option::unwrap_or_default).collect::<Vec<_>>().join("|")
    };
    let rows: Vec<_> = run.preview().into_iter().map(join).collect();
    [columns.join(" "), rows.join(" "), inferred.warnings.join("\n")]
}

#[tokio::test]
async fn a_type_is_inferred_only_if_it_keeps_every_value_and_assumptions_are_reported() {
    for (values, kind, output, warning) in [
        (["0", "-12"], "int", ["0", "-12"], ""),
        (["10115", "01067"], "text", ["10115", "01067"], ""),
        (["+4930123", "1"], "text", ["+4930123", "1"], ""),
        (["12E3", "1"], "text", ["12E3", "1"], ""),
        (["99999999999999999999", "1"], "text", ["99999999999999999999", "1"], ""),
        (["1.50", "2"], "decimal", ["1.5", "2"], ""),
        (["0.1234567", "2.5e-1"], "float", ["0.1234567", "0.25"], ""),
        (["1.250", "2"], "text", ["1.250", "2"], "thousands separator"),
        (["1,250", "2"], "text", ["1,250", "2"], "thousands separator"),
        (["1.250", "2,5"], "decimal", ["1250", "2.5"], "decimal comma"),
        (["1,250", "2.5"], "decimal", ["1250", "2.5"], "thousands separator"),
        (["TRUE", "false"], "bool", ["true", "false"], ""),
        (["NA", "1"], "int", ["", "1"], "null_values"),
        (["NA", "NO"], "text", ["NA", "NO"], ""),
        (["2024-03-01T10:00:00+01:00", ""], "time", ["2024-03-01T09:00:00Z", ""], ""),
        (["2024-03-01 10:00:00", ""], "time", ["2024-03-01T10:00:00Z", ""], "UTC"),
        (["01/02/2024", "03/02/2024"], "text", ["01/02/2024", "03/02/2024"], "the day or the month"),
        (["01/02/2024", "13/02/2024"], "time", ["2024-02-01T00:00:00Z", "2024-02-13T00:00:00Z"], "UTC"),
        (["1/13/2024 3:04 PM", ""], "time", ["2024-01-13T15:04:00Z", ""], "UTC"),
        (["13/02/24", ""], "text", ["13/02/24", ""], ""),
    ] {
        let content = format!("k;v\na;{}\nb;{}\n", values[0], values[1]);
        let [columns, rows, warnings] = infer_and_run("a.csv", &[("a.csv", content.as_bytes())]).await;
        assert_eq!(columns, format!("k:text v:{kind}"), "{values:?}");
        assert_eq!(rows, format!("a|{} b|{}", output[0], output[1]));
        assert!(
            warnings.contains(warning) && warnings.is_empty() == warning.is_empty(),
            "{values:?}: {warnings}"
        );
    }
}

#[tokio::test]
async fn the_layout_of_a_file_is_detected_and_its_neighbors_are_not_read() {
    let log = b"::1 - - [01/Mar/2024:10:00:00 +0100] \"GET /\" 200 5\n";
    let log_columns = "client:text user:text time:time request:text status:int bytes:int";
    let cases: [(&str, &[u8], &str, &str, &str); 9] = [
        ("a.csv", b"k,n\na,1\nb,2\nc,?\n", "k:text n:text", "a|1 b|2 c|?", "`?` is not a number"),
        ("a.csv", b"k,n\n\"a\\\"b\",1\nc,2\n", "k:text n:int", "a\"b|1 c|2", "backslash"),
        ("My Data.TXT", b"Report\n\nunit price\tx`y\n1\ta\n2\tb\n", "unit price:int x`y:text", "1|a 2|b", ""),
        ("a.csv", b"x,1\ny,2\n", "column1:text column2:int", "x|1 y|2", "read as a record"),
        ("a.csv", b",a,b\n0,1,2\n", "a:int b:int", "1|2", "column 1 is left out"),
        ("a.csv", b"caf\xe9,n\n\xe4,1\n", "café:text n:int", "ä|1", "windows-1252"),
        (
            "a.log",
            b"{\"id\":\"1\"}\n{\"id\":\"2\",\"u\":{\"n\":1.250}}\n",
            "id:text u.n:decimal",
            "1| 2|1.25",
            "",
        ),
        ("a.log", b"10:00,1 up\n10:01,2 down\n", "line:text", "10:00,1 up 10:01,2 down", ""),
        ("a.log", log, log_columns, "::1|-|2024-03-01T09:00:00Z|GET /|200|5", ""),
    ];
    for (name, content, expected_columns, expected_rows, warning) in cases {
        let [columns, rows, warnings] =
            infer_and_run(name, &[(name, content), ("other.csv", b"z\n9\n")]).await;
        assert_eq!([columns, rows], [expected_columns, expected_rows]);
        assert!(
            warnings.contains(warning) && warnings.is_empty() == warning.is_empty(),
            "{name}: {warnings}"
        );
    }
}

#[tokio::test]
async fn the_files_of_a_directory_contribute_their_common_columns_and_partition_keys() {
    let files: [(&str, &[u8]); 2] =
        [("in/y=1/a.csv", b"k,n\na,1\n"), ("in/y=2/a.csv", b"N,k,extra\n1.5,b,x\n")];
    let [columns, rows, warnings] = infer_and_run("in", &files).await;
    assert_eq!([columns, rows], ["k:text n:decimal y:int", "a|1|1 b|1.5|2"]);
    assert!(warnings.contains("`extra` is left out"), "{warnings}");
}

#[tokio::test]
async fn parquet_columns_keep_their_types() {
    use crate::language::value::{Type, Value};
    let columns =
        [("s", Type::Text), ("d", Type::Decimal)].map(|(name, kind)| Column { name: name.into(), kind });
    let mut rows = crate::connectors::parquet::ColumnBuffers::default();
    rows.push(&[Value::Text("1".into()), Value::Decimal(2_000_000)]);
    let content = crate::connectors::parquet::write_file(&columns, &rows, Default::default()).unwrap();
    assert_eq!(
        infer_and_run("in", &[("in/y=3/000000_0", &content)]).await,
        ["s:text d:decimal y:int", "1|2|3", ""]
    );
}

#[test]
fn the_check_fails_only_for_input_that_would_stop_the_job() {
    let check = |keys: &str, files: &[(&str, &[u8])]| {
        let dir = create_files(files);
        let text = format!(
            "name = 'a'\nsink.kind = 'stdout'\ncheckpoint.path = 'state'\n\
             [source]\nkind = 'files'\npath = 'in'\ncolumns = [{{ name = 'n', type = 'int' }}]\n{keys}"
        );
        let checked = check_input(&Job::from_toml_str(&text).unwrap().with_base(dir.path()).unwrap());
        checked.map(|report| report.to_string()).map_err(|error| error.to_string())
    };
    let bad: [(&str, &[u8]); 2] = [("in/a.csv", b"n\n1\n"), ("in/b.csv", b"n\n2\nmany\n")];
    assert_eq!(check("", &bad[..1]).unwrap(), "sampled 1 of 1 input files, records: 1");
    assert!(check("", &bad).unwrap_err().contains("line 3"));
    assert!(check("on_bad_record = 'skip'", &bad).unwrap().contains("1 of 2 sampled records"));
    assert!(check("finite = true", &[]).unwrap().contains("not readable on this host"));
    assert!(check("", &[("in/a.jsonl", b"{\"m\":1}\n")]).unwrap().contains("the member `n`"));
    assert!(check("", &[("in/a.parquet", b"PAR1")]).unwrap().contains("a.parquet"));
    assert!(check("finite = true", &[("in/a.parquet", b"PAR1")]).is_err());
    let join = "[tables.t]\npath = 't.csv'\nkey = 'n'\ncolumns = [{ name = 'x' }]\n[[operators]]\njoin = 't'";
    assert!(check(join, &[]).unwrap().contains("tables.t.path"));
    assert!(check(join, &[("t.csv", b"n,y\n1,a\n")]).unwrap_err().contains("`x`"));
}
