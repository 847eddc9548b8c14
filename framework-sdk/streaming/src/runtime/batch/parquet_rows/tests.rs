//! Tests that a slot has the same outcome with typed rows as with their rendering, which versions before 0.3.0 read.

use std::fs;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use parquet::basic::{Encoding, Type as PhysicalType};
use parquet::data_type::{
    BoolType, ByteArray, ByteArrayType, DataType, DoubleType, FixedLenByteArrayType, FloatType, Int32Type,
    Int64Type, Int96, Int96Type,
};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{WriterProperties, WriterVersion};
use parquet::file::writer::{SerializedColumnWriter, SerializedFileWriter};
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::{ColumnDescriptor, SchemaDescriptor};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::connectors::sink::files::FileSink;
use crate::connectors::source::ScanLimits;
use crate::connectors::source::files::open_file::OpenFile;
use crate::connectors::source::files::{FileEnumerator, ParquetFiles};
use crate::language::job::{Input, Job, Rules};
use crate::runtime::batch::{SlotResult, plan_next};
use crate::storage::Disk;
use crate::storage::position::Position;

/// Fields, in which `@` stands for the name, and the type that reads each.
const FIELDS: [(&str, &str); 28] = [
    ("optional boolean @;", "bool"),
    ("optional int32 @;", "int"),
    ("required int32 @ (UINT_32);", "int"),
    ("optional int64 @;", "int"),
    ("optional int64 @ (UINT_64);", "int"),
    ("optional int32 @ (DECIMAL(9, 2));", "decimal"),
    ("optional int64 @ (DECIMAL(18, 6));", "decimal"),
    ("optional int64 @ (DECIMAL(18, 7));", "float"),
    ("optional fixed_len_byte_array(12) @ (DECIMAL(28, 3));", "decimal"),
    ("optional float @;", "float"),
    ("required double @;", "float"),
    ("optional int32 @ (DATE);", "date"),
    ("optional int32 @ (TIME_MILLIS);", "text"),
    ("required int64 @ (TIMESTAMP(MILLIS, true));", "time"),
    ("optional int64 @ (TIMESTAMP(MICROS, true));", "time"),
    ("optional int64 @ (TIMESTAMP(MICROS, false));", "time_us"),
    ("optional int64 @ (TIMESTAMP(NANOS, true));", "time_us"),
    ("optional int96 @;", "time_us"),
    ("optional binary @ (UTF8);", "text"),
    ("required binary @;", "text"),
    ("optional binary @ (JSON);", "text"),
    ("optional fixed_len_byte_array(16) @ (UUID);", "text"),
    ("optional fixed_len_byte_array(2) @ (FLOAT16);", "float"),
    ("optional fixed_len_byte_array(12) @ (INTERVAL);", "interval"),
    ("optional group @ { optional int64 k; }", "json"),
    ("repeated int32 @;", "json"),
    ("optional group @ (LIST) { repeated group list { optional binary element (UTF8); } }", "json"),
    (
        "required group @ (MAP) { repeated group key_value { required binary key (UTF8); required int32 value; } }",
        "json",
    ),
];
const TEXTS: [&str; 12] = [
    "",
    "k",
    "7",
    "-1.500",
    "null",
    "NA",
    "true",
    " é\"\\\n\u{1}",
    "2024-03-01T10:00:00.0001Z",
    "{\"k\": 1}",
    "NaN",
    "P1D",
];
static OFFSET: LazyLock<regex::Regex> =
    LazyLock::new(|| regex::Regex::new(r#"(, record at byte |"offset":|at offset )([0-9]+)"#).unwrap());
const FILE: &str = "in/part=7/a.parquet";
const HOUR_MS: i64 = 3_600_000;

/// Generates the values of one file.
struct Generator {
    rng: SmallRng,
    /// The share of values at the limits of their type, many of which are invalid.
    extremes: f64,
}

impl Generator {
    fn make_integer(&mut self, bits: u32) -> i64 {
        if self.rng.random_bool(self.extremes) {
            return self.rng.random::<i64>() >> self.rng.random_range(0..40);
        }
        self.rng.random_range(0..1 << bits) >> self.rng.random_range(0..bits)
    }

    fn make_float(&mut self) -> f64 {
        if self.rng.random_bool(self.extremes) {
            return *[f64::NAN, f64::INFINITY, f64::MAX, 5e-324, -0.0].choose(&mut self.rng).unwrap();
        }
        (self.make_integer(40) - 100) as f64 / 10_f64.powi(self.rng.random_range(-9..12))
    }

    fn make_bytes(&mut self, column: &ColumnDescriptor) -> ByteArray {
        let number = i128::from(self.make_integer(14) - 9).to_be_bytes();
        match usize::try_from(column.type_length()) {
            Ok(2) => vec![number[15], number[14] & 0x3f].into(),
            Ok(length @ 1..) => number[16 - length..].to_vec().into(),
            _ if self.rng.random_bool(self.extremes / 4.0) => vec![b'a', 0xff].into(),
            _ => (*TEXTS.choose(&mut self.rng).unwrap()).into(),
        }
    }

    fn make_int96(&mut self) -> Int96 {
        let nanos = self.make_integer(46);
        vec![nanos as u32, (nanos >> 32) as u32, (2_440_588 + self.make_integer(15) / 8) as u32].into()
    }

    /// Writes a leaf. Those of one field agree on their levels, because they get the same `seed`.
    fn write_leaf(
        &mut self,
        writer: SerializedColumnWriter<'_>,
        column: &ColumnDescriptor,
        rows: usize,
        seed: u64,
    ) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let max_level = column.max_def_level();
        let mut levels = [Vec::new(), Vec::new()];
        for _ in 0..rows {
            let level = if rng.random_bool(0.8) { max_level } else { rng.random_range(0..=max_level) };
            let entries =
                if level == max_level && column.max_rep_level() > 0 { rng.random_range(1..4) } else { 1 };
            levels[0].extend(std::iter::repeat_n(level, entries));
            levels[1].extend((0..entries).map(|entry| i16::from(entry > 0)));
        }

        let sign = if column.converted_type() == parquet::basic::ConvertedType::NONE { -1 } else { 1 };
        let is_time_of_day = column.converted_type() == parquet::basic::ConvertedType::TIME_MILLIS;
        let leaf = Leaf { writer, max_level, levels };
        match column.physical_type() {
            PhysicalType::BOOLEAN => leaf.write::<BoolType>(|| self.rng.random()),
            PhysicalType::INT32 if is_time_of_day => {
                leaf.write::<Int32Type>(|| self.rng.random_range(0..86_400_000))
            }
            PhysicalType::INT32 => leaf.write::<Int32Type>(|| (self.make_integer(21) * sign) as i32),
            PhysicalType::INT64 => leaf.write::<Int64Type>(|| self.make_integer(44).wrapping_mul(sign)),
            PhysicalType::INT96 => leaf.write::<Int96Type>(|| self.make_int96()),
            PhysicalType::FLOAT => leaf.write::<FloatType>(|| self.make_float() as f32),
            PhysicalType::DOUBLE => leaf.write::<DoubleType>(|| self.make_float()),
            PhysicalType::BYTE_ARRAY => leaf.write::<ByteArrayType>(|| self.make_bytes(column)),
            PhysicalType::FIXED_LEN_BYTE_ARRAY => {
                leaf.write::<FixedLenByteArrayType>(|| self.make_bytes(column).into())
            }
        }
    }

    fn choose_properties(&mut self, schema: &SchemaDescriptor) -> WriterProperties {
        let rng = &mut self.rng;
        let page_rows = *[7, 100, 10_000].choose(rng).unwrap();
        let spark_version = ["2.4.0", "3.5.0"].get(rng.random_range(0..4));
        let mut properties = WriterProperties::builder()
            .set_writer_version(
                *[WriterVersion::PARQUET_1_0, WriterVersion::PARQUET_2_0].choose(rng).unwrap(),
            )
            .set_dictionary_enabled(rng.random())
            .set_dictionary_page_size_limit(*[200, 100_000].choose(rng).unwrap())
            .set_write_batch_size(page_rows)
            .set_data_page_row_count_limit(page_rows)
            .set_key_value_metadata(spark_version.map(|version| {
                vec![KeyValue::new("org.apache.spark.version".to_owned(), (*version).to_owned())]
            }));

        for column in schema.columns() {
            let encoding = match column.physical_type() {
                PhysicalType::BYTE_ARRAY => Encoding::DELTA_LENGTH_BYTE_ARRAY,
                PhysicalType::BOOLEAN | PhysicalType::INT96 => Encoding::PLAIN,
                _ => Encoding::BYTE_STREAM_SPLIT,
            };
            if rng.random_bool(0.3) {
                properties = properties.set_column_encoding(column.path().clone(), encoding);
            }
        }
        properties.build()
    }

    fn write_file(&mut self, dir: &Path, fields: &str, groups: &[usize]) {
        let message = Arc::new(parse_message_type(&format!("message m {{ {fields} }}")).unwrap());
        let schema = SchemaDescriptor::new(message.clone());
        let properties = Arc::new(self.choose_properties(&schema));
        let mut writer = SerializedFileWriter::new(Vec::new(), message, properties).unwrap();
        for rows in groups {
            let seed: u64 = self.rng.random();
            let mut group = writer.next_row_group().unwrap();
            for (index, column) in schema.columns().iter().enumerate() {
                let seed = seed ^ schema.get_column_root_idx(index) as u64;
                self.write_leaf(group.next_column().unwrap().unwrap(), column, *rows, seed);
            }
            group.close().unwrap();
        }

        let path = dir.join(FILE);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, writer.into_inner().unwrap()).unwrap();
    }
}

