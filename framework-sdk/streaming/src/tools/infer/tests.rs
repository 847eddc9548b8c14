//! Tests of schema inference and of the input check.

use std::fs;

use super::*;
use crate::tools::local::LocalRun;

fn create_files(files: &[(&str, &[u8])]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    add_files(dir.path(), files);
    dir
}

fn add_files(dir: &Path, files: &[(&str, &[u8])]) {
    for (name, content) in files {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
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
        (["01/02/2024", "13/02/2024"], "date", ["2024-02-01", "2024-02-13"], ""),
        (["2024-03-01", "0001-01-01"], "date", ["2024-03-01", "0001-01-01"], ""),
        (["2024-03-01", "2024-03-01 10:00"], "time", ["2024-03-01T00:00:00Z", "2024-03-01T10:00:00Z"], "UTC"),
        (["2024-03-01T10:00:00.123456Z", ""], "time_us", ["2024-03-01T10:00:00.123456Z", ""], ""),
        (["2024-03-01T10:00:00.123456789Z", ""], "time_us", ["2024-03-01T10:00:00.123456Z", ""], "truncated"),
        (["1.9", "1.10"], "text", ["1.9", "1.10"], "version"),
        (["1.05", "1.10"], "decimal", ["1.05", "1.1"], ""),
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
            "id:text u:json",
            "1| 2|{\"n\":1.250}",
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
async fn the_files_of_a_directory_contribute_their_columns_and_partition_keys() {
    let files: [(&str, &[u8]); 2] =
        [("in/y=1/a.csv", b"k,n\na,1\n"), ("in/y=2/a.csv", b"N,k,extra\n1.5,b,x\n")];
    let [columns, rows, warnings] = infer_and_run("in", &files).await;
    assert_eq!([columns, rows], ["k:text n:decimal y:int extra:text", "a|1|1| b|1.5|2|x"]);
    assert!(warnings.contains("only some of the files have `extra`"), "{warnings}");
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
    assert_eq!(check("", &bad[..1]).unwrap(), "sampled 1 of 1 input file, records: 1");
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

/// Infers a job from the files `before`, adds the files `after`, and runs it. Returns its notes, or its error.
async fn report_drift(before: &[(&str, &[u8])], after: &[(&str, &[u8])]) -> String {
    let dir = create_files(before);
    let inferred = infer_job(&dir.path().join("in"), &dir.path().join("job.toml")).unwrap();
    add_files(dir.path(), after);

    let job = Job::from_toml_str(&inferred.text).unwrap().with_base(dir.path()).unwrap();
    let run = LocalRun::open(&job, 0).unwrap();
    match run.run_until(std::future::pending()).await {
        Ok(_) => run.progress().status.notes.join("\n"),
        Err(error) => format!("failed: {error}"),
    }
}

#[tokio::test]
async fn a_job_reports_what_its_sample_missed() {
    let csv: (&str, &[u8]) = ("in/a.csv", b",id,v\n0,1,1.5\n");
    let json: (&str, &[u8]) = ("in/a.jsonl", b"{\"id\":1,\"note\":null}\n{\"id\":1}\n");
    let cases: [(_, &str, &[u8], &[&str]); 10] = [
        (csv, "in/b.csv", b"id,v,fax,\n2,2.25,,\n", &[]),
        (csv, "in/b.csv", b"id,v,fax\n2,1,\n3,1,55\n", &["`fax` (line 3 of b.csv)", "ignored_columns"]),
        (
            csv,
            "in/b.csv",
            b"id,v\n02134,1\n",
            &["failed", "line 2 of b.csv", "`id`: `02134`", "type = \"text\""],
        ),
        (csv, "in/b.csv", b"id,v\n2,1.11\n3,1.10\n", &["`v` (line 3 of b.csv)", "type = \"text\""]),
        (csv, "in/day=1/b.csv", b"id,v\n2,1\n", &["`day` (line 2 of day=1/b.csv)"]),
        (json, "in/b.jsonl", b"{\"id\":2,\"note\":null,\"coupon\":null}\n", &[]),
        (
            json,
            "in/b.jsonl",
            b"{\"ID\":2,\"note\":null}\n",
            &["failed", "line 1 of b.jsonl", "no member `id`"],
        ),
        (
            json,
            "in/b.jsonl",
            b"{\"id\":2}\n{\"id\":3,\"coupon\":\"x\"}\n",
            &["`coupon` (line 2 of b.jsonl)", "source.columns"],
        ),
        (
            json,
            "in/b.jsonl",
            b"{\"id\":2,\"note\":[1]}\n",
            &["`note` (line 1 of b.jsonl)", "type = \"json\""],
        ),
        (json, "in/b.jsonl", b"{\"id\":\"7\"}\n", &["`id` (line 1 of b.jsonl)", "type = \"json\""]),
    ];
    for (sampled, name, content, expected) in cases {
        let report = report_drift(&[sampled], &[(name, content)]).await;
        let is_complete = expected.iter().all(|part| report.contains(part));
        assert!(is_complete && report.is_empty() == expected.is_empty(), "{expected:?}: {report}");
    }
}

fn to_parquet(names: &[&str]) -> Vec<u8> {
    use crate::language::value::{Type, Value};
    let columns: Vec<_> =
        names.iter().map(|name| Column { name: (*name).to_owned(), kind: Type::Int }).collect();
    let mut rows = crate::connectors::parquet::ColumnBuffers::default();
    rows.push(&vec![Value::Int(1); names.len()]);
    crate::connectors::parquet::write_file(&columns, &rows, Default::default()).unwrap()
}

#[tokio::test]
async fn parquet_files_may_differ_in_their_columns() {
    let narrow = to_parquet(&["a"]);
    let wide = to_parquet(&["a", "b"]);
    let [columns, rows, _] = infer_and_run("in", &[("in/1.parquet", &narrow), ("in/2.parquet", &wide)]).await;
    assert_eq!([columns, rows], ["a:int b:int", "1| 1|1"]);

    let added = report_drift(&[("in/1.parquet", &narrow)], &[("in/2.parquet", &wide)]).await;
    assert!(added.contains("`b` (row 1 of 2.parquet)"), "{added}");
    let dropped = report_drift(&[("in/1.parquet", &wide)], &[("in/2.parquet", &narrow)]).await;
    assert!(dropped.starts_with("failed") && dropped.contains("`optional = true`"), "{dropped}");
}

#[tokio::test]
async fn a_column_is_optional_even_if_only_a_file_outside_the_sample_lacks_it() {
    let names: Vec<String> = (0..30).map(|day| format!("in/day{day:02}.csv")).collect();
    let mut files: Vec<(&str, &[u8])> =
        names.iter().map(|name| (name.as_str(), &b"id,Fax No\n1,5\n"[..])).collect();
    files[1].1 = b"id\n2\n";
    files[2].1 = b"id,fax_no\n3,6\n";

    let [columns, rows, _] = infer_and_run("in", &files).await;
    assert_eq!(columns, "id:int Fax No:int");
    assert!(rows.starts_with("1|5 2| 3|6 1|5"), "{rows}");
}

#[tokio::test]
async fn a_json_copy_keeps_its_shape() {
    let content = "{\"id\":1,\"user\":{\"name\":\"kim\"},\"tags\":[\"a\"],\"code\":7,\"big\":99999999999999999999}\n\
                   {\"id\":2,\"user\":{},\"tags\":[],\"code\":\"7\",\"big\":1}\n";
    let dir = create_files(&[("in/a.jsonl", content.as_bytes())]);
    let inferred = infer_job(&dir.path().join("in"), &dir.path().join("job.toml")).unwrap();
    let text = inferred.text.replace("format = \"csv\"", "format = \"jsonl\"");
    let job = Job::from_toml_str(&text).unwrap().with_base(dir.path()).unwrap();
    LocalRun::open(&job, 0).unwrap().run_until(std::future::pending()).await.unwrap();

    let files = crate::tools::local::published_files(&job.sink.path).unwrap();
    assert_eq!(files.iter().map(|file| fs::read_to_string(file).unwrap()).collect::<String>(), content);
}

#[tokio::test]
async fn the_nan_of_python_is_null_at_any_depth() {
    let content = b"{\"n\":1.5,\"list\":[1]}\n{\"n\":NaN,\"list\":[NaN]}\n";
    let [columns, rows, warnings] = infer_and_run("a.jsonl", &[("a.jsonl", content)]).await;
    assert_eq!([columns, rows], ["n:decimal list:json", "1.5|[1] |[null]"]);
    assert!(warnings.contains("`NaN` is read as null in `n`, `list`"), "{warnings}");
}

#[test]
fn a_flattened_object_that_can_be_null_has_no_column_of_its_own() {
    let lines = [r#"{"user":{"name":"a"},"note":null}"#, r#"{"user":null}"#].map(str::to_owned);
    let options = InferOptions { flatten: true };
    let of_topic = records::infer_json_records(&lines, &options);
    assert_eq!(Vec::from_iter(of_topic.columns.iter().map(|column| &column.name)), ["user.name", "note"]);

    let dir = create_files(&[("in/a.jsonl", lines.join("\n").as_bytes())]);
    let of_file = sample::read_sample(&dir.path().join("in"), dir.path(), &options).unwrap();
    assert_eq!(Vec::from_iter(of_file.columns.iter().map(|column| &column.name)), ["user.name", "note"]);
}

#[test]
fn records_are_flattened_on_request_and_versions_are_known_by_name() {
    let describe = |schema: columns::InferredSchema| {
        schema.columns.iter().map(|column| format!("{}:{}", column.name, column.kind)).collect::<Vec<_>>()
    };
    let json = [r#"{"u":{"n":1e5,"tags":[1]}}"#.to_owned()];
    assert_eq!(describe(records::infer_json_records(&json, &InferOptions::default())), ["u:json"]);
    let flat = records::infer_json_records(&json, &InferOptions { flatten: true });
    assert_eq!(describe(flat), ["u.n:float", "u.tags:json"]);

    let names = ["appVersion", "unit_price", "revision", "release"].map(str::to_owned);
    let rows =
        [["1.2", "1.9", "1", "1,9"], ["1.3", "1.10", "2", "1,10"]].map(|row| row.map(str::to_owned).to_vec());
    let expected = ["appVersion:text", "unit_price:decimal", "revision:int", "release:text"];
    assert_eq!(describe(records::infer_text_rows(&names, &rows)), expected);
}

#[test]
fn a_lake_table_is_refused_by_init_and_by_the_check_of_a_source_or_lookup_table() {
    let data = to_parquet(&["n", "x"]);
    let dir = create_files(&[("lake/db/t/_delta_log/0.json", b"{}\n"), ("lake/db/t/a.parquet", &data)]);
    for input in ["lake", "lake/db/t", "lake/db/t/a.parquet"] {
        let error = infer_job(&dir.path().join(input), &dir.path().join("job.toml")).unwrap_err();
        assert!(error.to_string().contains("Delta Lake table"), "{input}: {error}");
    }

    let lookup = |path: &str| {
        format!(
            "tables.t = {{ path = '{path}', key = 'n', columns = [{{ name = 'x' }}] }}\noperators = [{{ join = 't' }}]"
        )
    };
    for (source, rest) in
        [("lake/db/t", String::new()), ("in", lookup("lake/db/t")), ("in", lookup("lake/db/t/a.parquet"))]
    {
        let text = format!(
            "name = 'a'\nsink.kind = 'stdout'\nsource = {{ kind = 'files', path = '{source}', columns = [{{ name = 'n' }}] }}\n{rest}"
        );
        let error =
            check_input(&Job::from_toml_str(&text).unwrap().with_base(dir.path()).unwrap()).unwrap_err();
        assert!(error.to_string().contains("Delta Lake table"), "{rest}: {error}");
    }
}

#[test]
fn a_lookup_table_may_lack_an_optional_column() {
    let dir = create_files(&[
        ("t.csv", b"n\n1\n"),
        ("t.jsonl", b"{\"n\":1}\n"),
        ("t.parquet", &to_parquet(&["n"])),
    ]);
    for name in ["t.csv", "t.jsonl", "t.parquet"] {
        let check = |is_optional: bool| {
            let text = format!(
                "name = 'a'\nsink.kind = 'stdout'\nsource = {{ kind = 'files', path = 'in', columns = [{{ name = 'n' }}] }}\n\
                 tables.t = {{ path = '{name}', key = 'n', columns = [{{ name = 'x', optional = {is_optional} }}] }}\n\
                 operators = [{{ join = 't' }}]"
            );
            check_input(&Job::from_toml_str(&text).unwrap().with_base(dir.path()).unwrap())
        };
        check(true).unwrap();
        let error = check(false).unwrap_err().to_string();
        assert!(error.contains("`optional = true`"), "{error}");
    }
}

#[test]
fn a_file_that_differs_from_many_others_is_named() {
    let describe = |number: usize, content: &[u8]| {
        let dir = create_files(&[]);
        for own in 0..30 {
            let content = if own == number { content } else { b"id,name\n1,a\n2,b\n" };
            add_files(dir.path(), &[(&format!("in/{own:02}.csv"), content)]);
        }
        let inferred = infer_job(&dir.path().join("in"), &dir.path().join("job.toml"));
        inferred.map_or_else(|error| error.to_string(), |inferred| inferred.warnings.join("\n"))
    };

    // The first file is among those that are sampled in full, and the second is not.
    for (number, content, expected) in [
        (4, &b"3,c\n4,d\n"[..], "04.csv has no column in common with the files before it, such as 00.csv"),
        (1, b"3,c\n4,d\n", "01.csv has no column in common"),
        (0, b"3,c\n4,d\n", "04.csv seems to have a header, unlike the first file"),
        (4, b"id,name\n1,caf\xe9\n", "04.csv is not UTF-8, so windows-1252 is assumed"),
        (1, b"id,name\n1,caf\xe9\n", "01.csv is not UTF-8, unlike the sampled files"),
    ] {
        let report = describe(number, content);
        assert!(report.contains(expected), "{expected}: {report}");
    }
    assert_eq!(describe(1, "id,name\n1,café\n".as_bytes()), "");
}

#[tokio::test]
async fn the_job_for_a_json_document_reads_its_longest_array_of_objects() {
    let long = "x".repeat(500_000);
    let wrap = |count: usize, pad: &str| {
        let records = Vec::from_iter((0..count).map(|id| serde_json::json!({ "id": id, "pad": pad })));
        serde_json::json!({ "a": [{}], "b": [1], "log": { "My Records": records }, "next": null })
    };

    // The second is longer than a sample.
    for (count, text) in
        [(3, wrap(3, &long).to_string()), (9, wrap(9, &long).to_string()), (2, format!("{:#}", wrap(2, "")))]
    {
        let dir = create_files(&[("a.json", text.as_bytes())]);
        let inferred = infer_job(&dir.path().join("a.json"), &dir.path().join("job.toml")).unwrap();
        assert!(inferred.warnings.len() == 1 && inferred.warnings[0].contains("`log.My Records`"));

        let job = Job::from_toml_str(&inferred.text).unwrap().with_base(dir.path()).unwrap();
        let run = LocalRun::open(&job, 10).unwrap();
        run.run_until(std::future::pending()).await.unwrap();
        let files = crate::tools::local::published_files(&dir.path().join("output/a")).unwrap();
        let output: String = files.iter().map(|file| fs::read_to_string(file).unwrap()).collect();
        assert_eq!(output.matches("pad").count(), count);

        let extracting = Job::from_toml_str(
            &inferred.text.replace("#[[operators]]\n#map", "[[operators]]\nmap").replace("#as =", "as ="),
        );
        assert_eq!(extracting.unwrap().output_columns().len(), 2);
    }

    let dir = create_files(&[("a.json", b"{\n \"id\": 1\n}\n")]);
    let error = infer_job(&dir.path().join("a.json"), &dir.path().join("job.toml")).unwrap_err().to_string();
    assert!(error.contains("`jq -c .`") && !error.contains("declare"), "{error}");
}
