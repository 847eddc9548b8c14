//! Tests of lists, maps and structs in every layout, and of Spark's calendars.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use parquet::data_type::{DataType, Int32Type, Int96, Int96Type};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{WriterProperties, WriterVersion};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;

use super::read_schema;
use super::tests::{read, store};
use crate::connectors::source::format::decode_sample;
use crate::language::job::{Job, Rules};
use crate::language::value::Type;
use crate::storage::InputFile;

/// The values of a leaf column, its definition levels and its repetition levels.
type Leaf<'a, T> = (&'a [T], &'a [i16], &'a [i16]);

fn write<T: DataType>(fields: &str, leaves: &[Leaf<'_, T::T>], properties: WriterProperties) -> Vec<u8> {
    let schema = Arc::new(parse_message_type(&format!("message m {{ {fields} }}")).unwrap());
    let mut writer = SerializedFileWriter::new(Vec::new(), schema, Arc::new(properties)).unwrap();
    let mut group = writer.next_row_group().unwrap();
    for (values, definitions, repetitions) in leaves {
        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<T>().write_batch(values, Some(*definitions), Some(*repetitions)).unwrap();
        column.close().unwrap();
    }
    group.close().unwrap();
    writer.into_inner().unwrap()
}

/// Returns the values of column `a`, separated by spaces.
fn strip_names(rows: &str) -> String {
    rows.lines().map(|row| &row[r#"{"a":"#.len()..row.len() - 1]).collect::<Vec<_>>().join(" ")
}

/// Returns the values of column `a`, which must not depend on the version and size of pages.
fn render(fields: &str, leaves: &[Leaf<'_, i32>]) -> String {
    let [first, second] =
        [(WriterVersion::PARQUET_1_0, 1000), (WriterVersion::PARQUET_2_0, 1)].map(|(version, rows)| {
            let properties = WriterProperties::builder().set_writer_version(version);
            let properties = properties.set_write_batch_size(rows).set_data_page_row_count_limit(rows);
            read(&store(&write::<Int32Type>(fields, leaves, properties.build())), &["a"]).unwrap()
        });
    assert_eq!(first, second);
    strip_names(&first)
}

const LIST: &str = "optional group a (LIST) { repeated group list { optional int32 element; } }";
const MAP_OF_LISTS: &str = "optional group a (MAP) { repeated group key_value { required int32 key; \
                            optional group value (LIST) { repeated group list { required int32 element; } } } }";
const MAP_LEAVES: [Leaf<'_, i32>; 2] =
    [(&[1, 2, 3], &[2, 2, 2, 1, 0], &[0, 1, 1, 0, 0]), (&[7, 8], &[4, 4, 2, 3, 1, 0], &[0, 2, 1, 1, 0, 0])];

#[test]
fn a_dotted_name_reaches_a_key_of_a_map() {
    let bytes = write::<Int32Type>(MAP_OF_LISTS, &MAP_LEAVES, WriterProperties::default());
    let rows = read(&store(&bytes), &["a.1", "a.9"]).unwrap();
    let absent = r#"{"a.1":null,"a.9":null}"#;
    assert_eq!(rows.lines().collect::<Vec<_>>(), [r#"{"a.1":[7,8],"a.9":null}"#, absent, absent]);

    let list = write::<Int32Type>(LIST, &[(&[1], &[3], &[0])], WriterProperties::default());
    assert!(read(&store(&list), &["a.1"]).unwrap_err().to_string().contains("no column `a.1`"));
}

#[test]
fn null_and_empty_lists_and_maps_stay_distinct() {
    assert_eq!(
        render(LIST, &[(&[7, 8], &[3, 2, 3, 1, 0, 2], &[0, 1, 1, 0, 0, 0])]),
        "[7,null,8] [] null [null]"
    );
    assert_eq!(render(MAP_OF_LISTS, &MAP_LEAVES), r#"{"1":[7,8],"2":null,"3":[]} {} null"#);
}

#[test]
fn the_layouts_of_older_writers_are_understood() {
    let list = |repeated: &str| format!("required group a (LIST) {{ {repeated} }}");
    let two: Leaf<'_, i32> = (&[1, 2], &[1, 1, 0], &[0, 1, 0]);
    for (fields, leaves, expected) in [
        ("repeated int32 a;".to_owned(), vec![two], "[1,2] []"),
        ("repeated group a { required int32 x; }".to_owned(), vec![two], r#"[{"x":1},{"x":2}] []"#),
        (list("repeated int32 element;"), vec![two], "[1,2] []"),
        (list("repeated group bag { required int32 x; }"), vec![two], "[1,2] []"),
        (list("repeated group array { required int32 x; }"), vec![two], r#"[{"x":1},{"x":2}] []"#),
        (list("repeated group a_tuple { required int32 x; }"), vec![two], r#"[{"x":1},{"x":2}] []"#),
        (
            list("repeated group e { required int32 x; required int32 y; }"),
            vec![two, two],
            r#"[{"x":1,"y":1},{"x":2,"y":2}] []"#,
        ),
        (
            list("repeated group array (LIST) { repeated int32 array; }"),
            vec![(&[1, 2, 3][..], &[2, 2, 2][..], &[0, 2, 1][..])],
            "[[1,2],[3]]",
        ),
        (
            "required group a (MAP_KEY_VALUE) { repeated group map { required int32 k; required int32 v; } }"
                .to_owned(),
            vec![two, two],
            r#"{"1":1,"2":2} {}"#,
        ),
        (
            "required group a (MAP) { repeated group key_value { required int32 key; } }".to_owned(),
            vec![two],
            "[1,2] []",
        ),
    ] {
        assert_eq!(render(&fields, &leaves), expected, "{fields}");
    }
}

#[test]
fn a_list_spans_many_decoded_pieces_and_has_a_limit() {
    let write_list = |length: usize| {
        let repetitions: Vec<i16> = (0..length).map(|index| i16::from(index > 0)).collect();
        store(&write::<Int32Type>(
            LIST,
            &[(&[], &vec![2; length], &repetitions)],
            WriterProperties::default(),
        ))
    };
    let mut file = InputFile::Local(write_list(1));
    assert_eq!(read_schema(&mut file).unwrap(), [("a".to_owned(), Some(Type::Json))]);
    assert_eq!(read(&write_list(1000), &["a"]).unwrap().matches("null").count(), 1000);

    let error = read(&write_list(900_000), &["a"]).unwrap_err().to_string();
    assert!(error.contains("too long for a record"), "{error}");
}

#[test]
fn a_corrupt_byte_in_a_map_gives_an_error_or_rows_of_json() {
    let content = write::<Int32Type>(MAP_OF_LISTS, &MAP_LEAVES, WriterProperties::default());
    let file = store(&content);
    for (offset, byte) in (0..).zip(&content[..content.len() - 4]) {
        for changed in [byte ^ 1, byte ^ 4, !byte] {
            file.write_all_at(&[changed], offset).unwrap();
            match read(&file, &["a"]) {
                Ok(text) => assert_eq!(
                    text.lines().filter_map(|row| Type::Json.parse(row)).count(),
                    3,
                    "byte {offset}"
                ),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidData, "byte {offset}: {error}"),
            }
        }
        file.write_all_at(&[*byte], offset).unwrap();
    }
}

/// Returns the text that a job under `rules` reads.
fn render_from_spark<T: DataType>(field: &str, value: T::T, keys: &[(&str, &str)], rules: Rules) -> String {
    let keys =
        keys.iter().map(|(key, value)| KeyValue::new(format!("org.apache.spark.{key}"), (*value).to_owned()));
    let properties = WriterProperties::builder().set_key_value_metadata(Some(keys.collect())).build();
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("a.parquet"), write::<T>(field, &[(&[value], &[1], &[0])], properties))
        .unwrap();

    let job = Job::from_toml_str(&format!(
        "name = 'a'\n[source]\nkind = 'files'\npath = '{}'\nfinite = true\ncolumns = [{{ name = 'a' }}]\n\
         [sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = '/state'\n",
        dir.path().display()
    ));
    let sample = decode_sample(&job.unwrap().with_rules(rules).source, "a.parquet", 1).unwrap();
    sample.rows[0].values[0].to_text().into_owned()
}

#[test]
fn sparks_legacy_dates_are_rebased_except_for_a_position_that_counts_the_old_bytes() {
    let date =
        |keys, rules| render_from_spark::<Int32Type>("optional int32 a (DATE);", -719_164, keys, rules);
    let legacy: &[_] = &[("version", "3.5.1"), ("legacyDateTime", "")];
    assert_eq!(date(legacy, Rules::V3), "0001-01-01");
    assert_eq!(date(&[("version", "2.4.8")], Rules::V3), "0001-01-01");
    assert_eq!(date(&[("version", "10.0.0")], Rules::V3), "0000-12-30");
    assert_eq!(date(legacy, Rules::V2), "0000-12-30");
}

#[test]
fn sparks_early_and_late_times_are_right_or_invalid() {
    let time = |julian_micros: i64, keys: &[(&str, &str)]| {
        let nanos = julian_micros % 86_400_000_000 * 1000;
        let words = vec![nanos as u32, (nanos >> 32) as u32, (julian_micros / 86_400_000_000) as u32];
        render_from_spark::<Int96Type>("optional int96 a;", Int96::from(words), keys, Rules::V3)
    };
    let epoch = 2_440_588 * 86_400_000_000;
    let first_day = epoch - 719_164 * 86_400_000_000;
    let in_zone = |zone| [("version", "3.5.1"), ("legacyINT96", ""), ("timeZone", zone)];

    assert_eq!(time(first_day, &in_zone("UTC")), "0001-01-01T00:00:00Z");
    assert_eq!(Type::Time.parse(&time(first_day, &in_zone("Europe/Berlin"))), None);
    assert_eq!(time(epoch, &in_zone("Europe/Berlin")), "1970-01-01T00:00:00Z");
    let wrapped = 9_089_380_393_200_000_000_i64.wrapping_add(epoch);
    assert_eq!(time(wrapped, &[("version", "3.4.3")]), "290000-12-30T23:00:00Z");
}