struct Leaf<'a> {
    writer: SerializedColumnWriter<'a>,
    max_level: i16,
    /// Those of definition and of repetition.
    levels: [Vec<i16>; 2],
}

impl Leaf<'_> {
    fn write<T: DataType>(mut self, make_value: impl FnMut() -> T::T) {
        let [definitions, repetitions] = &self.levels;
        let count = definitions.iter().filter(|level| **level == self.max_level).count();
        let values: Vec<_> = std::iter::repeat_with(make_value).take(count).collect();
        self.writer.typed::<T>().write_batch(&values, Some(definitions), Some(repetitions)).unwrap();
        self.writer.close().unwrap();
    }
}

fn create_job(dir: &Path, keys: &str) -> Job {
    let text = format!(
        "name = 'a'\ncheckpoint.path = 'state'\nsink = {{ kind = 'files', path = 'out', format = 'jsonl' }}\n\
         source.kind = 'files'\nsource.path = 'in'\nsource.recursive = true\n{keys}"
    );
    let job =
        Job::from_toml_str(&text).unwrap_or_else(|error| panic!("{error}\n{text}")).with_base(dir).unwrap();
    FileSink::new(&job, Disk::VOLATILE).prepare().unwrap();
    fs::create_dir_all(job.checkpoint.state_dir().path).unwrap();
    job
}

