//! Tests of the Protobuf reader. Messages are written in the text format.

use prost::Message as _;
use prost_reflect::DynamicMessage;

use super::{assert_has, create_reader, read};
use crate::connectors::registry::client::SchemaTexts;
use crate::connectors::registry::proto_files;
use crate::language::job::MessageFormat;
use crate::testing::registry::frame;

const SCHEMA: &str = r#"
    syntax = "proto3";
    import "google/protobuf/timestamp.proto";
    import "google/protobuf/duration.proto";
    import "google/protobuf/wrappers.proto";
    import "google/protobuf/struct.proto";
    import "google/type/date.proto";
    import "confluent/meta.proto";
    import "confluent/type/decimal.proto";
    message Order {
        int64 id = 1 [(confluent.field_meta) = { params: [{ key: "a", value: "b" }] }];
        string name = 2;
        optional int32 rank = 3;
        Status status = 4;
        map<int32, Status> history = 5;
        repeated sint32 sizes = 6;
        oneof payment { string card = 7; bool cash = 8; }
        Order parent = 9;
        uint64 big = 10;
        repeated LabelsEntry labels = 11;
        message LabelsEntry { option map_entry = true; string key = 1; bytes value = 2; }
    }
    message Known {
        map<string, string> unused = 8;
        google.protobuf.Timestamp at = 1;
        google.protobuf.Duration took = 2;
        google.protobuf.Int32Value count = 3;
        google.protobuf.Struct extra = 4;
        google.type.Date day = 5;
        confluent.type.Decimal price = 6;
        message Inner { string note = 1; }
    }
    enum Status { NEW = 0; PAID = 1; }
"#;

fn encode(schema: &str, name: &str, text: &str) -> Vec<u8> {
    let texts =
        SchemaTexts { format: MessageFormat::Protobuf, text: schema.to_owned(), references: Vec::new() };
    let descriptor = proto_files::compile(&texts).unwrap().parent_pool().get_message_by_name(name).unwrap();
    DynamicMessage::parse_text_format(descriptor, text).unwrap().encode_to_vec()
}

fn read_message(schema: &str, columns: &str, indexes: &[u8], payload: &[u8]) -> String {
    read(&create_reader("protobuf", "", columns, schema), None, Some(&frame(1, &[indexes, payload].concat())))
}

#[test]
fn only_fields_with_presence_are_null_when_unset() {
    let columns =
        "id:int name rank:int status history:json sizes:json card cash:bool parent.id:int big labels:json";
    let read_order = |text| read_message(SCHEMA, columns, &[0], &encode(SCHEMA, "Order", text));
    assert_eq!(read_order(""), "0||-|NEW|{}|[]|-|-|-|0|{}");
    assert_eq!(
        read_order(
            "id: -1 rank: 0 status: PAID history { key: 10 value: PAID } history { key: 9 } sizes: [-1, 2] cash: false \
             parent {} big: 18446744073709551615 labels { key: 'k' value: '\\377' }"
        ),
        r#"-1||0|PAID|{"9":"NEW","10":"PAID"}|[-1,2]|-|false|0|18446744073709551615|{"k":"/w=="}"#
    );
}

#[test]
fn an_enum_is_its_name_or_its_number() {
    assert_eq!(read_message(SCHEMA, "status:int", &[0], b"\x20\x01"), "1");
    assert_eq!(read_message(SCHEMA, "status", &[0], b"\x20\x07"), "7");
}

#[test]
fn a_declared_default_of_proto2_applies() {
    let schema = "syntax = 'proto2'; message M { optional int32 a = 1 [default = 7]; optional int32 b = 2; }";
    assert_eq!(read_message(schema, "a:int b:int", &[0], b""), "7|-");
}

