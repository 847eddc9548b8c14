//! Whole jobs over JSON documents, whose records are the elements of an array.

use super::*;
use crate::connectors::source::ScanLimits;
use crate::connectors::source::files::open_file::OpenFile;

const RECORDS: &str = "columns = [{ name = 'account' }, { name = 'log.Records', type = 'json' }]";
const QUERY: &str = r#"SELECT account, (e ->> 'id')::bigint AS id, e ->> 'note' AS note
                       FROM source, jsonb_array_elements("log.Records") AS e"#;
/// Has every character that delimits an element.
const NOTE: &str = "a\"],[{\\}é\n";

fn build_query(root: &Path, sql: &str, max_records: u32, source: &str) -> Job {
    let text = format!(
        "name = 'a'\nslots = 2\nsql = {}\nsink = {{ kind = 'files', path = 'out', format = 'jsonl' }}\n\
         checkpoint.path = 'state'\nbatch = {{ interval_ms = 10, max_records = {max_records} }}\n\
         backpressure.enabled = false\n[source]\nkind = 'files'\npath = 'in'\n{source}\n",
        json!(sql)
    );
    Job::from_toml_str(&text).unwrap().with_base(root).unwrap()
}

async fn run_query(root: &Path, register: &MemoryRegister, sql: &str) -> Result<Register, EngineError> {
    let job = build_query(root, sql, 2, &format!("finite = true\non_bad_record = 'skip'\n{RECORDS}"));
    run_generation(&job, register, register.next_generation(), NoProbe, Disk::VOLATILE).await
}

fn build_events(count: usize, padding: usize) -> Vec<Json> {
    (0..count).map(|id| json!({ "id": id, "note": NOTE, "pad": ["x".repeat(padding), {}] })).collect()
}

fn wrap(events: &[Json]) -> Json {
    json!({ "account": "7", "ignored": [{ "Records": [1] }], "log": { "Records": events }, "next": null })
}

fn read_ids(root: &Path) -> Vec<u64> {
    let mut ids: Vec<u64> = read_output(root).iter().map(|row| row["id"].as_u64().unwrap()).collect();
    ids.sort_unstable();
    ids
}

#[tokio::test(start_paused = true)]
async fn each_element_of_a_large_document_is_read_once_despite_driver_kills() {
    let events = build_events(300, 4000);
    let compact = wrap(&events).to_string();
    let pretty = format!("\u{feff}{:#}\n", wrap(&events)).replace('\n', "\r\n");
    let flat = "columns = [{ name = 'id', type = 'int' }, { name = 'note' }]";
    let files = [
        ("a.json", compact.clone().into_bytes(), QUERY, RECORDS),
        ("a.json.gz", gzip(compact.as_bytes()), QUERY, RECORDS),
        ("a.json.zst", zstandard(pretty.as_bytes()), QUERY, RECORDS),
        (
            "a.json",
            json!(events).to_string().into_bytes(),
            "SELECT '7' AS account, id, note FROM source",
            flat,
        ),
    ];
    let expected: Vec<Json> = (0..300).map(|id| json!({ "account": "7", "id": id, "note": NOTE })).collect();

    for (seed, (name, content, sql, columns)) in
        seeds(2).flat_map(|seed| files.iter().map(move |file| (seed, file)))
    {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let register = MemoryRegister::default();
        write(dir.path(), &format!("in/{name}"), content);

        let source = format!("finite = true\n{columns}");
        for kills in 0..6 {
            let job = build_query(dir.path(), sql, rng.random_range(10..40), &source);
            let points = if kills < 5 { rng.random_range(1..12) } else { 0 };
            let probe = KillProbe(Arc::new(AtomicU32::new(points)));
            match run_generation(&job, &register, register.next_generation(), probe, Disk::VOLATILE).await {
                Ok(register) => assert!(kills > 0 && register.totals.records == 300, "seed {seed}"),
                Err(error) => assert!(error.to_string().starts_with("stopped at"), "seed {seed}: {error}"),
            }
        }

        let mut output = read_output(dir.path());
        output.sort_by_key(|row| row["id"].as_u64());
        assert_eq!(output, expected, "seed {seed}");
    }
}

#[test]
fn a_read_holds_only_what_its_limits_allow() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "in/a.json", wrap(&build_events(1000, 8000)).to_string());
    let job = build_query(dir.path(), QUERY, 1, RECORDS);

    let mut file = OpenFile::open(&job.source, "a.json", true).unwrap();
    let mut count = 0;
    while let Some(range) = file.read_next(ScanLimits { records: u64::MAX, bytes: 100_000 }).unwrap() {
        assert!(range.data.len() < 110_000 && range.data.capacity() < 4 << 20, "{}", range.data.capacity());
        count += 1;
    }
    assert_eq!(count, 1000_usize.div_ceil(13));
}