/// Returns the tasks that a driver would send.
fn plan_tasks(job: &Job, records: u64, slots: u32) -> Vec<SlotTask> {
    let Input::Files(dir) = &job.source.input else { unreachable!() };
    let mut enumerator = FileEnumerator::new(job, dir);
    let now = SystemTime::now();

    let mut tasks = Vec::new();
    loop {
        let scan = enumerator.scan(&Position::new(), ScanLimits { records, bytes: 1 << 30 }, now).unwrap();
        let Some(plan) = plan_next(1, &scan, slots, false, 0).filter(|plan| plan.records > 0) else {
            return tasks;
        };
        tasks.extend(plan.slots.iter().map(|ranges| SlotTask {
            ranges: ranges.clone(),
            rules: job.rules.version,
            ..SlotTask::default()
        }));
    }
}

/// Returns the result without the random names of its files and the size of its input, and the dead letters.
fn run(runner: &mut SlotRunner, task: &SlotTask) -> (Result<SlotResult, SlotFailure>, String) {
    let mut result = runner.run(task);
    if let Ok(result) = &mut result {
        result.output.iter_mut().for_each(|file| file.staged.clear());
        result.delta.iter_mut().for_each(|file| file.name.clear());
        result.bytes = 0;
    }

    let mut letters = String::new();
    for file in fs::read_dir(runner.job.checkpoint.dead_letter_dir().path).into_iter().flatten().flatten() {
        letters += &fs::read_to_string(file.path()).unwrap();
        fs::remove_file(file.path()).unwrap();
    }
    (result, letters)
}