#[test]
fn well_known_types_are_plain_values() {
    let columns = "at:time_us took:interval count:int extra:json day:date price:decimal";
    let read_known = |columns, text| read_message(SCHEMA, columns, &[2, 2], &encode(SCHEMA, "Known", text));
    assert_eq!(read_known(columns, ""), "-|-|-|-|-|-");
    assert_eq!(
        read_known(
            columns,
            "at { seconds: -1 nanos: 1000 } took { seconds: -90 nanos: -500000000 } count {} \
             extra { fields { key: 'a' value { list_value { values { null_value: NULL_VALUE } values { bool_value: false } } } } } \
             day { year: 2024 month: 2 day: 29 } price { value: '\\377' scale: 2 }"
        ),
        r#"1969-12-31T23:59:59.000001Z|-00:01:30.5|0|{"a":[null,false]}|2024-02-29|-0.01"#
    );
    assert_has(&read_known("took:interval", "took { nanos: 1 }"), "cannot hold nanoseconds");
    assert_eq!(read_known("took:int", "took { nanos: 1 }"), "1");
}

#[test]
fn indexes_select_a_nested_type_with_or_without_the_types_of_maps() {
    for indexes in [[4, 2, 0], [4, 2, 2]] {
        assert_eq!(read_message(SCHEMA, "note", &indexes, b"\x0a\x01x"), "x");
    }
    for indexes in [&[2, 8][..], &[4, 2, 4], &[0xfe, 0x7f]] {
        assert_has(&read_message(SCHEMA, "note", indexes, b""), "no message type at its indexes");
    }
}

#[test]
fn corrupt_and_oversized_messages_are_errors() {
    let nested = (0..70).fold(String::new(), |inner, _| format!("parent {{ {inner} }}"));
    let packed = [&b"\x32\xe0\xa7\x12"[..], &vec![0; 300_000]].concat();
    for (payload, expected) in [
        (encode(SCHEMA, "Order", &nested), "more than 64 levels"),
        (packed, "more than 250000 values"),
        (b"\x12\xff\xff\xff\xff\x0f".to_vec(), "ends early"),
        (b"\x12\x01\xff".to_vec(), "UTF-8"),
        (vec![0x7b; 200], "more than 64 levels"),
    ] {
        assert_has(&read_message(SCHEMA, "id:int", &[0], &payload), expected);
    }
}

#[test]
fn a_number_finds_its_field_under_any_name_but_only_in_its_type() {
    let schema = "syntax = 'proto3'; message M { int64 b = 1; int64 a = 2; M new = 3; } message Other { int64 x = 1; }";
    let columns = "a:int:number=1 b:int:number=2 old.c:int:number='3.1'";
    let reader = create_reader("protobuf", "message_types = ['M']", columns, schema);

    let payload = [&[0], &encode(schema, "M", "b: 1 a: 2 new { b: 3 }")[..]].concat();
    assert_eq!(read(&reader, None, Some(&frame(1, &payload))), "1|2|3");
    assert_has(&read(&reader, None, Some(&frame(1, b"\x02\x02\x08\x01"))), "has no field `a`");
}

#[test]
fn indexes_that_fit_two_types_need_the_convention_of_the_producer() {
    let schema = "syntax = 'proto3'; message E { map<string, string> tags = 1; \
                  message Credit { int64 n = 1; } message Debit { int64 n = 1; bool fee = 2; } }";
    for (keys, payload, expected) in [
        ("", b"\x08\x07", "can mean `E.Debit` or `E.Credit`"),
        ("", b"\x10\x01", "E.Debit|0"),
        ("registry.message_indexes = 'without_maps'", b"\x08\x07", "E.Debit|7"),
        ("registry.message_indexes = 'with_maps'", b"\x08\x07", "E.Credit|7"),
    ] {
        let reader = create_reader("protobuf", keys, "t:text:type_of='.' n:int", schema);
        assert_has(&read(&reader, None, Some(&frame(1, &[&[4, 0, 2], &payload[..]].concat()))), expected);
    }
}
