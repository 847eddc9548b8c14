//! Follows each error about a file that recommends a key which drops or reinterprets input, and checks all rows.

use super::*;

/// Runs a job until it fails with `advice`, and then with the `corrected` keys. Returns the values of its rows.
async fn follow(files: &[(&str, &[u8])], source: &str, advice: &str, corrected: &str) -> Json {
    let dir = tempfile::tempdir().unwrap();
    let register = MemoryRegister::default();
    for (name, content) in files {
        write(dir.path(), &format!("in/{name}"), content);
    }

    let error = run(dir.path(), &register, source).await.unwrap_err().to_string();
    assert!(error.contains(advice), "{advice}: {error}");
    run(dir.path(), &register, corrected).await.unwrap();
    read_output(dir.path()).iter().map(|row| json!([row["shop"], row["amount"]])).collect()
}

#[tokio::test(start_paused = true)]
async fn an_advised_key_changes_only_what_its_error_names() {
    for (lines, advice, keys, expected) in [
        (
            ",1\nb,\nc,NA\n",
            r#"`null_values` to ["","NA"]"#,
            r#"null_values = ["","NA"]"#,
            json!([[null, 1], ["b", null], ["c", null]]),
        ),
        ("a,1\nb,2\nTotal,3\n", "`total_rows`", "total_rows = 'skip'", json!([["a", 1], ["b", 2]])),
        (
            "a,1\nb,2\nTotal,3\n",
            "`total_rows`",
            "total_rows = 'keep'",
            json!([["a", 1], ["b", 2], ["Total", 3]]),
        ),
        (
            "a,1\nSHOP,AMOUNT\nb,2\n",
            "`repeated_headers`",
            "repeated_headers = 'skip'",
            json!([["a", 1], ["b", 2]]),
        ),
        ("a,1\nb,2,x\n", "`ragged_rows = true`", "ragged_rows = true", json!([["a", 1], ["b", 2]])),
        ("\"a\" b,1\n", "`quote = ''`", "quote = ''", json!([["\"a\" b", 1]])),
        (
            "a,7\nb,1.000\n",
            "`decimal_comma = true`",
            "decimal_comma = true\nthousands_separator = '.'",
            json!([["a", 7], ["b", 1000]]),
        ),
        (
            "a,7\nb,1.000\n",
            "`thousands_separator = \",\"`",
            "thousands_separator = ','",
            json!([["a", 7], ["b", 1]]),
        ),
    ] {
        let file = format!("shop,amount\n{lines}");
        let rows = follow(&[("a.csv", file.as_bytes())], SHOPS, advice, &format!("{SHOPS}\n{keys}")).await;
        assert_eq!(rows, expected, "{keys}");
    }
}

#[tokio::test(start_paused = true)]
async fn advice_on_headers_and_missing_columns_loses_no_record() {
    let optional = SHOPS.replace("'int'", "'int', optional = true");
    let rows = follow(
        &[("a.csv", b"shop\na\n"), ("b.csv", b"shop,amount\nb,2\n")],
        SHOPS,
        "`optional = true`",
        &optional,
    )
    .await;
    assert_eq!(rows, json!([["a", null], ["b", 2]]));

    let rows =
        follow(&[("a.csv", b"a,1\nb,2\n")], SHOPS, "`header = false`", &format!("{SHOPS}\nheader = false"))
            .await;
    assert_eq!(rows, json!([["a", 1], ["b", 2]]));

    let titled: &[u8] = b"unit,EUR\nshop,amount\na,1\n";
    let advice = "if every file begins with such lines, set `skip_lines = 1`";
    let rows = follow(&[("a.csv", titled)], SHOPS, advice, &format!("{SHOPS}\nskip_lines = 1")).await;
    assert_eq!(rows, json!([["a", 1]]));

    let dir = tempfile::tempdir().unwrap();
    let register = MemoryRegister::default();
    write(dir.path(), "in/a.csv", "shop,amount\na,1\n");
    write(dir.path(), "in/b.csv", "b,2\nshop,amount\nt,3\n");
    let error = run(dir.path(), &register, SHOPS).await.unwrap_err().to_string();
    assert!(error.contains("if they are, move it to the top"), "{error}");
    write(dir.path(), "in/b.csv", "shop,amount\nb,2\nt,3\n");
    assert_eq!(run(dir.path(), &register, SHOPS).await.unwrap().totals.output_rows, 3);
}

#[tokio::test(start_paused = true)]
async fn a_null_marker_of_one_column_spares_the_text_of_another() {
    let corrected = "columns = [{ name = 'shop' }, { name = 'amount' }]\n[[operators]]\n\
                     map = \"cast(nullif(amount, 'NA') as bigint)\"\nas = 'amount'";
    let rows =
        follow(&[("a.csv", b"shop,amount\nNA,1\nb,NA\n")], SHOPS, "`nullif` and `cast`", corrected).await;
    assert_eq!(rows, json!([["NA", 1], ["b", null]]));
}

#[tokio::test(start_paused = true)]
async fn one_file_in_another_encoding_garbles_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let register = MemoryRegister::default();
    write(dir.path(), "in/a.csv", b"shop,amount\n\xe9,1\n");
    write(dir.path(), "in/b.csv", "shop,amount\nü,2\n");
    let error = run(dir.path(), &register, SHOPS).await.unwrap_err().to_string();
    assert!(error.contains("if no input file is UTF-8, set `encoding`"), "{error}");
    assert!(error.contains("otherwise keep such records as dead letters"), "{error}");

    run(dir.path(), &register, &format!("{SHOPS}\non_bad_record = 'dead_letter'")).await.unwrap();
    assert_eq!(read_output(dir.path()), [json!({ "shop": "ü", "amount": 2 })]);
    let letters = fs::read_dir(dir.path().join("state/dead-letters")).unwrap();
    let letters: String = letters.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    assert!(letters.contains("6Swx"), "the record's bytes are kept in Base64: {letters}");
}

#[tokio::test(start_paused = true)]
async fn an_advised_time_format_gives_the_right_instant() {
    let columns =
        |keys: &str| format!("columns = [{{ name = 'shop' }}, {{ name = 'amount', type = 'time'{keys} }}]");
    for (text, keys, advice, corrected) in [
        ("1709287200", "", "`format = \"unix_s\"`", ", format = 'unix_s'"),
        ("1709287200000", ", format = 'unix_s'", "`format = \"unix_ms\"`", ", format = 'unix_ms'"),
        ("2024-03-01 11:00:00", "", "set `zone`", ", zone = 'Europe/Berlin'"),
    ] {
        let file = format!("shop,amount\na,{text}\n");
        let rows = follow(&[("a.csv", file.as_bytes())], &columns(keys), advice, &columns(corrected)).await;
        assert_eq!(rows, json!([["a", "2024-03-01T10:00:00Z"]]), "{advice}");
    }
}
