//! Tests of the file formats. Files are read as a job reads them, in batches of several sizes.

use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Write};
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::tokenizer::{CsvSyntax, skip_line_breaks};
use super::*;
use crate::connectors::source::files::open_file::OpenFile;
use crate::connectors::source::{ScanLimits, SourceError};
use crate::language::job::{Directory, FileFormat, Job, JobError, Rules, Source};
use crate::language::value::Value;

const NO_LIMITS: ScanLimits = ScanLimits { records: u64::MAX, bytes: u64::MAX };
const TEXT_COLUMNS: &str = "columns = [{ name = 'a' }, { name = 'b' }]";
const CLEAN: &str = "shop,amount\nnörth,1\nsouth,2\n";
const CLEAN_ROWS: &str = "nörth|1 / south|2";

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

pub(crate) fn zstandard(bytes: &[u8]) -> Vec<u8> {
    zstd::encode_all(bytes, 1).unwrap()
}

/// Encodes `text` with a byte order mark.
pub(crate) fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(to_bytes).collect()
}

fn parse_source(dir: &Path, keys: &str) -> Result<Source, JobError> {
    let default = "columns = [{ name = 'shop' }, { name = 'amount', type = 'int' }]";
    let (path, columns) = (dir.display(), if keys.contains("columns") { "" } else { default });
    let job = Job::from_toml_str(&format!(
        "name = 'a'\n[source]\nkind = 'files'\npath = '{path}'\nfinite = true\n{columns}\n{keys}\n\
         [sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = '/state'\n"
    ));
    job.map(|job| job.source)
}

fn create(name: &str, keys: &str, content: impl AsRef<[u8]>) -> (tempfile::TempDir, Source) {
    let dir = tempfile::tempdir().unwrap();
    let (path, source) = (dir.path().join(name), parse_source(dir.path(), keys).unwrap());
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
    (dir, source)
}

fn render(values: &[Value]) -> String {
    let texts = values.iter().map(|value| {
        let mut text = String::from(if value.is_null() { "null" } else { "" });
        value.write_text(&mut text);
        text
    });
    texts.collect::<Vec<_>>().join("|")
}

/// Returns the rows and bad records of a file, or the error that stops the job.
fn read(name: &str, keys: &str, content: impl AsRef<[u8]>) -> String {
    let (_dir, source) = create(name, keys, content);
    let [single, whole] = [1, 1000].map(|batch| match read_file_in_batches(&source, name, batch) {
        Ok(rows) => {
            let rows = rows
                .into_iter()
                .map(|row| row.map_or_else(|error| format!("BAD {error}"), |row| render(&row)));
            rows.collect::<Vec<_>>().join(" / ")
        }
        Err(error) => format!("FATAL {error}"),
    });
    assert_eq!(single, whole);
    whole
}

#[track_caller]
fn assert_mentions(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{text:?} lacks one of {parts:?}");
}

#[test]
fn files_as_people_save_them_read_like_a_clean_file() {
    let prefixes = [
        "",
        "\u{feff}",
        "Sales by shop\n\n",
        "Sales,\n,\n",
        "Sales, March\n\n",
        "# a, b\n# c, d\n",
        "\"Q1\n",
    ];
    for prefix in prefixes {
        for delimiter in [",", ";", "\t", "|", ", "] {
            for newline in ["\n", "\r\n", "\r"] {
                let text = format!("{prefix}{CLEAN}").replace(',', delimiter).replace('\n', newline);
                assert_eq!(read("a.csv", "", &text), CLEAN_ROWS, "{text:?}");
            }
        }
    }
    for text in [
        "Shop , AMOUNT,Till\nnörth,1,7\nsouth,2,7",
        "sep=:\nshop:amount\nnörth:1\nsouth:2\n",
        "shop,amount\nnörth,1\n,\n   \n\nsouth,2\n\"\",\"\"\n",
        "shop,amount\nnörth,1\nshop,amount\n\u{feff}\"shop\",\"amount\"\nsouth,2\n",
        "\"amount\", \"x\", \"shop\"\n1, \"a,\nb\", nörth\n2, c, \"south\" \n",
        "shop,amount,,\nnörth,1,,\nsouth,2,,\n",
        "shop;\"price,\nnet\";amount\nnörth;1,5;1\nsouth;2,5;2\n",
        "Amount,shop,amount,x,x\n9,nörth,1,,\n9,south,2,,\n",
    ] {
        assert_eq!(read("a.CSV", "", text), CLEAN_ROWS, "{text:?}");
    }
    assert_eq!(read("a.tsv", "columns = [{ name = 'unit_price' }]", "Unit Price\n1,5\n"), "1,5");
    for empty in ["", "\n \n", "\u{feff}", "shop,amount"] {
        assert_eq!(read("a.csv", "", empty), "");
    }
}

