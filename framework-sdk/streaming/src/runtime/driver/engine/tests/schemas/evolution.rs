//! Tests of jobs whose topic renames or removes a field, or has several types of message.

use super::init::run_inferred;
use super::*;

/// A schema and a payload.
type Written<'a> = (&'a str, &'a [u8]);

fn avro(name: &str, fields: &[&str]) -> String {
    let fields: Vec<_> =
        fields.iter().map(|name| json!({ "name": name, "type": "int", "default": 0 })).collect();
    json!({ "type": "record", "name": name, "fields": fields }).to_string()
}

fn protobuf(name: &str, fields: &str) -> String {
    format!("syntax = 'proto3'; message {name} {{ {fields} }}")
}

fn json_schema(property: &str) -> String {
    json!({ "type": "object", "properties": { property: { "type": "integer" } } }).to_string()
}

async fn produce(fixture: &Fixture, format: &str, messages: &[Written<'_>]) {
    for (schema, payload) in messages {
        let id = fixture.registry.add("in-value", format, schema);
        fixture.produce([Record::new("in", frame(id, payload))]).await;
    }
}

/// Runs the job that `init` infers from `sampled` on those and the `later` messages.
async fn run_after(format: &str, sampled: &[Written<'_>], later: &[Written<'_>]) -> Result<Value, String> {
    let fixture = Fixture::start().await;
    produce(&fixture, format, sampled).await;
    let text = fixture.infer(false)?.text;
    produce(&fixture, format, later).await;
    run_inferred(&text, fixture.dir.path()).await.map(Value::from)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inferred_job_follows_a_protobuf_field_through_its_names() {
    let [first, second, third] = ["a", "b", "c"].map(|name| protobuf("M", &format!("int64 {name} = 1;")));
    let rows = run_after(
        "PROTOBUF",
        &[(&first, b"\0\x08\x01"), (&second, b"\0\x08\x02")],
        &[(&third, b"\0\x08\x03")],
    )
    .await;
    assert_eq!(rows, Ok(json!([{ "b": 1 }, { "b": 2 }, { "b": 3 }])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inferred_job_stops_at_a_schema_that_has_lost_a_field() {
    let without = protobuf("M", "");
    let with = protobuf("M", "int64 n = 1;");
    for result in [
        run_after("PROTOBUF", &[(&with, b"\0")], &[(&without, b"\0")]).await,
        run_after("PROTOBUF", &[(&without, b"\0"), (&with, b"\0")], &[(&without, b"\0")]).await,
        run_after("AVRO", &[(&avro("R", &["n"]), b"\x02")], &[(&avro("R", &["m"]), b"\x02")]).await,
        run_after("JSON", &[(&json_schema("n"), b"{}")], &[(&json_schema("m"), br#"{"m":1}"#)]).await,
    ] {
        assert_has(&result.unwrap_err(), "has no field `n`");
    }

    let omitted =
        run_after("JSON", &[(&json_schema("n"), br#"{"n":1}"#)], &[(&json_schema("n"), b"{}")]).await;
    assert_eq!(omitted, Ok(json!([{ "n": 1 }, { "n": null }])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_types_of_a_topic_stay_apart() {
    let records = [avro("In", &["a"]), avro("Out", &["b"])];
    let union = format!("[{}]", records.join(","));
    let messages = [protobuf("In", "int64 a = 1;"), protobuf("Out", "int64 b = 1;")];
    for result in [
        run_after("AVRO", &[(&records[0], b"\x02"), (&records[1], b"\x04")], &[]).await,
        run_after("AVRO", &[(&union, b"\x00\x02")], &[(&union, b"\x02\x04")]).await,
        run_after("PROTOBUF", &[(&messages[0], b"\0\x08\x01"), (&messages[1], b"\0\x08\x02")], &[]).await,
    ] {
        let expected = json!([{ "type": "In", "a": 1, "b": null }, { "type": "Out", "a": null, "b": 2 }]);
        assert_eq!(result, Ok(expected));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_default_does_not_hide_a_rename() {
    let records = [avro("R", &["n"]), avro("R", &["m"])];
    let messages = [protobuf("R", "int64 n = 1;"), protobuf("R", "int64 m = 1;")];
    for (format, schemas, payload, remedy, expected) in [
        ("AVRO", &records, &b"\x0e"[..], ", aliases = ['m'] }]", 7),
        ("AVRO", &records, b"\x0e", "}]\nsource.ignored_columns = ['m']", 0),
        ("PROTOBUF", &messages, b"\0\x08\x07", ", number = 1 }]", 7),
    ] {
        let fixture = Fixture::start().await;
        produce(&fixture, format, &[(&schemas[0], payload), (&schemas[1], payload)]).await;
        let start = format!(
            "batch.max_records = 1\nsource.format = '{}'\nsource.columns = [{{ name = 'n', type = 'int', default = 0",
            format.to_lowercase()
        );

        for _restart in 0..2 {
            assert_has(&fixture.run(&format!("{start} }}]")).await.unwrap_err(), "`m` in place of `n`");
        }
        fixture.run(&format!("{start}{remedy}")).await.unwrap();
        assert_eq!(fixture.read_rows(), [json!({ "n": 7 }), json!({ "n": expected })]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_required_since_only_the_lost_field_gets_the_default() {
    let fixture = Fixture::start().await;
    produce(&fixture, "AVRO", &[(&avro("R", &["n"]), b"\x0e"), (&avro("R", &[]), b"")]).await;
    let start = "source.format = 'avro'\nsource.columns = [{ name = 'n', type = 'int', default = 0";

    let error = fixture.run(&format!("{start}, required_since = 1 }}]")).await.unwrap_err();
    assert_has(&error, "remove the column's `required_since`");
    fixture.run(&format!("{start} }}]")).await.unwrap();
    assert_eq!(fixture.read_rows(), [json!({ "n": 7 }), json!({ "n": 0 })]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schema_and_its_references_are_fetched_from_the_context_of_the_subject() {
    let fixture = Fixture::start().await;
    fixture.registry.add(":.eu:R", "AVRO", NUMBER);
    let id = fixture.registry.add_with_references(":.eu:in-value", "AVRO", r#""R""#, &["R"]);
    fixture.produce_numbers(id, 0..1).await;

    fixture.run(&format!("{NUMBERS}\nsource.registry.subject = ':.eu:'")).await.unwrap();
    let expected =
        ["/api/schemas/ids/2?subject=:.eu:in-value", "/api/subjects/:.eu:R/versions/1?deleted=true"];
    assert_eq!(fixture.registry.state().targets[..2], expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registry_that_refuses_the_subject_is_asked_without_it() {
    let fixture = Fixture::start().await;
    fixture.produce_numbers(fixture.registry.add("R", "AVRO", NUMBER), 0..1).await;
    fixture.registry.state().failures.push(Some(StatusCode::FORBIDDEN));

    fixture.run(NUMBERS).await.unwrap();
    assert_eq!(
        fixture.registry.state().targets[..2],
        ["/api/schemas/ids/1?subject=in-value", "/api/schemas/ids/1"]
    );
}
