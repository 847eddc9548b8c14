//! Tests of the Parquet reader and writer.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use parquet::data_type::{ByteArray, ByteArrayType, Int64Type, Int96};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use tepui_testkit::scale;

use super::render::PhysicalValue;
use super::schema::Annotation;
use super::*;
use crate::language::job::SinkCompression;
use crate::language::value::{Column, Type, Value};
use crate::storage::InputFile;

const NAMES: [&str; 6] = ["s", "i", "d", "b", "t", "f"];
const TYPES: [Type; 6] = [Type::Text, Type::Int, Type::Decimal, Type::Bool, Type::Time, Type::Float];
/// The rendering of the two rows that `write_all_types` repeats.
const GOLDEN_ROWS: &str = concat!(
    r#"{"s":"é\"\\\u000a","i":-7,"d":-0.500000,"b":true,"t":"1969-12-31T23:59:59.999Z","f":0.1}"#,
    "\n",
    r#"{"s":null,"i":null,"d":null,"b":null,"t":null,"f":null}"#,
    "\n",
);

fn write_all_types(repeats: usize, compression: SinkCompression) -> Vec<u8> {
    let columns: Vec<_> =
        NAMES.into_iter().zip(TYPES).map(|(name, kind)| Column { name: name.into(), kind }).collect();
    let mut rows = ColumnBuffers::default();
    for _ in 0..repeats {
        let (text, float) = (Value::Text("é\"\\\n".into()), Value::float(0.1).unwrap());
        rows.push(&[
            text,
            Value::Int(-7),
            Value::Decimal(-500_000),
            Value::Bool(true),
            Value::Time(-1),
            float,
        ]);
        rows.push(&[const { Value::Null }; 6]);
    }
    write_file(&columns, &rows, compression).unwrap()
}

pub(super) fn store(content: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(content).unwrap();
    file
}

pub(super) fn read(file: &File, names: &[&str]) -> io::Result<String> {
    let columns: Vec<_> =
        names.iter().map(|name| Column { name: (*name).into(), kind: Type::Text }).collect();
    io::read_to_string(open_rows(InputFile::Local(file.try_clone()?), &columns)?)
}

#[test]
fn written_files_are_typed_deterministic_and_read_back_as_golden_bytes() {
    for compression in [SinkCompression::None, SinkCompression::Gzip, SinkCompression::Zstd] {
        let content = write_all_types(700, compression);
        assert_eq!(content, write_all_types(700, compression));
        let file = store(&content);
        assert_eq!(read(&file, &NAMES).unwrap(), GOLDEN_ROWS.repeat(700));
        assert!(
            read_schema(&mut InputFile::Local(file))
                .unwrap()
                .into_iter()
                .map(|(_, kind)| kind.unwrap())
                .eq(TYPES)
        );
    }
}

#[test]
fn digests_are_golden_from_any_offset() {
    let golden =
        [0x3cd6_1c1e_ec60_4fe1_u64, 0x88f2_c98e_23b7_5179].map(u64::to_le_bytes).concat().repeat(700);
    let columns = NAMES.map(|name| Column { name: name.into(), kind: Type::Text });
    let file = store(&write_all_types(700, SinkCompression::Zstd));
    let mut stream = DigestStream { rows: open_rows(InputFile::Local(file), &columns).unwrap(), offset: 0 };

    for offset in [0, 11_195, 3, 8000, 11_200, 20_000] {
        stream.offset = offset as u64;
        let mut digests = Vec::new();
        io::Read::read_to_end(&mut stream, &mut digests).unwrap();
        assert!(digests == golden.get(offset..).unwrap_or_default(), "{offset}");
    }
}