/// Runs the rows of a task as a range of their rendering, and returns the outcome with rows in the place of bytes.
fn run_rendered(job: &Job, task: &SlotTask) -> (Result<SlotResult, SlotFailure>, String) {
    let rows = &task.ranges[0];
    let mut file = OpenFile::open(&job.source, &rows.file, true).unwrap();
    let lines = file.read_records(0, ScanLimits { records: 1 << 30, bytes: 1 << 30 }).unwrap().data;
    let starts: Vec<_> = [0].into_iter().chain(memchr::memchr_iter(b'\n', &lines).map(|at| at + 1)).collect();
    let [start, end] = [rows.start, rows.end].map(|offset| starts[(offset / DIGEST_BYTES) as usize]);
    let crc = crc32fast::hash(&lines[start..end]);
    let range = Range { start: start as u64, end: end as u64, crc, ..rows.clone() };

    let mut runner = SlotRunner::new(job, Disk::VOLATILE);
    runner.parquet = ParquetFiles::new(&job.with_rules(Rules::V2).source);
    let (mut result, letters) = run(&mut runner, &SlotTask { ranges: vec![range], ..task.clone() });

    let convert = |text: &str| {
        let found = OFFSET.replace_all(text, |found: &regex::Captures<'_>| match &found[1] {
            ", record at byte " => String::new(),
            prefix => format!("{prefix}{}", starts.binary_search(&found[2].parse().unwrap()).unwrap()),
        });
        found.into_owned()
    };
    match &mut result {
        Ok(result) => result.samples.iter_mut().for_each(|sample| sample.reason = convert(&sample.reason)),
        Err(failure) => failure.message = convert(&failure.message),
    }
    (result, convert(&letters))
}

/// Returns the fields of a file, and the keys of a job that reads it.
fn choose_columns(rng: &mut SmallRng, first_field: usize) -> (String, String) {
    let mut fields = String::new();
    let mut columns = Vec::new();
    for index in 0..rng.random_range(1..4) {
        let (field, natural) = if index == 0 { FIELDS[first_field] } else { *FIELDS.choose(rng).unwrap() };
        fields += &field.replace('@', &format!("c{index}"));

        let other = *crate::language::value::Type::ALL_NAMES.choose(rng).unwrap();
        let kind = if rng.random_bool(0.85) { natural } else { other };
        let formats = [", format = 'unix_ms'", ", format = '%Y-%d-%m %H:%M'", ", zone = 'Europe/Zurich'"];
        let format =
            if kind.starts_with("time") { formats.get(rng.random_range(0..5)).copied() } else { None };
        columns.push(format!("{{ name = 'c{index}', type = '{kind}'{} }}", format.unwrap_or_default()));
    }

    let others = [
        "{ name = 'part', type = 'int' }",
        "{ name = 'new', optional = true }",
        "{ name = 'c0.k', optional = true }",
    ];
    for column in others {
        if rng.random_bool(0.2) {
            columns.push(column.to_owned());
        }
    }

    let has_time = columns[0].contains("'time");
    let mut keys = format!("source.columns = [{}]\n", columns.join(", "));
    keys += if rng.random_bool(0.9) { "source.on_bad_record = 'dead_letter'\n" } else { "" };
    for (key, chance) in [
        (
            ["source.null_values = ['NA', 'NaN', '']\n", "source.null_values = ['0', 'true']\n"]
                .choose(rng)
                .copied(),
            0.3,
        ),
        (Some("source.detect_drift = true\n"), 0.3),
        (
            has_time.then_some(
                "source.event_time = { column = 'c0', on_late = 'dead_letter' }\nwindow.size = '1h'\n\
                 aggregate.values = [{ function = 'count', as = 'n' }]\n",
            ),
            0.4,
        ),
    ] {
        if rng.random_bool(chance) {
            keys += key.unwrap_or_default();
        }
    }
    (fields + "optional int32 unread;", keys)
}

