//! Tests of the Avro reader, against the encoder of `apache-avro`.

use apache_avro::types::Value as Avro;
use apache_avro::{Days, Decimal, Duration, Millis, Months};
use serde_json::json;

use super::{assert_has, create_reader, read};
use crate::testing::registry::{encode_avro, encode_avro_json, frame};

fn record(fields: &str) -> String {
    format!(r#"{{"type": "record", "name": "R", "fields": [{fields}]}}"#)
}

fn read_payload(schema: &str, columns: &str, payload: &[u8]) -> String {
    read(&create_reader("avro", "", columns, schema), None, Some(&frame(1, payload)))
}

#[test]
fn logical_types_keep_their_digits() {
    let logical = |base: &str, name: &str| format!(r#"{{"type": "{base}", "logicalType": "{name}"}}"#);
    let decimal = |scale| {
        format!(r#"{{"type": "bytes", "logicalType": "decimal", "precision": 38, "scale": {scale}}}"#)
    };
    let fixed = |size, more| format!(r#"{{"type": "fixed", "name": "F", "size": {size}, {more}}}"#);
    let unscaled = |number: i128| Avro::Decimal(Decimal::new(number.to_be_bytes()).unwrap());
    let uuid = uuid::Uuid::from_u128(0xff);
    let duration = Duration::new(Months::new(1), Days::new(2), Millis::new(3500));

    for (kind, value, column, expected) in [
        (decimal(2), unscaled(-1), "decimal", "-0.01"),
        (decimal(9), unscaled(1_500_000_000), "decimal", "1.5"),
        (decimal(9), unscaled(1), "decimal", "column `a`: `0.000000001` is not a valid decimal"),
        (decimal(9), unscaled(10_i128.pow(37) + 1), "text", "10000000000000000000000000000.000000001"),
        (
            fixed(16, r#""logicalType": "decimal", "precision": 9, "scale": 1"#),
            unscaled(-15),
            "float",
            "-1.5",
        ),
        (logical("bytes", "big-decimal"), Avro::BigDecimal("-1.25".parse().unwrap()), "decimal", "-1.25"),
        (logical("int", "date"), Avro::Date(-1), "date", "1969-12-31"),
        (logical("int", "date"), Avro::Date(7), "int", "7"),
        (logical("int", "time-millis"), Avro::TimeMillis(3_600_010), "text", "01:00:00.01"),
        (logical("long", "timestamp-millis"), Avro::TimestampMillis(-1), "time", "1969-12-31T23:59:59.999Z"),
        (
            logical("long", "timestamp-micros"),
            Avro::TimestampMicros(1),
            "time_us",
            "1970-01-01T00:00:00.000001Z",
        ),
        (
            logical("long", "timestamp-nanos"),
            Avro::TimestampNanos(1),
            "text",
            "1970-01-01T00:00:00.000000001Z",
        ),
        (logical("long", "timestamp-nanos"), Avro::TimestampNanos(i64::MAX), "int", "9223372036854775807"),
        (
            logical("long", "local-timestamp-millis"),
            Avro::LocalTimestampMillis(0),
            "time:zone='+01:00'",
            "1969-12-31T23:00:00Z",
        ),
        (
            logical("long", "local-timestamp-millis"),
            Avro::LocalTimestampMillis(0),
            "time",
            "column `a`: `1970-01-01T00:00:00` is not",
        ),
        (logical("string", "uuid"), Avro::Uuid(uuid), "text", "00000000-0000-0000-0000-0000000000ff"),
        (
            fixed(16, r#""logicalType": "uuid""#),
            Avro::Uuid(uuid),
            "text",
            "00000000-0000-0000-0000-0000000000ff",
        ),
        (
            fixed(12, r#""logicalType": "duration""#),
            Avro::Duration(duration),
            "interval",
            "1 mon 2 days 00:00:03.5",
        ),
        (r#""float""#.to_owned(), Avro::Float(0.1), "float", "0.1"),
        (r#""double""#.to_owned(), Avro::Double(f64::NEG_INFINITY), "text", "-Infinity"),
        (r#""bytes""#.to_owned(), Avro::Bytes(vec![0, 255]), "text:encoding='base64'", "AP8="),
        (r#""bytes""#.to_owned(), Avro::Bytes(vec![0, 255]), "text", "column `a`: the bytes are not UTF-8"),
    ] {
        let schema = record(&format!(r#"{{"name": "a", "type": {kind}}}"#));
        let payload = encode_avro(&schema, Avro::Record(vec![("a".to_owned(), value)]));
        let found = read_payload(&schema, &format!("a:{column}"), &payload);
        assert!(
            found == expected || expected.starts_with("column") && found.starts_with(expected),
            "{kind}: {found}"
        );
    }
}

#[test]
fn nested_values_are_json_or_dotted_columns() {
    let schema = record(
        r#"{"name": "user", "type": ["null", {"type": "record", "name": "U", "fields": [
              {"name": "name", "type": "string"},
              {"name": "born", "type": {"type": "int", "logicalType": "date"}},
              {"name": "kind", "type": {"type": "enum", "name": "K", "symbols": ["A", "B"]}}]}]},
           {"name": "tags", "type": {"type": "array", "items": ["null", "long", "string"]}},
           {"name": "counts", "type": {"type": "map", "values": "long"}}"#,
    );
    let columns = "user:json user.name user.born:date tags:json counts.x:int counts.y:int";
    let read_json = |value| read_payload(&schema, columns, &encode_avro_json(&schema, value));

    let user = json!({ "name": "\"", "born": 1, "kind": "B" });
    assert_eq!(
        read_json(json!({ "user": user, "tags": [null, 1, "a"], "counts": { "x": 2 } })),
        r#"{"name":"\"","born":"1970-01-02","kind":"B"}|"|1970-01-02|[null,1,"a"]|2|-"#
    );
    assert_eq!(read_json(json!({ "user": null, "tags": [], "counts": {} })), "-|-|-|[]|-|-");
}

#[test]
fn each_version_of_a_schema_gives_the_columns_of_the_job() {
    let first = record(
        r#"{"name": "n", "type": "int"}, {"name": "old", "type": "bytes"}, {"name": "gone", "type": "int"}"#,
    );
    let second = record(
        r#"{"name": "country", "type": "string", "default": "FR"}, {"name": "n", "type": "double"},
           {"name": "new", "aliases": ["old"], "type": "string"}"#,
    );
    let first_payload = b"\x02\x02a\x06";
    let second_payload = encode_avro_json(&second, json!({ "country": "US", "n": 2.5, "new": "b" }));

    let columns = "n:float new:text:aliases=['old'] old country:text:default='DE' gone:int:optional=true";
    assert_eq!(read_payload(&first, columns, first_payload), "1.0|a|a|DE|3");
    assert_eq!(read_payload(&second, columns, &second_payload), "2.5|b|b|US|-");
    assert_has(
        &read_payload(&first, "country", first_payload),
        "schema 1 of the value has no field `country`; give",
    );
}

#[test]
fn a_default_that_the_library_rejects_does_not_matter() {
    let schema = record(r#"{"name": "a", "type": "string", "default": null}"#);
    assert_eq!(read_payload(&schema, "a", b"\x02x"), "x");
}

#[test]
fn a_schema_that_is_not_a_record_fills_one_column() {
    assert_eq!(read_payload(r#""long""#, "n:int", b"\x03"), "-2");
    assert_has(&read_payload(r#""long""#, "n:int m:int", b"\x03"), "is not a record");
}

#[test]
fn corrupt_and_oversized_messages_are_errors() {
    let array =
        |items: &str| record(&format!(r#"{{"name": "a", "type": {{"type": "array", "items": {items}}}}}"#));
    let huge = b"\xfe\xff\xff\xff\xff\xff\xff\xff\x7f";
    let list = record(r#"{"name": "a", "type": ["null", "R"]}"#);
    let long_symbol = format!(r#"{{"type": "enum", "name": "E", "symbols": ["{}"]}}"#, "x".repeat(20_000));

    for (schema, payload, expected) in [
        (array(r#""null""#), huge.to_vec(), "more than 10576 values"),
        (array(r#""long""#), huge.to_vec(), "ends early"),
        (array(r#""bytes""#), [&b"\x02"[..], huge].concat(), "ends early"),
        (array(r#""bytes""#), b"\x02\x01".to_vec(), "negative"),
        (array(r#""int""#), b"\x00\x00".to_vec(), "bytes follow its end"),
        (array(r#""int""#), vec![0xff; 11], "more than 64 bits"),
        (array(&long_symbol), [&b"\xd0\x0f"[..], &[0; 1001]].concat(), "bytes as JSON"),
        (list.clone(), vec![2; 100], "more than 64 levels"),
        (list.clone(), vec![4], "no such branch"),
        (record(r#"{"name": "a", "type": "R"}"#), Vec::new(), "more than 64 levels"),
    ] {
        assert_has(&read_payload(&schema, "a:json", &payload), expected);
    }

    assert_eq!(read_payload(&list, "a:json", &[2, 2, 0]), r#"{"a":{"a":null}}"#);
    // A block with a negative count states its size.
    assert_eq!(read_payload(&array(r#""int""#), "a:json", b"\x03\x04\x02\x04\x02\x06\x00"), "[1,2,3]");
    assert_has(&read(&create_reader("avro", "", "a", &list), None, Some(b"{}")), "has no schema ID");
}

#[test]
fn names_and_forms_that_other_writers_accept_are_read() {
    let schema = json!({ "type": "error", "name": "1st", "namespace": "shop-prod.Outer$", "fields": [
        { "name": "größe", "type": { "type": "enum", "name": "E", "namespace": "", "symbols": ["x-l"] } },
        { "name": "a-b", "type": { "type": "E" } },
        { "name": "c", "type": { "type": "string", "logicalType": "decimal" } },
    ] });
    assert_eq!(read_payload(&schema.to_string(), "größe a-b c", b"\x00\x00\x02y"), "x-l|x-l|y");
}

#[test]
fn the_branch_of_a_union_is_readable() {
    let branch = |name| json!({ "type": "record", "name": name, "fields": [{ "name": "n", "type": "int" }] });
    let union = json!(["null", branch("a.In"), branch("a.Out"), "long"]).to_string();
    let schema = record(&format!(r#"{{"name": "e", "type": {union}}}"#));

    let columns = "e:json kind:text:type_of='e' root:text:type_of='.'";
    assert_eq!(read_payload(&schema, columns, b"\x04\x02"), r#"{"$type":"a.Out","n":1}|a.Out|R"#);
    assert_eq!(read_payload(&schema, columns, b"\x06\x02"), "1|long|R");
    assert_eq!(read_payload(&schema, columns, b"\x00"), "-|-|R");
    assert_eq!(read_payload(&union, "n:int kind:text:type_of='.'", b"\x02\x02"), "1|a.In");
    assert_eq!(read_payload(&union, "value:json:optional=true", b"\x02\x02"), r#"{"$type":"a.In","n":1}"#);
}