#[test]
fn a_document_that_is_being_written_gives_whole_elements_only() {
    let dir = tempfile::tempdir().unwrap();
    let job = build_query(dir.path(), QUERY, 1, RECORDS);
    let text = format!("{:#}", wrap(&build_events(3, 1)));

    let mut offset = 0;
    let mut count = 0;
    for length in 1..=text.len() {
        write(dir.path(), "in/a.json", &text.as_bytes()[..length]);
        let mut file = OpenFile::open(&job.source, "a.json", false).unwrap();
        let records = file.read_records(offset, ScanLimits { records: 9, bytes: 1 << 20 }).unwrap();
        offset = records.start + records.data.len() as u64;
        count += records.ends.len();
        assert_eq!(file.explain_wait().is_some(), length < text.len(), "{length}");
    }
    assert_eq!(count, 3);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_document_stops_even_a_skipping_job_until_it_is_corrected() {
    let intact = format!("{:#}", wrap(&build_events(6, 1)));
    let fifth = intact.find("\"id\": 4").unwrap();
    for (damaged, reason) in [
        (intact[..fifth].to_owned(), "truncated"),
        (intact[..intact.len() - 1].to_owned(), "truncated"),
        (intact.replace("\"id\": 4", "\"id\" 4"), "invalid from here on"),
        (intact.repeat(2), "more text follows"),
        (intact.replace("\"next\": null", "\"account\": \"8\""), "repeats the member"),
        (
            intact.replace("\"next\": null", &format!("\"next\": \"{}\"", "x".repeat(1 << 20))),
            "follows its array",
        ),
        (intact.replace("\"id\": 4", &format!("\"id\": \"{}\"", "x".repeat(1 << 20))), "1048576"),
        (intact.replace("account", "other").replace("next", "account"), "no member `account` before"),
        (intact.replace("log", "other"), "no array `log.Records`"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let register = MemoryRegister::default();
        write(dir.path(), "in/a.json", damaged);
        let error = run_query(dir.path(), &register, QUERY).await.unwrap_err().to_string();
        assert!(error.contains(reason) && error.contains("a.json"), "{reason}: {error}");

        write(dir.path(), "in/a.json", &intact);
        run_query(dir.path(), &register, QUERY).await.unwrap();
        assert_eq!(read_ids(dir.path()), [0, 1, 2, 3, 4, 5], "{reason}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_needs_the_whole_array_is_refused_and_small_lines_stay_records() {
    let from = r#"FROM source, jsonb_array_elements("log.Records")"#;
    for sql in [
        format!(r#"SELECT jsonb_array_length("log.Records") AS id {from} AS e"#),
        format!("SELECT id {from} WITH ORDINALITY AS e (event, id)"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "in/a.json", wrap(&build_events(2, 600_000)).to_string());
        let error = run_query(dir.path(), &MemoryRegister::default(), &sql).await.unwrap_err().to_string();
        assert!(error.contains("too large for one record"), "{error}");
    }

    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "in/a.json", format!("{}\n", wrap(&build_events(2, 1))).repeat(2));
    write(dir.path(), "in/b.json", format!("{:#}", wrap(&[])));
    write(dir.path(), "in/c.json", "[]");
    let totals = run_query(dir.path(), &MemoryRegister::default(), QUERY).await.unwrap().totals;
    assert_eq!((totals.records, totals.bad_records, read_ids(dir.path())), (2, 0, vec![0, 0, 1, 1]));
}

#[tokio::test]
async fn an_array_is_a_lookup_table_and_a_wrong_element_is_one_bad_record() {
    let table = br#"[{"code":"south","region":"coast"}, {"code":"north","region":"hills"}]"#;
    assert_eq!(join("t.json", "", Some(table)).await.unwrap(), "hills");

    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "in/a.json", r#"[{"shop":"a","amount":"x"}, 5, {"shop":"b","amount":2}]"#);
    let source = format!("{SHOPS}\non_bad_record = 'dead_letter'");
    let totals = run(dir.path(), &MemoryRegister::default(), &source).await.unwrap().totals;
    assert_eq!((totals.bad_records, read_output(dir.path())), (2, vec![json!({ "shop": "b", "amount": 2 })]));
}