#[test]
fn typed_rows_give_the_results_errors_and_dead_letters_of_their_rendering() {
    let seeds = std::env::var("TEPUI_PARQUET_SEEDS").map_or(4 * FIELDS.len(), |seeds| seeds.parse().unwrap());
    let mut typed_tasks = 0;
    let mut tasks_with_letters = 0;
    for seed in 0..seeds {
        let mut rng = SmallRng::seed_from_u64(seed as u64);
        let dir = tempfile::tempdir().unwrap();
        let (fields, keys) = choose_columns(&mut rng, seed % FIELDS.len());
        let groups = [rng.random_range(1..50), 0, rng.random_range(1..600), rng.random_range(1..50)];
        let extremes = *[0.0, 0.004, 0.2].choose(&mut rng).unwrap();
        Generator { rng: rng.clone(), extremes }.write_file(dir.path(), &fields, &groups);

        let job = create_job(dir.path(), &keys);
        let mut tasks = plan_tasks(&job, rng.random_range(200..800), rng.random_range(1..4));
        assert_eq!(
            tasks.iter().map(|task| task.ranges[0].records as usize).sum::<usize>(),
            groups.iter().sum::<usize>()
        );
        // Executors skip the slots of others, and go back for a retry.
        let retried = rng.random_range(0..tasks.len());
        tasks.push(tasks[retried].clone());
        let mut typed = [(); 2].map(|()| SlotRunner::new(&job, Disk::VOLATILE));

        for mut task in tasks {
            task.watermark_ms = rng.random_bool(0.3).then_some(HOUR_MS);
            let expected = run_rendered(&job, &task);
            let runner = &mut typed[rng.random_range(0..2)];

            let is_clean = expected.0.is_ok() && expected.1.is_empty() && !keys.contains("c0.k");
            assert_eq!(run(runner, &task), expected, "seed {seed}\n{fields}\n{keys}");
            typed_tasks += usize::from(is_clean);
            tasks_with_letters += usize::from(!expected.1.is_empty());
        }
    }
    assert!(typed_tasks > seeds && tasks_with_letters > seeds / 4, "{typed_tasks}, {tasks_with_letters}");
}

/// Writes ten hours of unordered events without nulls. Each row group has its own dictionaries.
fn write_events(dir: &Path, rng: &mut SmallRng) {
    write_timed_events(dir, rng, "MILLIS", |rng| rng.random_range(0..10 * HOUR_MS));
}

