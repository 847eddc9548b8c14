//! Tests of Python functions in local runs, with the host's interpreter.

mod pandas;
mod sql;

use std::fs;

use bytes::Bytes;
use tempfile::TempDir;
use tepui_testkit::{Prerequisite, require};

use super::MAX_ATTEMPTS;
use crate::language::job::{Job, edit};
use crate::runtime::batch::slot::SlotRunner;
use crate::storage::Disk;
use crate::tools::local::{check, published_files, run};

const JOB: &str = "name = 'a'\nslots = 1\npython.path = 'f.py'\ncheckpoint.path = 'state'\nbatch.interval_ms = 10\n\
    backpressure.enabled = false\nsink = { kind = 'files', path = 'out' }\n\
    operators = [{ call = 'f', columns = { n = 'int' } }]\n\
    [source]\nkind = 'files'\npath = 'in'\nfinite = true\non_bad_record = 'dead_letter'\n\
    columns = [{ name = 'n', type = 'int' }]";

struct Fixture(TempDir);

impl Fixture {
    /// The input has the numbers below `count`. Returns `None` if the test is to be skipped.
    fn new(code: &str, count: u32) -> Option<Self> {
        if !require(Prerequisite::Python) {
            return None;
        }

        let fixture = Self(tempfile::tempdir().unwrap());
        fs::create_dir(fixture.0.path().join("in")).unwrap();
        fixture.write("in/a.jsonl", &(0..count).map(|n| format!("{{\"n\":{n}}}\n")).collect::<String>());
        fixture.write("f.py", code);
        Some(fixture)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    /// Each change is a key and its value in TOML.
    fn job(&self, changes: &[(&str, &str)]) -> Job {
        let parse = |value: &str| format!("v = {value}").parse::<toml::Table>().unwrap()["v"].clone();
        let changes: Vec<_> = changes.iter().map(|(key, value)| (*key, parse(value))).collect();
        Job::from_toml_str(&edit(JOB, &changes).unwrap()).unwrap().with_base(self.0.path()).unwrap()
    }

    fn read_rows(&self) -> Vec<String> {
        let mut rows = Vec::new();
        for file in published_files(&self.0.path().join("out")).unwrap() {
            rows.extend(fs::read_to_string(file).unwrap().lines().skip(1).map(str::to_owned));
        }
        rows
    }

    fn read_dead_letters(&self) -> String {
        let entries = fs::read_dir(self.0.path().join("state/dead-letters")).unwrap();
        entries.filter_map(|entry| fs::read_to_string(entry.unwrap().path()).ok()).collect()
    }

    async fn run_to_error(&self, changes: &[(&str, &str)]) -> String {
        let error = Box::pin(run(&self.job(changes))).await.unwrap_err();
        assert!(error.is_final(), "{error}");
        error.to_string()
    }
}

#[tokio::test]
async fn a_record_keeps_all_its_rows_or_none_through_two_functions() {
    let code = "\u{feff}def f(r):\r\n    n = r['n']\r\n    for i in range(40000 if n == 1500 else n % 4):\r\n        \
        r['n'] = 10 * n + i % 4\r\n        yield r\r\n\
        def g(r):\r\n    1 / (r['n'] % 70 - 2)\r\n    return r\r\n";
    let Some(fixture) = Fixture::new(code, 3000) else { return };
    let operators = "[{ filter = 'n != 5' }, { call = 'f', columns = { n = 'int' } }, { filter = 'n % 10 != 1' }, \
        { call = 'g', columns = { n = 'int' } }, { map = 'n + 1', as = 'n' }]";
    let totals = Box::pin(run(&fixture.job(&[("operators", operators)]))).await.unwrap().totals;

    let is_bad = |n: &u32| n % 28 == 7;
    let mut expected = Vec::new();
    for n in (0..3000).filter(|n| *n != 5 && !is_bad(n)) {
        let parts = (0..if n == 1500 { 40_000 } else { n % 4 }).filter(|i| i % 4 != 1);
        expected.extend(parts.map(|i| (10 * n + i % 4 + 1).to_string()));
    }
    assert!(fixture.read_rows() == expected);
    assert_eq!(totals.bad_records, (0..3000).filter(is_bad).count() as u64);

    let letters = fixture.read_dead_letters();
    for part in ["g: ZeroDivisionError: division by zero\\nTraceback", "line 7, in g", r#"{\"n\":7}"#] {
        assert!(letters.contains(part), "{part}: {letters}");
    }
}

#[tokio::test]
async fn every_type_returns_unchanged() {
    let code = "def f(r):\n    names = ' '.join(type(value).__name__ for value in r.values())\n    \
        assert not r['a'] or names == 'str int Decimal Decimal float bool datetime datetime date str dict', names\n    \
        return r";
    let types = [
        "text",
        "int",
        "decimal",
        "decimal(38,18)",
        "float",
        "bool",
        "time",
        "time_us",
        "date",
        "interval",
        "json",
    ];
    let input = concat!(
        r#"{"a":"é\"😀\\","b":-9223372036854775808,"c":-0.000001,"d":12345678901234567890.000000000000000001,"e":3,"#,
        r#""f":true,"g":"1969-12-31T23:59:59.999Z","h":"2024-03-01T10:00:00.000001Z","i":"2024-02-29","#,
        r#""j":"1 mon 2 days","k":{"z":[1,null],"é":0.5}}"#,
        "\n{\"a\":null,\"b\":1}\n"
    );
    let named = || ('a'..).zip(types);
    let inputs: Vec<_> =
        named().map(|(name, kind)| format!("{{ name = '{name}', type = '{kind}' }}")).collect();
    let outputs: Vec<_> = named().map(|(name, kind)| format!("{name} = '{kind}'")).collect();
    let columns = format!("[{}]", inputs.join(","));
    let operators = format!("[{{ call = 'f', columns = {{ {} }} }}]", outputs.join(","));

    let mut results = Vec::new();
    for has_call in [true, false] {
        let Some(fixture) = Fixture::new(code, 0) else { return };
        fixture.write("in/a.jsonl", input);
        let mut job = fixture.job(&[
            ("source.columns", &columns),
            ("operators", &operators),
            ("source.on_bad_record", "'fail'"),
        ]);
        if !has_call {
            job.operators.clear();
            job.python = None;
        }
        Box::pin(run(&job)).await.unwrap();
        results.push(fixture.read_rows());
    }
    assert_eq!((results[0].len(), &results[0]), (2, &results[1]));
}

#[tokio::test]
async fn a_result_that_does_not_fit_makes_only_its_record_bad() {
    let code = "import itertools\nRESULTS = [{'m': 1}, 'text', {'n': '1'}, {'n': {1}}, {'n': 2**63}, \
        itertools.repeat({'n': 1}), [{'n': 1}, 2], None, {'n': 8}]\ndef f(r):\n    return RESULTS[r['n']]";
    let Some(fixture) = Fixture::new(code, 9) else { return };
    assert_eq!(Box::pin(run(&fixture.job(&[]))).await.unwrap().totals.bad_records, 7);
    assert_eq!(fixture.read_rows(), ["8"]);

    let letters = fixture.read_dead_letters();
    for part in ["the key 'm'", "`str` as a record", "a set is not a valid int", "values for one record"] {
        assert!(letters.contains(part), "{part}: {letters}");
    }
}

#[tokio::test]
async fn parquet_rows_reach_a_function_and_hashes_are_repeatable() {
    let Some(fixture) =
        Fixture::new("def f(r):\n    hash('a') // (r['n'] - 1)\n    return {'n': hash('a')}", 0)
    else {
        return;
    };
    let Some(writer) = Fixture::new("f = dict", 3) else { return };
    let first = writer.job(&[("sink.format", "'parquet'")]);
    Box::pin(run(&first)).await.unwrap();

    let job = fixture.job(&[("source.path", &format!("'{}'", first.sink.path.display()))]);
    let totals = Box::pin(check(&job)).await.unwrap().totals;
    assert_eq!((totals.output_rows, totals.bad_records), (2, 1));
}

#[tokio::test]
async fn a_computed_column_cannot_fill_the_executor() {
    let Some(fixture) = Fixture::new("def f(n): return 'a' * 2**20", 20) else { return };
    let operators = "[{ call = 'f', arguments = ['n'], columns = { s = 'text' } }]";
    let error = fixture.run_to_error(&[("operators", operators), ("executors.mem", "16")]).await;
    assert!(error.contains("raise `executors.mem`"), "{error}");
}

#[tokio::test]
async fn a_null_has_the_hash_that_python_3_12_gives_it() {
    let code = "def f(r):\n    return {'n': hash((1, (None,))) - hash((1, (0xFCA86420,))) + hash(None)}";
    let Some(fixture) = Fixture::new(code, 1) else { return };
    Box::pin(run(&fixture.job(&[]))).await.unwrap();
    assert_eq!(fixture.read_rows(), ["4238894112"]);
}

#[tokio::test]
async fn a_crash_or_a_hang_is_retried_a_few_times_and_then_names_its_record() {
    for (fault, timeout, cause) in
        [("os._exit(3)", "'2m'", "exit status: 3"), ("time.sleep(600)", "'1s'", "did not return within 1s")]
    {
        let code = format!(
            "import os, time\nopen('starts', 'a').write('.')\ndef f(r):\n    if r['n'] == 5: {fault}"
        );
        let Some(fixture) = Fixture::new(&code, 9) else { return };

        let error = fixture.run_to_error(&[("python.timeout", timeout)]).await;
        assert!(error.contains("`f` for a.jsonl at offset 40: ") && error.contains(cause), "{error}");
        assert_eq!(fs::metadata(fixture.0.path().join("starts")).unwrap().len(), u64::from(MAX_ATTEMPTS));
    }
}

#[tokio::test]
async fn a_file_that_cannot_run_stops_the_job_with_the_cause() {
    for (code, interpreter, cause) in [
        ("def f(r)", "'python3'", "failed to load f.py: SyntaxError"),
        ("import rules", "'python3'", "list your own modules and packages in `python.files`"),
        ("def g(r): pass", "'python3'", "it has no function `f`, only `g`"),
        ("async def f(r): pass", "'python3'", "`f` is async"),
        ("", "'./missing'", "install it, or set `python.interpreter`"),
        ("", "'false'", "`false` is not Python 3.8"),
    ] {
        let Some(fixture) = Fixture::new(code, 1) else { return };
        let error = fixture.run_to_error(&[("python.interpreter", interpreter)]).await;
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn a_receiver_refuses_the_first_record_that_would_stop_the_job() {
    let Some(fixture) = Fixture::new("def f(r):\n    1 / r['n']", 0) else { return };
    let source = "{ kind = 'http', listen = '127.0.0.1:0', columns = [{ name = 'n', type = 'int' }] }";
    let mut runner = SlotRunner::new(&fixture.job(&[("source", source)]), Disk::VOLATILE);
    let records = [r#"{"n":1}"#, r#"{"n":0}"#, "x"].map(Bytes::from);

    let error = runner.check_records(records.iter().cloned(), 0).unwrap_err();
    assert_eq!(error.to_string(), "record 2: f: ZeroDivisionError: division by zero");
    runner.check_records(records.into_iter().take(1), 0).unwrap();
}

#[test]
fn invalid_settings_name_their_keys() {
    let call =
        |keys: &str| format!("v = [{{ call = 'f', {keys} }}]").parse::<toml::Table>().unwrap()["v"].clone();
    for (key, value, problem) in [
        ("python.path", toml::Value::from("f.ipynb"), "python.path: must name a `.py` file"),
        ("python.files", vec!["../g.py"].into(), "python.files: "),
        ("python.image_secret", "login".into(), "python.image_secret: needs `image`"),
        ("operators", toml::Value::Array(Vec::new()), "python: no operator calls a function"),
        ("binary", "file:///program".into(), "python: cannot be combined with `binary`"),
        ("python.functions.f", "str".into(), "python.functions.f: unknown type `str`"),
        (
            "operators",
            call("arguments = ['m'], columns.a = 'int'"),
            "operators[0].arguments: unknown column `m`",
        ),
        ("operators", call("arguments = [], columns.n = 'int'"), "operators[0].columns: with `arguments`"),
        (
            "operators",
            call("arguments = [], only_if = 'n', columns.a = 'int'"),
            "operators[0].only_if: must name",
        ),
    ] {
        let error = Job::from_toml_str(&edit(JOB, &[(key, value)]).unwrap()).unwrap_err().to_string();
        assert!(error.starts_with(problem), "{error}");
    }
}
