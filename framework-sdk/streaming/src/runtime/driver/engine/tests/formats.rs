//! Whole jobs over files in many formats and dialects, and over lookup tables.
//!
//! The property test generates a table, writes it in random dialects, and runs a job over it with random batch sizes
//! and driver kills. The output must be the table.

mod advice;
mod documents;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value as Json, json};

use crate::connectors::source::format::tests::{gzip, utf16, zstandard};
use crate::language::job::Job;
use crate::runtime::driver::{EngineError, NoProbe, Point, Probe, Stopped};
use crate::storage::Disk;
use crate::storage::register::Register;
use crate::testing::seeds;
use crate::tools::local::{MemoryRegister, published_files, run_generation};

const COLUMNS: &str = "columns = [{ name = 'id', type = 'int' }, { name = 'user.note' }, { name = 'part' }]";
const SHOPS: &str = "columns = [{ name = 'shop' }, { name = 'amount', type = 'int' }]";

/// Stops the driver at the n-th point that it reaches.
#[derive(Clone)]
struct KillProbe(Arc<AtomicU32>);

impl Probe for KillProbe {
    async fn reach(&self, point: Point, _: u64) -> Result<(), Stopped> {
        if self.0.fetch_sub(1, Ordering::Relaxed) == 1 { Err(Stopped(point)) } else { Ok(()) }
    }
}

fn build_job(root: &Path, slots: u32, max_records: u32, source: &str) -> Job {
    let text = format!(
        "name = 'a'\nslots = {slots}\n[sink]\nkind = 'files'\npath = 'out'\nformat = 'jsonl'\n\
         [checkpoint]\npath = 'state'\n[batch]\ninterval_ms = 10\nmax_records = {max_records}\n\
         [backpressure]\nenabled = false\n[source]\nkind = 'files'\npath = 'in'\nfinite = true\n{source}\n"
    );
    Job::from_toml_str(&text).unwrap().with_base(root).unwrap()
}

async fn run(root: &Path, register: &MemoryRegister, source: &str) -> Result<Register, EngineError> {
    run_generation(
        &build_job(root, 1, 100, source),
        register,
        register.next_generation(),
        NoProbe,
        Disk::VOLATILE,
    )
    .await
}

