//! Tests of the SQL script splitter.

use serde_json::{Value, json};

use super::split;
use crate::commands::work::jvm::text_file::decode;

fn parse(bytes: impl AsRef<[u8]>) -> Value {
    json!(split(&decode(bytes.as_ref()).unwrap()).unwrap())
}

fn execute(line: usize, sql: &str, continues_set: bool) -> Value {
    json!({ "line": line, "sql": sql, "continues_set": continues_set })
}

#[test]
fn semicolons_in_quotes_and_comments_end_nothing() {
    let first = "INSERT INTO `a;``b` /* ; ' */ SELECT 'it''s; --', '\\', '' -- don’t;\n // it's;\nFROM t";
    let second = "insert into b select case when x then 1 end from t /*+ OPTIONS('a'=';') */";
    assert_eq!(
        parse(format!("-- it's; first\n{first};;\n/* a\nb */ {second}\n")),
        json!([execute(2, first, false), execute(6, second, false)])
    );
}

#[test]
fn encodings_and_line_endings_do_not_change_the_statements() {
    let expected = json!([execute(2, "INSERT INTO t\nVALUES ('é😀\u{fffd}')", false)]);
    for mark in ["", "\u{feff}"] {
        for newline in ["\n", "\r\n", "\r"] {
            let text = format!("{mark}-- a\nINSERT INTO t\nVALUES ('é😀\u{fffd}');\n").replace('\n', newline);
            assert_eq!(parse(&text), expected);
            for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                assert_eq!(parse(text.encode_utf16().flat_map(to_bytes).collect::<Vec<_>>()), expected);
            }
        }
    }
    for invalid in [&b"--\n'caf\xe9'"[..], b"a\0\n\0b"] {
        assert!(decode(invalid).unwrap_err().to_string().starts_with("line 2 is neither"));
    }
}

#[test]
fn both_forms_of_a_statement_set_group_their_inserts() {
    for begin in ["BEGIN STATEMENT SET;", "execute /* x */ statement set begin"] {
        assert_eq!(
            parse(format!("{begin}\nINSERT a;\nINSERT b;\nEnd;\nINSERT c;")),
            json!([
                execute(2, "INSERT a", true),
                execute(3, "INSERT b", false),
                execute(5, "INSERT c", false)
            ])
        );
    }
}

#[test]
fn settings_are_read_with_and_without_quotes() {
    for (statement, value) in [
        ("SET 'a.b-c' = 'it''s; x=y'", Some("it's; x=y")),
        ("set a.b-c=file:///x/y", Some("file:///x/y")),
        ("SET -- why\n'a.b-c'=''", Some("")),
        ("RESET 'a.b-c'", None),
    ] {
        assert_eq!(
            parse(format!("{statement}; INSERT a"))[0],
            json!({ "line": 1, "key": "a.b-c", "value": value })
        );
    }
}

#[test]
fn errors_name_their_line_and_cause() {
    for (script, expected) in [
        ("\nINSERT 'a;\n", "line 2: this ' is never closed"),
        ("INSERT a;\n/*/", "line 2: this comment has no closing"),
        ("\nINSERT ‘a’", "line 2: found the typographic quote"),
        ("INSERT\u{a0}a", "line 1: found a no-break"),
        ("\nSELECT 1;", "line 2: a query's result"),
        ("SET 'a' = 'b'\nINSERT a;", "line 1: expected SET"),
        ("SET a = b--c\n; INSERT a;", "line 1: expected SET"),
        ("SET \"a\" = \"b\";", "line 1: expected SET"),
        ("RESET;", "line 1: expected RESET"),
        ("SET 'taskmanager.numberOfTaskSlots' = '2';", "set it with -D"),
        ("SET 'execution.savepoint.path' = '/s';", "--from-savepoint"),
        (
            "INSERT a;\nSET execution.runtime-mode=batch;",
            "line 2: execution.runtime-mode applies to the whole",
        ),
        ("BEGIN STATEMENT SET;\nINSERT a;", "line 1: this statement set has no END"),
        ("INSERT a; BEGIN STATEMENT SET;\nEND;", "line 2: this statement set is empty"),
        ("BEGIN STATEMENT SET;\nDROP TABLE a;", "line 2: a statement set can contain only"),
        ("INSERT a;\nEND;", "line 2: END without"),
        ("CREATE VIEW v AS SELECT 1;", "no statement starts a job"),
        ("", "no statement starts a job"),
    ] {
        let error = format!("{:#}", split(script).unwrap_err());
        assert!(error.contains(expected), "{script}: {error}");
    }
}