#[test]
fn text_is_not_altered() {
    assert_eq!(
        read("a.csv", "", "shop,amount\n a ,1\n5\" pipe,2\n\"\"\"C:\\\",3\nshop,4\n"),
        " a |1 / 5\" pipe|2 / \"C:\\|3 / shop|4"
    );
    assert_eq!(
        read("a.csv", "columns = [{ name = 'word' }]", "word\nword\n\"\"\na;b\n"),
        "word / null / a;b"
    );
}

#[test]
fn keys_settle_what_cannot_be_detected() {
    for (keys, text) in [
        ("delimiter = ' '", "shop amount\n\"nörth\" 1\nsouth 2\n"),
        ("quote = \"'\"", "'shop',amount\n'nörth',1\nsouth,'2'\n"),
        ("header = false", "nörth;1\nsouth;2\n"),
        ("header = false\nskip_lines = 2", "a,b\r\n\r\nnörth,1\r\nsouth,2\r\n"),
        ("skip_lines = 1", "from,2024\nshop,amount\nnörth,1\nsouth,2\n"),
        ("trim = true", "shop,amount\n nörth , 1\n \"south\",2\n"),
        ("ragged_rows = true", "shop,amount,x\nnörth,1\nsouth,2,3,4\n"),
        ("total_rows = 'skip'", "shop,amount\nnörth,1\nsouth,2\nTOTAL,3\n"),
    ] {
        assert_eq!(read("a.csv", keys, text), CLEAN_ROWS, "{keys}");
    }
    assert_eq!(
        read("a.csv", r"escape = '\'", ["shop,amount", r#""a \"b\", \d\\",1"#].join("\n")),
        r#"a "b", \d\|1"#
    );
    assert_eq!(read("a.tsv", "quote = ''", "shop\tamount\n\"a\t1\n"), "\"a|1");
    assert_eq!(read("a.csv", "trim = false", "amount, shop\n1, a\n"), " a|1");
}

#[test]
fn keys_decide_whether_empty_rows_and_headers_are_records() {
    let read =
        |key: &str, rows: &str| read("a.csv", &format!("{TEXT_COLUMNS}\n{key}"), format!("a,b\n{rows}"));
    assert_mentions(&read("", "A,B"), &["BAD", "`repeated_headers`"]);
    assert_mentions(&read("", "B,A"), &["FATAL", "`repeated_headers"]);
    assert_eq!(read("repeated_headers = 'skip'", "A,B"), "");
    assert_eq!(read("repeated_headers = 'keep'", "a,b\nB,A"), "a|b / B|A");
    assert_eq!(read("empty_rows = 'keep'", ",\n \n"), "null|null");
    assert_eq!(read("ragged_rows = true", "\"x,\ny\",1,"), "x,\ny|1");
}

#[test]
fn a_job_begun_by_the_first_release_keeps_what_it_read_correctly() {
    let (_dir, mut source) =
        create("a.csv", TEXT_COLUMNS, "a, b\n1, 2,\n\"x\ny\",1,\n,\nA,B\nb,a\na, b\n1,2,3\n");
    let range = OpenFile::open(&source, "a.csv", true).unwrap().read_next(NO_LIMITS).unwrap().unwrap();
    source.notation.rules = Rules::LEGACY;
    let records = RecordDecoder::new(&source, "a.csv", &range);
    let texts = records.map(|record| match record.decoded {
        Decoded::Row(row) => render(&row.values),
        Decoded::Ignored => "ignored".to_owned(),
        Decoded::Bad(_) => "bad".to_owned(),
        Decoded::Unreadable(error) => panic!("{error}"),
        Decoded::Fatal(error) => panic!("{error}"),
    });
    assert_eq!(texts.collect::<Vec<_>>(), ["1| 2", "x\ny|1", "null|null", "A|B", "b|a", "ignored", "bad"]);
}

#[test]
fn invalid_keys_are_rejected() {
    for (keys, problem) in [
        ("delimiter = '::'", "source.delimiter: must be one"),
        ("delimiter = '\"'", "source.delimiter: must differ"),
        ("encoding = 'ebcdic'", "source.encoding: unsupported"),
        ("format = 'jsonl'\nheader = false", "source.header: does not apply"),
        ("pattern = '('", "source.pattern: regex parse error"),
        ("pattern = '(a) (b)'", "(?<shop>"),
    ] {
        assert_mentions(&parse_source(Path::new("/in"), keys).unwrap_err().to_string(), &[problem]);
    }
}

#[test]
fn a_malformed_line_is_one_bad_record() {
    for (line, reason) in [
        ("south,1,250,x", "4 fields instead of 3"),
        ("south,1", "2 fields instead of 3"),
        (r#""the \"blue\" lamp",1,x"#, "set `escape = '\\'`"),
        ("Total,3,", "`total_rows`"),
    ] {
        let rows = read("a.csv", "", format!("shop,amount,note\na,1,\nb,2,\n{line}\nc,4,\n"));
        assert_mentions(&rows, &["a|1 / b|2 / BAD ", reason, " / c|4"]);
    }
    assert_mentions(&read("a.csv", "", "shop,amount\na,1\nb,\"2\n"), &["a|1 / BAD a quote is not closed"]);
    let grouped = read("a.csv", "thousands_separator = ','", "shop;amount\na;1,000\nb;2\nTotal;1,002\n");
    assert!(grouped.contains("`total_rows`"), "{grouped}");
    assert_eq!(read("a.csv", "", "shop,amount\nShell,1\nBP,2\nTotal,4\n"), "Shell|1 / BP|2 / Total|4");
}

#[test]
fn subtotals_are_not_taken_for_records() {
    let report = "shop,amount\na,1\nb,2\nSubtotal,3\nc,4\nSubtotal,4\nTotal,7\n";
    assert_eq!(read("a.csv", "", report).matches("`total_rows`").count(), 3);
    assert_eq!(read("a.csv", "total_rows = 'skip'", report), "a|1 / b|2 / c|4");

    let excel = "shop,amount\na,1\na,2\na Total,3\nb,4\nb Total,4\nGrand Total,7\n";
    assert_mentions(&read("a.csv", "", excel), &["include subtotals"]);

    let skipping = |content: &str| read("a.csv", "total_rows = 'skip'", content);
    assert_mentions(&skipping(excel), &["include subtotals"]);
    assert_eq!(skipping("shop,amount\na,1\nSubtotal,1\n"), "a|1");
    assert_eq!(skipping("shop,amount\na,1\nSubtotal,9\n"), "a|1 / Subtotal|9");
}

#[test]
fn an_unclosed_quote_never_swallows_rows() {
    let many = "c,3,fine\n".repeat(130_000);
    for rest in ["c,3,fine\n", "c,3,\"fine\"\nd,4,fine\n", "c 5\",3,fine\n", &many] {
        let error = read("a.csv", "", format!("shop,amount,note\r\na,1,\"x\ny\"\r\nb,2,\"rush\n{rest}"));
        assert_mentions(&error, &["FATAL line 4 of a.csv", "quote is not closed"]);
    }
}

#[test]
fn an_ambiguous_file_is_rejected_with_the_remedy() {
    for (name, keys, text, reason) in [
        ("a.csv", "", "shop,amount,amount\na,1,2\n", "`amount` twice, as fields 2 and 3"),
        ("a.csv", "", "shop,Amount,AMOUNT\na,1,2\n", "`amount` twice"),
        ("a.csv", "", "Title\nshop;sum\na;1\n", "no column `amount`: line 2 is `shop;sum`"),
        ("a.csv", "", "a,1\n", "`header = false`"),
        ("a.csv", "", "a,1\nshop,amount\nz,2\n", "`skip_lines = 1`"),
        ("a.csv", "", "shop,amount\na,1\namount,shop\n2,3\n", "another order"),
        ("a.csv", "header = false", "a;1,5\n", "set `delimiter`"),
        ("a.csv", "", "PK\u{3}\u{4}", "spreadsheet"),
        ("a.json", "", "{\n \"shop\": \"a\"\n}\n", "pretty-printed"),
        ("a.log", "pattern = '(?<shop>.)'", "a\n", "(?<amount>"),
    ] {
        assert_mentions(&read(name, keys, text), &["FATAL", name, reason]);
    }
}

#[test]
fn encodings_come_from_the_byte_order_mark_or_the_job() {
    let (little, latin) = (utf16(CLEAN, u16::to_le_bytes), encoding_rs::WINDOWS_1252.encode(CLEAN).0);
    assert_eq!(read("a.csv", "", &little), CLEAN_ROWS);
    assert_eq!(read("a.csv.gz", "encoding = 'latin-1'", gzip(&utf16(CLEAN, u16::to_be_bytes))), CLEAN_ROWS);
    assert_eq!(read("a.csv", "encoding = 'utf-16le'", &little[2..]), CLEAN_ROWS);
    assert_eq!(read("a.csv", "encoding = 'latin-1'", &latin), CLEAN_ROWS);
    assert_eq!(read("a.csv", "encoding = 'latin-1'", format!("\u{feff}{CLEAN}")), CLEAN_ROWS);
    // The second byte of this character is `|`.
    assert_eq!(read("a.csv", "encoding = 'shift_jis'", b"shop|amount\n\x83\x7c|1\n"), "ポ|1");
    assert_eq!(read("a.csv", "", b"shop,amount,x\na,1,\xff\n"), "a|1");
    assert_mentions(
        &read("a.csv", "", &latin),
        &["BAD column `shop` is not UTF-8; if no input file is UTF-8, set `encoding`"],
    );
    assert_mentions(&read("a.csv", "", &little[2..]), &["FATAL", "utf-16le"]);
    assert_mentions(&read("a.csv", "", &little[..little.len() - 1]), &["nörth|1 / BAD"]);
}

#[test]
fn windows_1252_does_not_garble_a_record_in_utf8() {
    let read_shop =
        |shop: &[u8]| read("a.csv", "encoding = 'windows-1252'", [b"shop,amount\n", shop, b",1\n"].concat());
    for shop in ["Köln", "Łódź", "5 €", "Київ", "東京", "Brașov și Târgu"] {
        assert_eq!(read_shop(shop.as_bytes()), format!("{shop}|1"));
    }
    assert_eq!(read_shop(b"\x84gro\xdf\x93"), "„groß“|1");

    // These bytes are also valid UTF-8, so the declared encoding decides.
    assert_eq!(read_shop(b"CAF\xc9\x85"), "CAFÉ…|1");
    assert_eq!(read_shop(b"AMANH\xc3\x85"), "AMANHÃ…|1");
    assert_eq!(read("a.csv", "encoding = 'windows-1250'", b"shop,amount\nP\xd3\xa3,1\n"), "PÓŁ|1");
}

#[test]
fn archives_may_have_several_members_but_must_be_intact() {
    let (first, second) = CLEAN.as_bytes().split_at(14);
    for (name, bytes) in [
        ("a.csv.GZ", [gzip(first), gzip(second)].concat()),
        ("a.csv.zst", [zstandard(first), zstandard(second)].concat()),
    ] {
        assert_eq!(read(name, "", &bytes), CLEAN_ROWS);
        assert_mentions(&read("a.csv", "", &bytes), &["FATAL", "set `compression"]);
        for (broken, kind) in
            [(&bytes[..bytes.len() - 3], ErrorKind::UnexpectedEof), (&bytes[1..], ErrorKind::InvalidData)]
        {
            let (_dir, source) = create(name, "", broken);
            let error = read_file_in_batches(&source, name, 9).unwrap_err();
            assert!(matches!(&error, SourceError::Io { source, .. } if source.kind() == kind), "{error:?}");
        }
    }
}

#[test]
fn dotted_columns_reach_nested_members() {
    let keys =
        "columns = [{ name = 'u.name' }, { name = 'u.a.n', type = 'int' }, { name = 'u.a' }, { name = 'x' }]";
    let lines = [
        r#"{"name":"no","u":{"name":"k\u00efm","a":{"n":1},"x":1}}"#,
        r#"{"u.name":"flat","u":{"name":"nested","a.n":2}}"#,
        " ",
        r#"{"u":{"name":"","a":7}}"#,
        r#"{"u":null}"#,
    ];
    let text = format!("\u{feff}{}", lines.join("\r\n"));
    assert_eq!(
        read("a.ndjson", keys, &text),
        r#"kïm|1|{"n":1}|null / flat|2|null|null / |null|7|null / null|null|null|null"#
    );
    let (_dir, source) = create("a.jsonl", keys, text + "\n{\"x\":1}{}");
    let sample = decode_sample(&source, "a.jsonl", 10).unwrap();
    assert_eq!((sample.rows.len(), sample.absent_columns), (4, Some(BTreeSet::from(["x".to_owned()]))));
    assert_mentions(
        &sample.bad[0].to_string(),
        &["line 6 of a.jsonl", "not one JSON object", "at column 8: `{}`"],
    );
}

#[test]
fn named_groups_are_the_columns_of_a_line() {
    let rows = read("a.log.1", r"pattern = '^(?<shop>[a-z]+)(?: (?<amount>\d+))?$'", "a 1\r\n\nb\n\"?\nc 3");
    assert_eq!(rows, "a|1 / b|null / BAD the line does not match `source.pattern` / c|3");
    assert_eq!(read("a.txt", "format = 'lines'\ncolumns = [{ name = 'text' }]", " a,\"b\rc\n"), " a,\"b\rc");
}

#[test]
fn partition_directories_supply_the_columns_that_a_file_lacks() {
    assert_eq!(read("shop=a%2Fb+%C3%B6%/x=1/p.csv", "", "amount\n1\n"), "a/b+ö%|1");
    assert_eq!(read("shop=__HIVE_DEFAULT_PARTITION__/p.csv", "header = false", "1\n"), "null|1");
    assert_eq!(read("amount=007/p.jsonl", "", "{\"shop\":\"a\"}\n{\"amount\":1}"), "a|7 / null|1");
    assert_eq!(read("shop=x/p.csv", "", CLEAN), CLEAN_ROWS);
}

#[test]
fn names_imply_formats() {
    for (name, format, is_text, unrotated) in [
        ("d=1.5/A.CSV.Gz", Some(FileFormat::Csv), false, "d=1.5/A.CSV"),
        ("a.jsonl-2024-03-01.zst", Some(FileFormat::JsonLines), false, "a.jsonl"),
        ("p-0.snappy.parquet", Some(FileFormat::Parquet), false, "p-0.snappy.parquet"),
        ("access.log.2.gz", None, true, "access.log"),
        ("messages-20240301", None, true, "messages"),
        ("a.csv/part-00001", None, true, "a.csv/part-00001"),
        ("a.csv.part", None, false, "a.csv.part"),
        ("a.csv.bz2", None, false, "a.csv.bz2"),
    ] {
        let found = classify(name);
        assert_eq!((found.format, found.is_text, found.unrotated), (format, is_text, unrotated));
    }
}

#[test]
fn a_file_that_grows_byte_by_byte_gives_each_record_once() {
    let text = "Report\r\n\r\nshop;amount;\"a\nb\"\r\n\"🦀;\r\n\"\"\";1;\r\nsouth;22;\r\n";
    for bytes in
        [format!("\u{feff}{text}").into_bytes(), utf16(text, u16::to_le_bytes), utf16(text, u16::to_be_bytes)]
    {
        let (dir, source) = create("a.csv", "", "");
        let mut file = fs::File::create(dir.path().join("a.csv")).unwrap();
        let (mut offset, mut planned) = (0, Vec::new());
        for byte in bytes {
            file.write_all(&[byte]).unwrap();
            let records =
                OpenFile::open(&source, "a.csv", false).unwrap().read_records(offset, NO_LIMITS).unwrap();
            offset = records.start + records.data.len() as u64;
            planned.extend(records.ends.iter().map(|end| records.start + *end as u64));
        }
        let whole = OpenFile::open(&source, "a.csv", true).unwrap().read_records(0, NO_LIMITS).unwrap();
        assert_eq!(planned, whole.ends.iter().map(|end| whole.start + *end as u64).collect::<Vec<_>>());
        assert_eq!(read("a.csv", "", fs::read(dir.path().join("a.csv")).unwrap()), "🦀;\r\n\"|1 / south|22");
    }
}

#[test]
fn a_growing_file_explains_why_it_is_not_read() {
    let explain = |text: &str| {
        let (_dir, source) = create("a.csv", "", text);
        let mut file = OpenFile::open(&source, "a.csv", false)?;
        assert!(file.read_records(0, NO_LIMITS)?.at_end);
        Ok::<_, SourceError>(file.explain_wait().unwrap_or_default())
    };
    assert_eq!(explain("shop,amount\na,1\n").unwrap(), "");
    assert_mentions(&explain("shop,amount\na,1\n\"b").unwrap(), &["line ending"]);
    assert_mentions(&explain("shop,amount\na,1\n\"b,2\nc,3\n").unwrap(), &["byte 16", "quote"]);
    assert_mentions(&explain("shop:amount\na:1\n").unwrap(), &["declared columns"]);
    assert_mentions(&explain("shop,sum\na,1\n").unwrap_err().to_string(), &["no column `amount`"]);
}

#[test]
fn records_that_are_found_many_at_a_time_end_where_each_one_ends() {
    let mut rng = SmallRng::seed_from_u64(1);
    for format in [FileFormat::Csv, FileFormat::JsonLines, FileFormat::Lines] {
        let layout = Layout { format, ..Layout::positional(1) };
        for _ in 0..200 {
            let alphabet = if rng.random() { "aaaaaaaa,\r\n\n" } else { "aaaaaaaaaaaaaaaa,,\r\n\n\"" };
            let data: Vec<u8> =
                (0..300).map(|_| alphabet.as_bytes()[rng.random_range(0..alphabet.len())]).collect();

            let mut end = rng.random_range(0..20);
            layout.find_plain_records(&data, end, |next| {
                let first = skip_line_breaks(&data, end);
                let mut fields = Vec::new();
                let frame = layout.frame(&data[first..], &mut fields);
                assert_eq!((next, fields.len()), (first + frame.len + 1, 0), "{data:?}");
                end = next;
                true
            });
            assert!(end > 128 || (format == FileFormat::Csv && alphabet.contains('"')), "{data:?}");
        }
    }
}

/// Release 0.1.0 computed its stored offsets and record counts with the `csv` crate.
#[test]
fn records_end_where_the_csv_crate_ends_them() {
    let (mut rng, layout, mut fields) = (SmallRng::seed_from_u64(1), Layout::positional(1), Vec::new());
    for _ in 0..1000 {
        let data: Vec<u8> =
            (0..rng.random_range(0..100)).map(|_| b"ab,,\"\"\r\n\\ "[rng.random_range(0..10)]).collect();
        let mut reader = csv::ReaderBuilder::new().has_headers(false).flexible(true).from_reader(&data[..]);
        let (mut record, mut at) = (csv::StringRecord::new(), skip_line_breaks(&data, 0));
        while reader.read_record(&mut record).unwrap() {
            let rest = &data[at..];
            let (len, frame) =
                (layout.frame(rest, &mut fields).len, CsvSyntax::STANDARD.split(rest, &mut fields));
            assert_eq!(
                (frame.len, data.len().min(at + len + 1) as u64),
                (len, reader.position().byte()),
                "{data:?}"
            );
            assert_eq!(fields.len(), record.len());
            for (field, expected) in fields.iter().zip(&record).filter(|_| frame.fault.is_none()) {
                // The crate appends spaces after a closing quote to the field.
                assert_eq!(
                    CsvSyntax::STANDARD.read_text(rest, *field).trim_end_matches(' '),
                    expected.trim_end_matches(' ')
                );
            }
            at = skip_line_breaks(&data, at + len);
        }
        assert_eq!(at, data.len());
    }
}

#[test]
fn sniffing_needs_no_declared_columns() {
    for (name, text, expected) in [
        ("d=1/a.csv", "Sales;\n\nshop;net\na;1,5\nshop;net\n;\nb;2,5\nc\n", "shop|net|d a|1,5|1 b|2,5|1"),
        ("a.csv", "Report\nshop,n\na,1\n", "shop|n a|1"),
        ("a.csv", "sep=:\nshop:n\na:1\n", "shop|n a|1"),
        ("a.csv", "word\na;b\nc\nd\n", "word a;b c d"),
        ("a.jsonl", "{\"z\":1,\"u\":{\"n\":\"k\"}}\n{\"a\":[1]}\n", "z|u.n|a 1|k| ||[1]"),
    ] {
        let (dir, _) = create(name, "", text);
        let options = SniffOptions { flatten: true, ..SniffOptions::new(9) };
        let sample =
            sniff(&Directory { path: dir.path().to_owned(), ..Directory::default() }, name, options).unwrap();
        let rows =
            sample.rows.into_iter().map(|row| row.into_iter().map(Option::unwrap_or_default).collect());
        let lines: Vec<String> = [sample.names].into_iter().chain(rows).map(|row| row.join("|")).collect();
        assert_eq!(lines.join(" "), expected);
    }
}

#[test]
fn a_total_row_is_not_read_as_a_record_when_its_check_fails() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("a.csv"), "a,b\nx,1\ny,2\nTotal,3\n").unwrap();
    let text =
        format!("source = {{ kind = 'files', path = {:?}, columns = [{{ name = 'a' }}] }}", dir.path());
    let source = crate::language::job::Inputs::from_toml_str(&text).unwrap().source;
    let range = OpenFile::open(&source, "a.csv", true).unwrap().read_next(NO_LIMITS).unwrap().unwrap();

    fs::remove_file(dir.path().join("a.csv")).unwrap();
    let last = RecordDecoder::new(&source, "a.csv", &range).last().unwrap();
    assert!(matches!(last.decoded, Decoded::Unreadable(error) if error.is_transient()));
}

#[test]
fn an_optional_column_may_be_absent_from_a_file() {
    let one = "columns = [{ name = 'a' }, { name = 'b', optional = true }]";
    let all = "columns = [{ name = 'a', optional = true }, { name = 'b', optional = true }]";
    let headerless = format!("{one}\nheader = false");
    let pattern = format!("{one}\npattern = '(?<a>.)'");
    for (name, keys, content, expected) in [
        ("a.csv", one, "Title\n\na\n1\n", "1|null"),
        ("a.csv", one, "B;a\n2;1\n", "1|2"),
        ("b=2/a.csv", one, "a\n1\n", "1|2"),
        ("a.csv", all, "Title\n\nc;b\n3;2\n", "null|2"),
        ("a.csv", &headerless, "1\n2\n", "1|null / 2|null"),
        ("a.csv", &headerless, "1;2\n", "1|2"),
        ("a.jsonl", one, "{\"a\":1}\n", "1|null"),
        ("a.log", &pattern, "1\n", "1|null"),
    ] {
        assert_eq!(read(name, keys, content), expected, "{keys}: {content}");
    }

    let required = format!("{TEXT_COLUMNS}\nheader = false");
    for (keys, content, expected) in [
        (TEXT_COLUMNS, "a\n1\n", "`optional = true`"),
        (&required, "1\n", "`optional = true`"),
        (all, "c,d\n1,2\n", "none of the declared columns"),
        (&headerless, "1,2,3\n", "3 fields instead of 2"),
    ] {
        let result = read("a.csv", keys, content);
        assert!(result.contains(expected), "{result}");
    }
}

#[test]
fn a_value_that_would_lose_its_spelling_is_bad_only_if_the_job_detects_drift() {
    for (kind, text, value, is_lost) in [
        ("int", "02134", "2134", true),
        ("int", "+4930123", "4930123", true),
        ("int", "12E3", "12000", true),
        ("int", "0", "0", false),
        ("decimal", "01.5", "1.5", true),
        ("decimal", "-0.50", "-0.5", false),
        ("float", "9007199254740993", "9007199254740992", true),
        ("float", "1e3", "1000", false),
        ("bool", "NO", "false", true),
        ("bool", "False", "false", false),
    ] {
        let columns = format!("columns = [{{ name = 'a', type = '{kind}' }}]");
        for (name, content) in
            [("a.csv", format!("a\n{text}\n")), ("a.jsonl", format!("{{\"a\":\"{text}\"}}\n"))]
        {
            let lenient = read(name, &columns, &content);
            assert_eq!(lenient.trim_end_matches(".0"), value);

            let strict = read(name, &format!("{columns}\ndetect_drift = true"), &content);
            let is_reported = strict.contains(&format!("column `a`: `{text}` would become"));
            assert!(if is_lost { is_reported } else { strict == lenient }, "{text}: {strict}");
        }
    }
}