fn write(root: &Path, name: &str, content: impl AsRef<[u8]>) {
    let path = root.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn read_output(root: &Path) -> Vec<Json> {
    let files = published_files(&root.join("out")).unwrap();
    let text: String = files.iter().map(|file| fs::read_to_string(file).unwrap()).collect();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn pick<T: Copy>(rng: &mut SmallRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

/// The settings that all files of a seed share, because the job states them.
struct TableWriter {
    extension: &'static str,
    has_escape: bool,
    has_header: bool,
    is_latin: bool,
    /// Number of malformed rows written.
    bad: u64,
}

impl TableWriter {
    fn keys(&self) -> String {
        let is_delimited = self.extension.ends_with("sv");
        let keys = [
            (self.extension == "log", r"pattern = '^(?<id>[0-9]+) <(?<user.note>.+)?>$'"),
            (is_delimited && self.has_escape, r"escape = '\'"),
            (is_delimited && !self.has_header, "header = false\ndelimiter = '|'"),
            (self.is_latin, "encoding = 'windows-1252'"),
            (true, "on_bad_record = 'skip'"),
            (true, COLUMNS),
        ];
        keys.map(|(is_set, key)| if is_set { key } else { "" }).join("\n")
    }

    fn generate_note(&self, rng: &mut SmallRng) -> Option<String> {
        let pieces = ["\n", "\r\n", "a", "id", "é€", " ", ",", ";", "\t", "|", "\"", "\\", "'", "{"];
        let pieces = if self.extension == "log" { &pieces[2..] } else { &pieces[..] };
        let note: String = (0..rng.random_range(0..6)).map(|_| pick(rng, pieces)).collect();
        (!note.is_empty()).then_some(note)
    }

    fn render(&mut self, rng: &mut SmallRng, rows: &[(usize, Option<String>)]) -> String {
        let delimiter = if self.has_header { pick(rng, &[",", ";", "\t", "|", ", "]) } else { "|" };
        let (quotes_all, is_reversed) = (rng.random_bool(0.3), self.has_header && rng.random_bool(0.5));
        let has_escape = self.has_escape;
        let join = |id: &str, note: &str| {
            let fields = if is_reversed { [note, id] } else { [id, note] };
            let quote = |field: &str| {
                if !quotes_all && !field.contains(|c| delimiter.contains(c) || "\"\r\n".contains(c)) {
                    field.to_owned()
                } else if has_escape {
                    format!("\"{}\"", field.replace('\\', r"\\").replace('"', "\\\""))
                } else {
                    format!("\"{}\"", field.replace('"', "\"\""))
                }
            };
            fields.map(quote).join(delimiter)
        };
        let (mut lines, mut noise) = (Vec::new(), vec![String::new(), "  ".to_owned()]);
        if self.extension.ends_with("sv") && self.has_header {
            let header = join(pick(rng, &["id", "ID", "Id "]), pick(rng, &["user.note", "User.Note"]));
            lines.extend(
                ["Report", "", "# a, b"].into_iter().filter(|_| rng.random_bool(0.3)).map(str::to_owned),
            );
            lines.push(header.clone());
            noise.extend([header, join("", "")]);
        }
        for (id, note) in rows {
            let text = note.as_deref().unwrap_or_default();
            lines.push(match self.extension {
                "jsonl" => json!({ "id": id, "user": { "id": 0, "note": note } }).to_string(),
                "log" => format!("{id} <{text}>"),
                _ => join(&id.to_string(), text),
            });
            lines.extend(noise.iter().filter(|_| rng.random_bool(0.1)).cloned());
            if rng.random_bool(0.1) {
                lines.push(pick(rng, &["1,2,3", "1", "\"1\"2,3"]).replace(',', delimiter));
                self.bad += 1;
            }
        }
        let newline = pick(rng, &["\n", "\r\n"]);
        lines.join(newline) + pick(rng, &["", newline])
    }

    /// Returns the suffix of the file's name, and its bytes.
    fn encode(&self, rng: &mut SmallRng, text: &str) -> (&'static str, Vec<u8>) {
        let bytes = match rng.random_range(0..6) {
            0 => utf16(text, u16::to_le_bytes),
            1 => utf16(text, u16::to_be_bytes),
            2 => format!("\u{feff}{text}").into_bytes(),
            _ if self.is_latin => encoding_rs::WINDOWS_1252.encode(text).0.into_owned(),
            _ => text.as_bytes().to_vec(),
        };
        let (first, second) = bytes.split_at(rng.random_range(0..=bytes.len()));
        match rng.random_range(0..4) {
            0 => (".gz", [gzip(first), gzip(second)].concat()),
            1 => (".zst", [zstandard(first), zstandard(second)].concat()),
            _ => ("", bytes),
        }
    }
}

/// Runs one seed and returns the number of kills.
async fn run_seed(seed: u64) -> u64 {
    let (rng, dir) = (&mut SmallRng::seed_from_u64(seed), tempfile::tempdir().unwrap());
    let mut writer = TableWriter {
        extension: pick(rng, &["csv", "csv", "tsv", "jsonl", "log"]),
        has_escape: rng.random_bool(0.3),
        has_header: rng.random_bool(0.8),
        is_latin: rng.random_bool(0.3),
        bad: 0,
    };
    let mut expected = Vec::new();
    for file in 0..rng.random_range(1..4) {
        let ids = expected.len()..expected.len() + rng.random_range(0..12);
        let rows: Vec<_> = ids.map(|id| (id, writer.generate_note(rng))).collect();
        let text = writer.render(rng, &rows);
        let (suffix, bytes) = writer.encode(rng, &text);
        write(dir.path(), &format!("in/part=p%3A{file}/a.{}{suffix}", writer.extension), bytes);
        expected.extend(
            rows.iter().map(|(id, note)| json!({ "id": id, "user.note": note, "part": format!("p:{file}") })),
        );
    }
    let (register, mut kills) = (MemoryRegister::default(), 0);
    let totals = loop {
        let job = build_job(dir.path(), rng.random_range(1..4), rng.random_range(1..12), &writer.keys());
        let probe = KillProbe(Arc::new(AtomicU32::new(if kills < 6 { rng.random_range(1..16) } else { 0 })));
        match run_generation(&job, &register, register.next_generation(), probe, Disk::VOLATILE).await {
            Ok(register) => break register.totals,
            Err(error) if error.to_string().starts_with("stopped at") => kills += 1,
            Err(error) => panic!("seed {seed}: {error}"),
        }
    };
    let mut output = read_output(dir.path());
    output.sort_by_key(|row| row["id"].as_u64());
    assert_eq!(output, expected, "seed {seed}");
    assert_eq!(
        (totals.records, totals.bad_records),
        (expected.len() as u64 + writer.bad, writer.bad),
        "seed {seed}"
    );
    kills
}

#[tokio::test(start_paused = true)]
async fn any_dialect_batch_size_and_driver_kill_gives_the_same_table() {
    let mut kills = 0;
    for seed in seeds(40) {
        kills += run_seed(seed).await;
    }
    assert!(kills > 0 || seeds(40).count() == 1);
}

#[tokio::test]
async fn a_job_resumes_with_the_key_that_its_error_names() {
    for (line, key, shop) in
        [(&b"\"a \\\"b\\\" c\",2"[..], r"escape = '\'", "a \"b\" c"), (b"\xe9,2", "encoding = 'latin1'", "é")]
    {
        let (dir, register) = (tempfile::tempdir().unwrap(), MemoryRegister::default());
        write(dir.path(), "in/a.csv", [b"shop,amount\r\n\r\n", line].concat());
        let error = run(dir.path(), &register, SHOPS).await.unwrap_err().to_string();
        assert!(error.contains("line 3 of a.csv") && error.contains(&key[..6]), "{error}");
        run(dir.path(), &register, &format!("{SHOPS}\n{key}")).await.unwrap();
        assert_eq!(read_output(dir.path()), [json!({ "shop": shop, "amount": 2 })]);
    }
}

#[tokio::test]
async fn an_unclosed_quote_stops_even_a_skipping_job_until_it_is_closed() {
    let (dir, register) = (tempfile::tempdir().unwrap(), MemoryRegister::default());
    let source = format!("{SHOPS}\non_bad_record = 'skip'");
    write(dir.path(), "in/a.csv", "shop,amount,note\na,1,\nb,2,\"rush\nc,3,\n");
    let error = run(dir.path(), &register, &source).await.unwrap_err();
    assert!(error.is_final() && error.to_string().contains("line 3 of a.csv"), "{error}");
    write(dir.path(), "in/a.csv", "shop,amount,note\na,1,\nb,2,\"rush\"\nc,3,\n");
    run(dir.path(), &register, &source).await.unwrap();
    assert_eq!(
        read_output(dir.path()).iter().map(|row| row["amount"].clone()).collect::<Vec<_>>(),
        [1, 2, 3]
    );
}

async fn join(name: &str, keys: &str, table: Option<&[u8]>) -> Result<Json, EngineError> {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "in/a.csv", "shop,amount\nnorth,1\n");
    if let Some(table) = table {
        write(dir.path(), name, table);
    }
    let source = format!(
        "{SHOPS}\n[tables.shops]\npath = '{name}'\nkey = 'code'\ncolumns = [{{ name = 'region' }}]\n{keys}\n\
         [[operators]]\njoin = 'shops'\non = 'shop'"
    );
    run(dir.path(), &MemoryRegister::default(), &source).await?;
    Ok(read_output(dir.path())[0]["region"].clone())
}

#[tokio::test]
async fn a_lookup_table_is_read_like_a_source() {
    for (name, keys, table) in [
        ("t.txt", "", b"code, region\nnorth,hills\n".to_vec()),
        ("t.csv", "", utf16("Shops\r\nRegion;Code\r\n;\r\nhills;north", u16::to_le_bytes)),
        ("t.csv", "header = false", b"north,hills\n".to_vec()),
        ("t.jsonl.gz", "", gzip(br#"{"code":"north","region":"hills"}"#)),
    ] {
        assert_eq!(join(name, keys, Some(&table)).await.unwrap(), "hills", "{name}");
    }
}

#[tokio::test]
async fn a_missing_or_malformed_lookup_table_fails_the_job_permanently() {
    for (name, table, reason) in [
        ("t.csv", None, "No such file"),
        ("t.csv", Some(""), "is empty"),
        ("t.csv", Some("code,region\na,b,c\n"), "line 2: the record has 3 fields"),
        ("t.csv", Some("code,region\na,\"b\nnorth,hills\n"), "line 2 of t.csv"),
        ("t.csv", Some("code,region,region\n"), "`region` twice"),
        ("t.csv", Some("code,region\na,b\na,c\n"), "line 3: duplicate key"),
        ("t.jsonl", Some("{\"code\":\"a\"}"), "no record has a member `region`"),
    ] {
        let error = join(name, "", table.map(str::as_bytes)).await.unwrap_err();
        let text = error.to_string();
        assert!(error.is_final() && text.contains(reason) && text.contains("tables.shops"), "{text}");
    }
}