fn write_timed_events(
    dir: &Path,
    rng: &mut SmallRng,
    unit: &str,
    mut next_time: impl FnMut(&mut SmallRng) -> i64,
) {
    let schema = "message m { required int64 t (TIMESTAMP(@, true)); required binary a (UTF8); \
                  required binary b (UTF8); required int64 m; required int64 n; }";
    let schema = Arc::new(parse_message_type(&schema.replace('@', unit)).unwrap());
    let mut writer = SerializedFileWriter::new(Vec::new(), schema, Arc::default()).unwrap();

    // The last number of the second row group equals 1 in its lower 32 bits.
    for (rows, last_number) in [(300, 2), (30, 1 + (1 << 32)), (90, 3)] {
        let mut group = writer.next_row_group().unwrap();
        for column in 0..5 {
            let writer = group.next_column().unwrap().unwrap();
            let leaf = Leaf { writer, max_level: 0, levels: [vec![0; rows], vec![0; rows]] };
            match column {
                0 => leaf.write::<Int64Type>(|| next_time(rng)),
                1 | 2 => leaf.write::<ByteArrayType>(|| (*TEXTS[..6].choose(rng).unwrap()).into()),
                _ => leaf.write::<Int64Type>(|| *[-1, 1, last_number].choose(rng).unwrap()),
            }
        }
        group.close().unwrap();
    }

    let path = dir.join(FILE);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, writer.into_inner().unwrap()).unwrap();
}

#[test]
fn rows_with_key_codes_are_aggregated_like_their_rendering() {
    let common = "source.columns = [{ name = 't', type = 'time' }, { name = 'part' }, { name = 'a' }, \
                  { name = 'b' }, { name = 'm', type = 'int' }, { name = 'n', type = 'int' }]\n\
                  source.null_values = ['NA', 'null']\nsource.on_bad_record = 'skip'\n\
                  aggregate.values = [{ function = 'count', as = 'rows' }, \
                  { function = 'sum', column = 'n', as = 'sum' }, { function = 'max', column = 'b', as = 'max' }]\n";
    let timed = |window: &str| format!("source.event_time = {{ column = 't', max_ahead = '10m' }}\n{window}");
    let tumbling = timed("window = { size = '1h', offset = '7m' }");

    for (seed, (windows, keys, has_codes)) in (0..).zip([
        (tumbling.clone(), "[]", true),
        (tumbling.clone(), "['a']", true),
        (tumbling.clone(), "['n']", true),
        (tumbling.clone(), "['a', 'part', 'n', 'b']", true),
        (tumbling.clone(), "['a', 'b', 'm', 'n']", false),
        (tumbling, "['t']", false),
        (timed("window = { size = '1h', every = '14m' }"), "['a']", true),
        (timed("window = { size = '1h', every = '30m' }"), "['a']", false),
        (String::new(), "['b', 'a']", true),
    ]) {
        let dir = tempfile::tempdir().unwrap();
        write_events(dir.path(), &mut SmallRng::seed_from_u64(seed));
        let job = create_job(dir.path(), &format!("{common}aggregate.keys = {keys}\n{windows}"));
        let mut runner = SlotRunner::new(&job, Disk::VOLATILE);

        let mut task = plan_tasks(&job, 1000, 1).remove(0);
        task.watermark_ms = Some(2 * HOUR_MS);
        task.batch_time_ms = Some(9 * HOUR_MS);
        let found = run(&mut runner, &task);
        assert_eq!(found, run_rendered(&job, &task), "{keys} {windows}");

        let result = found.0.unwrap();
        assert!(result.records == 420 && result.delta.is_some());
        assert_eq!([result.late > 0, result.bad > 0], [!windows.is_empty(); 2], "{keys} {windows}");

        let mut file = runner.parquet.take(&task.ranges[0].file).unwrap();
        assert!(file.rows.load_step(0, 9).unwrap());
        let decoder = TypedDecoder::new(&job.source, &file.layout, &file.rows).unwrap();
        let codes =
            runner.create_group_cache(9).and_then(|cache| decoder.encode_keys(&file.rows, cache.keys()));
        assert_eq!(codes.is_some(), has_codes, "{keys} {windows}");
    }
}