#[test]
fn rows_have_the_same_digests_with_and_without_dictionaries_and_nulls_beside_them() {
    // The null in the last row keeps its whole step from being read as dense values.
    let digest = |has_dictionary: bool, rows: usize| {
        let schema =
            "message m { optional binary s (UTF8); optional int64 i; optional int64 t (TIMESTAMP_MICROS); }";
        let schema = Arc::new(parse_message_type(schema).unwrap());
        let properties = WriterProperties::builder().set_dictionary_enabled(has_dictionary).build();
        let mut writer = SerializedFileWriter::new(Vec::new(), schema, Arc::new(properties)).unwrap();
        let mut group = writer.next_row_group().unwrap();
        let levels = Some(&[1_i16, 1, 1, 0][..rows]);

        let mut column = group.next_column().unwrap().unwrap();
        let texts = ["é", "", "é"].map(ByteArray::from);
        column.typed::<ByteArrayType>().write_batch(&texts, levels, None).unwrap();
        column.close().unwrap();
        while let Some(mut column) = group.next_column().unwrap() {
            column.typed::<Int64Type>().write_batch(&[-1, 0, 1 << 50], levels, None).unwrap();
            column.close().unwrap();
        }
        group.close().unwrap();

        let columns = ["s", "i", "t"].map(|name| Column { name: name.into(), kind: Type::Text });
        let mut reader = open_rows(InputFile::Local(store(&writer.into_inner().unwrap())), &columns).unwrap();
        assert!(reader.load_step(0, 9).unwrap());
        let dense = [0, 1, 2].map(|position| reader.view_dense(position).is_some());
        assert_eq!(dense, [has_dictionary && rows == 3, rows == 3, rows == 3]);
        (reader.digests().as_bytes()[..24].to_vec(), reader.digests().sizes()[..3].to_vec())
    };

    let expected = digest(false, 4);
    assert_eq!(expected.1, [26, 24, 26]);
    for found in [digest(false, 3), digest(true, 3), digest(true, 4)] {
        assert_eq!(found, expected);
    }
}

#[test]
fn equal_values_of_other_types_have_the_same_golden_digest() {
    fn digest(value: impl scalar::ToScalar, annotation: Annotation) -> u64 {
        let mut rows = digest::RowDigests::new(["c"].into_iter());
        rows.reset(1);
        rows.add(0, value.to_digested(annotation).unwrap());
        u64::from_le_bytes(rows.as_bytes().try_into().unwrap())
    }

    let plain = Annotation::Plain;
    let numbers = [digest(5_i32, plain), digest(5_i64, plain), digest(5_f32, plain), digest(5_f64, plain)];
    assert_eq!(numbers, [0x3974_18fb_7374_ce54; 4]);

    let time = |digits| Annotation::Timestamp { digits, is_utc: true };
    let int96 = Int96::from(vec![1_500_000_000, 0, 2_440_588]);
    let times = [digest(1500_i64, time(3)), digest(1_500_000_i64, time(6)), digest(int96, plain)];
    assert_eq!(times, [0xddf3_b594_94cd_b070; 3]);

    assert_eq!(digest(-3_i32, Annotation::Date), 0x8358_b45b_ce8c_a2e2);
    assert_eq!(digest(ByteArray::from("more than two words"), plain), 0x0a66_d91e_6aed_c381);
}

#[test]
fn values_are_rendered_as_golden_bytes() {
    use Annotation::*;
    let bytes = |bytes: &[u8]| ByteArray::from(bytes.to_vec());
    let cases: &[(&dyn PhysicalValue, Annotation, &str)] = &[
        (&-1_i32, Plain, "-1"),
        (&-1_i32, Unsigned, "4294967295"),
        (&-1_i64, Unsigned, "18446744073709551615"),
        (&-5_i32, Decimal { scale: 2 }, "-0.05"),
        (&120_i64, Decimal { scale: 0 }, "120"),
        (&bytes(&[0xff; 20]), Decimal { scale: 1 }, "-0.1"),
        (&bytes(&[0, 0xff]), Decimal { scale: 1 }, "25.5"),
        (&19_782_i32, Date, "\"2024-02-29\""),
        (&3_723_004_i32, TimeOfDay { digits: 3 }, "\"01:02:03.004\""),
        (&1_000_000_i64, Timestamp { digits: 6, is_utc: false }, "\"1970-01-01T00:00:01\""),
        (&-1_i64, Timestamp { digits: 9, is_utc: true }, "\"1969-12-31T23:59:59.999999999Z\""),
        (&Int96::from(vec![1, 1, 5_373_484]), Plain, "\"9999-12-31T00:00:04.294967297Z\""),
        (&0.1_f32, Plain, "0.1"),
        (&3.0_f64, Plain, "3"),
        (&1.5e16_f64, Plain, "1.5e16"),
        (&-1e-8_f64, Plain, "-1e-8"),
        (&f64::NAN, Plain, "\"NaN\""),
        (&f32::NEG_INFINITY, Plain, "\"-Infinity\""),
        (&bytes(&[0x66, 0xae]), Float16, "-0.0999755859375"),
        (&bytes(&[1, 0]), Float16, "5.960464477539063e-8"),
        (&bytes(&[14, 0, 0, 0, 2, 0, 0, 0, 0xe9, 3, 0, 0]), Interval, "\"P14M2DT1.001S\""),
        (&-719_164_i32, HybridDate, "\"0001-01-01\""),
        (&-171_596_i32, HybridDate, "\"1500-03-01\""),
        (&-141_428_i32, HybridDate, "\"1582-10-04\""),
        (&-141_427_i32, HybridDate, "\"1582-10-15\""),
        (&bytes(&[0xab; 16]), Uuid, "\"abababab-abab-abab-abab-abababababab\""),
    ];
    for (value, annotation, expected) in cases {
        let mut out = Vec::new();
        value.render(*annotation, &mut out).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), *expected);
    }
    assert!(bytes(&[1; 17]).render(Decimal { scale: 0 }, &mut Vec::new()).is_err());
}

