//! Tests of reading and writing the headers of Kafka messages.

use super::*;

/// Returns each message of the topic `out` as its value and its headers.
fn describe_output(broker: &Broker) -> Vec<String> {
    let Broker::Fake(fake) = broker else { unreachable!() };
    let describe = |record: &krafka::ConsumerRecord| {
        let mut text = String::from_utf8_lossy(record.value.as_ref().unwrap()).into_owned();
        for (name, value) in &record.headers {
            text += &format!(" {name}={}", String::from_utf8_lossy(value.as_deref().unwrap_or(b"NULL")));
        }
        text
    };
    fake.committed_records("out").unwrap().iter().map(describe).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_become_columns() {
    let first =
        Record::new("in", "{}").header("x-try", "1").header("x-try", "2").header("id", vec![0_u8, 255]);
    let broker = start_broker([first, Record::new("in", "{}").null_header("id")]).await;
    let columns = "source.columns = [{ name = 'n', type = 'int', from = 'header', header = 'x-try' },
        { name = 'id', from = 'header', encoding = 'hex' }, { name = 'all', from = 'headers', encoding = 'base64' }]";
    let expected = [
        json!({ "n": 2, "id": "\\x00ff", "all": { "id": "AP8=", "x-try": "Mg==" } }),
        json!({ "n": null, "id": null, "all": { "id": null } }),
    ];
    assert_eq!(Fixture::new(&broker, "out").copy_topic(columns).await, expected);

    let settings = format!(
        "source.kind = 'kafka'\nsource.brokers = '{}'\nsource.topic = 'in'\n\
         source.columns = [{{ name = 'all', from = 'headers' }}]",
        broker.servers()
    );
    broker.create_topic("text", 1).await;
    let error = Fixture::new(&broker, "text").run(&settings).await.unwrap_err();
    assert!(error.contains("column `all`: header \"id\" is not UTF-8"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn columns_become_headers() {
    let first = Record::new("in", r#"{"z":1,"a":"é\"","t":"x"}"#).header("trace", "7").null_header("flag");
    let broker = start_broker([first, Record::new("in", r#"{"z":null,"a":null,"t":null}"#)]).await;
    let settings = "source.columns = [{ name = 'z', type = 'int' }, { name = 't' }, { name = 'a' },
            { name = 'all', from = 'headers' }]
        sink.key = ['z']
        sink.headers = [{ column = 'all', expand = true }, { column = 't', name = 'x-type' }, { column = 'z' },
            { column = 'a', keep = true }]";
    Fixture::new(&broker, "out").copy_topic(settings).await;

    let expected = [r#"{"z":1,"a":"é\""} flag=NULL trace=7 x-type=x z=1 a=é""#, r#"{"z":null,"a":null}"#];
    assert_eq!(describe_output(&broker), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_row_with_unwritable_headers_is_a_bad_record() {
    let broker = Broker::fake().await;
    broker.create_topic("out", 1).await;
    let fixture = Fixture::new(&broker, "out");
    let input = fixture.write_input(&format!("a,{{}}\nb,[1]\n{},{{}}\n", "x".repeat(600)));
    let settings = "source.on_bad_record = 'skip'
        operators = [{ map = 'cast(v as jsonb)', as = 'v' }]
        sink.max_message_bytes = 1024
        sink.headers = [{ column = 'k', keep = true }, { column = 'v', expand = true }]";

    assert_eq!(fixture.run(&(input + settings)).await.unwrap().bad_records, 2);
    assert_eq!(describe_output(&broker), [r#"{"k":"a"} k=a"#]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_encoding_that_an_error_advises_passes_every_header_on_unchanged() {
    let record =
        Record::new("in", "{}").header("seen", vec![0_u8, 255]).header("trace", "00-ab").null_header("z");
    let broker = start_broker([record.clone()]).await;
    let Broker::Fake(fake) = &broker else { unreachable!() };
    let write_settings = |encoding: &str| {
        format!(
            "source.kind = 'kafka'\nsource.brokers = '{}'\nsource.topic = 'in'\n\
             source.columns = [{{ name = 'meta', from = 'headers', encoding = '{encoding}' }}]\n\
             sql = 'SELECT meta AS renamed FROM source'\nsink.headers = [{{ column = 'renamed', expand = true }}]",
            broker.servers()
        )
    };

    broker.create_topic("plain", 1).await;
    let error = Fixture::new(&broker, "plain").run(&write_settings("utf-8")).await.unwrap_err();
    assert!(error.contains("set the column's `encoding` to `base64` or `hex`"), "{error}");

    for encoding in ["base64", "hex"] {
        broker.create_topic(encoding, 1).await;
        Fixture::new(&broker, encoding).run(&write_settings(encoding)).await.unwrap();
        assert_eq!(fake.committed_records(encoding).unwrap()[0].headers, record.headers);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_header_that_is_computed_from_an_encoded_one_needs_its_own_encoding() {
    let broker = start_broker([Record::new("in", "{}").header("trace", "7")]).await;
    let column = "source.columns = [{ name = 'all', from = 'headers', encoding = 'base64' }]";
    let sql = "sql = \"SELECT \\\"all\\\" ->> 'trace' AS a FROM source\"";
    let text = format!(
        "name = 'a'\n{column}\n{sql}\nsource.kind = 'kafka'\nsource.brokers = 'h:1'\nsource.topic = 't'\n\
         sink = {{ kind = 'kafka', brokers = 'h:1', topic = 'u', headers = [{{ column = 'a' }}] }}"
    );
    let warnings = Job::from_toml_str(&text).unwrap().expression_warnings();
    assert!(warnings.concat().contains("set the same `encoding` here"), "{warnings:?}");

    let headers = "sink.headers = [{ column = 'a', encoding = 'base64' },
        { column = 'a', name = 'b', encoding = 'utf-8' }]";
    Fixture::new(&broker, "out").copy_topic(&format!("{column}\n{sql}\n{headers}")).await;
    assert_eq!(describe_output(&broker), ["{} a=7 b=Nw=="]);
}

fn parse(column: &str, headers: &str) -> Result<Job, String> {
    let topic = "kind = 'kafka'\nbrokers = 'localhost:1'\ntopic = 't'";
    let text = format!(
        "name = 'a'\n[source]\n{topic}\ncolumns = [{{ name = 'c', {column} }}]\n[sink]\n{topic}\nheaders = [{headers}]"
    );
    Job::from_toml_str(&text).map_err(|error| error.to_string())
}

#[test]
fn another_header_is_another_column() {
    let hash = |column: &str| parse(column, "").unwrap().topology_hash();
    assert_eq!(hash("from = 'header'"), hash("from = 'header', header = 'c'"));
    assert_ne!(hash("from = 'header'"), hash("from = 'header', header = 'd'"));
}

#[test]
fn mistakes_in_headers_are_named() {
    for (column, headers, expected) in [
        ("header = 'h'", "", "source.columns[0].header: needs `from"),
        ("from = 'headers', type = 'text'", "", "must be json"),
        ("from = 'header'", "{ column = 'd' }", "sink.headers[0].column: unknown column `d`"),
        ("from = 'header'", "{ column = 'c', expand = true }", "needs a `json` column"),
        ("from = 'header'", "{ column = 'c' }, { column = 'c' }", "header `c` is defined twice"),
    ] {
        let error = parse(column, headers).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