#[test]
fn columns_are_counted_and_summed_like_their_rendering() {
    let common = "source.columns = [{ name = 't', type = 'time' }, { name = 'part' }, { name = 'a' }, \
                  { name = 'b' }, { name = 'm', type = 'int' }, { name = 'n', type = 'int' }]\n\
                  source.null_values = ['NA', 'null', '']\nsource.on_bad_record = 'skip'\n\
                  aggregate.values = [{ function = 'sum', column = 'n', as = 'sum' }, \
                  { function = 'count', as = 'rows' }, { function = 'count', column = 'n', as = 'present' }, \
                  { function = 'avg', column = 'm', as = 'avg' }]\n";
    let timed = |window: &str| format!("source.event_time = {{ column = 't', max_ahead = '10m' }}\n{window}");
    let tumbling = timed("window = { size = '2h', offset = '7m' }");

    for (seed, (windows, keys, unit, ticks_per_ms)) in (0..).zip([
        (tumbling.clone(), "[]", "MILLIS", 1_i64),
        (tumbling.clone(), "['a']", "MICROS", 1000),
        (tumbling, "['a', 'part', 'n', 'b']", "NANOS", 1_000_000),
        (timed("window = { size = '1h', every = '14m' }"), "['a', 'b']", "MILLIS", 1),
        (String::new(), "['b', 'a']", "MICROS", 1000),
    ]) {
        // An event a minute, from before 1970. One in the second row group has a tick more.
        let dir = tempfile::tempdir().unwrap();
        let mut minute: i64 = -10;
        write_timed_events(dir.path(), &mut SmallRng::seed_from_u64(seed), unit, |_| {
            minute += 1;
            minute * 60_000 * ticks_per_ms + i64::from(minute == 300)
        });
        let job = create_job(dir.path(), &format!("{common}aggregate.keys = {keys}\n{windows}"));
        let mut runner = SlotRunner::new(&job, Disk::VOLATILE);
        let task = plan_tasks(&job, 1000, 1).remove(0);

        // Late rows in the first step, and rows from the future in the last, mix both ways of adding.
        for (watermark_ms, hours) in [(None, 9), (Some(HOUR_MS / 2), 6), (Some(3 * HOUR_MS), 9)] {
            let task = SlotTask { watermark_ms, batch_time_ms: Some(hours * HOUR_MS), ..task.clone() };
            let found = run(&mut runner, &task);
            assert_eq!(found, run_rendered(&job, &task), "{keys} {windows} {watermark_ms:?}");
            assert!(found.0.unwrap().delta.is_some());
        }

        let mut file = runner.parquet.take(&task.ranges[0].file).unwrap();
        assert!(file.rows.load_step(0, 9).unwrap());
        let decoder = TypedDecoder::new(&job.source, &file.layout, &file.rows).unwrap();
        let mut cache = runner.create_group_cache(9).unwrap();
        let codes = decoder.encode_keys(&file.rows, cache.keys()).unwrap();
        let step = Step { name: FILE, file: &file, first_row: 0 };
        let added =
            runner.add_columns(step, &decoder, &mut cache, &codes, &task, &mut SlotProgress::default());
        assert!(added.is_some(), "{keys} {windows}");
    }
}

#[test]
fn a_file_that_was_written_after_the_plan_is_verified_by_its_content() {
    let dir = tempfile::tempdir().unwrap();
    let write = |seed| {
        let _ = fs::rename(dir.path().join(FILE), dir.path().join(format!("old{seed}")));
        let mut generator = Generator { rng: SmallRng::seed_from_u64(seed), extremes: 0.0 };
        generator.write_file(dir.path(), "required int64 n;", &[40, 40]);
    };
    write(1);
    let job = create_job(dir.path(), "source.columns = [{ name = 'n', type = 'int' }]");
    let task = plan_tasks(&job, 100, 3).pop().unwrap();
    assert_eq!(task.ranges[0].start, 53 * DIGEST_BYTES);
    let run_task = || run(&mut SlotRunner::new(&job, Disk::VOLATILE), &task).0;
    let expected = run_task().unwrap();

    write(1);
    assert_eq!(run_task().unwrap(), expected);
    write(2);
    let failure = run_task().unwrap_err();
    assert!(!failure.transient && failure.message.contains("rows 54 to 80 do not match"), "{failure}");
}