#[test]
fn struct_fields_are_read_across_row_groups() {
    let schema = "message m { required int64 At (TIMESTAMP_MICROS); optional group user { optional binary name; } \
                  optional group tags (LIST) { repeated group list { optional int64 element; } } }";
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let mut writer = SerializedFileWriter::new(Vec::new(), schema, Arc::default()).unwrap();
    for (level, names) in [(2, vec!["kim".into()]), (1, vec![]), (0, vec![])] {
        let mut group = writer.next_row_group().unwrap();
        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<Int64Type>().write_batch(&[i64::from(level)], None, None).unwrap();
        column.close().unwrap();
        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<ByteArrayType>().write_batch(&names, Some(&[level]), None).unwrap();
        column.close().unwrap();
        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<Int64Type>().write_batch(&[], Some(&[0]), Some(&[0])).unwrap();
        column.close().unwrap();
        group.close().unwrap();
    }
    let file = store(&writer.into_inner().unwrap());
    let expected = [
        r#"{"user.name":"kim","at":"1970-01-01T00:00:00.000002Z"}"#,
        r#"{"user.name":null,"at":"1970-01-01T00:00:00.000001Z"}"#,
        r#"{"user.name":null,"at":"1970-01-01T00:00:00Z"}"#,
    ];
    assert_eq!(read(&file, &["user.name", "at"]).unwrap().lines().collect::<Vec<_>>(), expected);
    assert_eq!(read(&file, &[]).unwrap(), "{}\n{}\n{}\n");
    let users = [r#"{"user":{"name":"kim"}}"#, r#"{"user":{"name":null}}"#, r#"{"user":null}"#];
    assert_eq!(read(&file, &["user"]).unwrap().lines().collect::<Vec<_>>(), users);
    let error = read(&file, &["name"]).unwrap_err().to_string();
    assert!(error.contains("only `At`, `user.name`, `tags`;"), "{error}");
}

#[test]
fn a_truncated_file_is_incomplete_and_another_format_is_invalid() {
    let content = write_all_types(1, SinkCompression::None);
    let file = store(&content);
    for length in (0..content.len() as u64).rev() {
        file.set_len(length).unwrap();
        assert_eq!(read(&file, &NAMES).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
    assert_eq!(read(&store(b"a,b\n1,2\n"), &NAMES).unwrap_err().kind(), io::ErrorKind::InvalidData);
}

/// Reads a file in steps, which use other cursors than its rendering.
fn count_digest_bytes(file: &File) -> io::Result<u64> {
    let columns = NAMES.map(|name| Column { name: name.into(), kind: Type::Text });
    let rows = open_rows(InputFile::Local(file.try_clone()?), &columns)?;
    io::copy(&mut DigestStream { rows, offset: 0 }, &mut io::sink())
}

#[test]
fn a_corrupt_byte_neither_panics_nor_changes_the_number_of_rows() {
    let content = write_all_types(3, SinkCompression::None);
    let file = store(&content);
    for (offset, byte) in (0..).zip(&content[..content.len() - 4]).step_by(scale(7, 1)) {
        for changed in [byte ^ 1, byte ^ 4, !byte] {
            file.write_all_at(&[changed], offset).unwrap();
            match read(&file, &NAMES) {
                Ok(text) => assert_eq!(text.lines().count(), 6, "byte {offset}"),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidData, "byte {offset}: {error}"),
            }
            match count_digest_bytes(&file) {
                Ok(bytes) => assert_eq!(bytes, 6 * DIGEST_BYTES, "byte {offset}"),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidData, "byte {offset}: {error}"),
            }
        }
        file.write_all_at(&[*byte], offset).unwrap();
    }
}

#[test]
fn an_integer_sum_beyond_64_bits_is_a_final_error_that_names_its_column() {
    let (columns, mut rows) = ([Column { name: "total".into(), kind: Type::Int }], ColumnBuffers::default());
    rows.push(&[Value::Decimal(1_000_000 << 63)]);
    let error = write_file(&columns, &rows, SinkCompression::None).unwrap_err();
    let fault = crate::storage::FileFault::io("encode", "part".as_ref())(error);
    assert!(fault.is_final() && fault.to_string().contains("`total`"), "{fault}");
}
