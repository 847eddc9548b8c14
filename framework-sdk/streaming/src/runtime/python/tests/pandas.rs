//! The values and the exceptions of pandas and NumPy.

use std::env;

use tepui_testkit::require_found;

use super::{Fixture, run};

/// Runs a function on the numbers below `count`. Returns `None` if the test is to be skipped.
async fn run_with_pandas(code: &str, count: u32, columns: &str) -> Option<Fixture> {
    let executable = env::current_exe().unwrap();
    let mut interpreters = executable.ancestors().take(4).map(|dir| dir.join("peers/pandas/bin/python"));
    let interpreter = require_found("pandas (.ci/peers pandas)", interpreters.find(|path| path.is_file()))?;

    let fixture = Fixture::new(&format!("import numpy as np, pandas as pd\n{code}"), count)?;
    let job = fixture.job(&[
        ("python.interpreter", &format!("'{}'", interpreter.display())),
        ("operators", &format!("[{{ call = 'f', columns = {{ {columns} }} }}]")),
        ("sink.format", "'csv'"),
    ]);
    Box::pin(run(&job)).await.unwrap();
    Some(fixture)
}

#[tokio::test]
async fn every_null_is_null_in_every_type() {
    let code = "NULLS = [pd.NA, pd.NaT, np.nan, np.float32('nan'), np.datetime64('NaT'), np.timedelta64('NaT')]\n\
        def f(r):\n    null = NULLS[r['n']]\n    return dict(dict.fromkeys('abcdefgh', null), i=[null])";
    let columns = "a = 'text', b = 'int', c = 'float', d = 'decimal', e = 'bool', f = 'time', g = 'date', \
        h = 'interval', i = 'json'";
    let Some(fixture) = run_with_pandas(code, 6, columns).await else { return };
    assert_eq!(fixture.read_rows(), [",,,,,,,,[null]"; 6]);
}

#[tokio::test]
async fn intervals_and_times_keep_their_values() {
    let code = "def f(r):\n    span = pd.Timedelta(['90min', '-90min', '-26h', '-1us'][r['n']])\n    \
        time = pd.Timestamp('2024-03-01T00:00+01:00') + span\n    \
        return {'a': span, 'b': span.to_pytimedelta(), 'c': span.as_unit('ns').to_timedelta64(), 'd': time}";
    let columns = "a = 'interval', b = 'interval', c = 'interval', d = 'time_us'";
    let Some(fixture) = run_with_pandas(code, 4, columns).await else { return };

    let expected = [
        ("01:30:00", "2024-03-01T00:30:00"),
        ("-01:30:00", "2024-02-29T21:30:00"),
        ("-1 days -02:00:00", "2024-02-28T21:00:00"),
        ("-00:00:00.000001", "2024-02-29T22:59:59.999999"),
    ];
    let rows = fixture.read_rows();
    assert_eq!(rows.len(), expected.len());
    for (row, (span, time)) in rows.iter().zip(expected) {
        assert!(row.starts_with(&format!("{span},{span},{span},{time}")), "{row}");
    }
}

#[tokio::test]
async fn a_float_is_an_integer_only_if_it_is_exact() {
    let code = "VALUES = pd.Series([3, -2**53 + 1, None, 2**53 + 1, 2.5])\n\
        def f(r):\n    return {'a': r['n'], 'b': VALUES[r['n']]}";
    let Some(fixture) = run_with_pandas(code, 5, "a = 'int', b = 'int'").await else { return };
    assert_eq!(fixture.read_rows(), ["0,3", "1,-9007199254740991", "2,"]);
    assert_eq!(fixture.read_dead_letters().matches("not a valid int").count(), 2);
}

#[tokio::test]
async fn a_traceback_through_a_library_soon_reaches_the_users_line() {
    let code = "def f(r):\n    return pd.DataFrame([r]).groupby('n')['n'].sum().loc['missing']";
    let Some(fixture) = run_with_pandas(code, 1, "n = 'int'").await else { return };

    let letter: serde_json::Value = serde_json::from_str(&fixture.read_dead_letters()).unwrap();
    let lines: Vec<&str> = letter["reason"].as_str().unwrap().lines().collect();
    assert_eq!(lines[..2], ["f: KeyError: 'missing'", "Traceback (most recent call first):"]);
    assert!(lines[2].starts_with("  File \"pandas/") && lines[2].ends_with("more in libraries"), "{lines:?}");
    assert_eq!(lines[3], "  File \"f.py\", line 3, in f");
    assert!(lines[4].contains(".loc['missing']"), "{lines:?}");
}
