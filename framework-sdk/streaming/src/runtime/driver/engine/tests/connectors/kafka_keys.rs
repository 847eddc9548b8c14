//! Tests of the keys of Kafka messages: tombstones, which delete them, and binary numbers.

use super::*;
use crate::language::job::TombstoneEffect;

type KeyAndValue = (Vec<u8>, Option<String>);

const COLUMNS: &str = "source.columns = [{ name = 'k', from = 'key' }, { name = 'plan' }]";
const WITH_DELETED: &str = "source.columns = [{ name = 'k', from = 'key' }, { name = 'plan' },
    { name = 'deleted', from = 'deleted' }]";

/// Copies the topic `in` to a new topic by the key `k`. Returns the messages there, and the job's problems.
async fn copy(broker: &Broker, name: &str, settings: &str) -> Result<(Vec<KeyAndValue>, String), String> {
    broker.create_topic(name, 1).await;
    let fixture = Fixture::new(broker, name);
    let source =
        format!("source.kind = 'kafka'\nsource.brokers = '{}'\nsource.topic = 'in'", broker.servers());
    Box::pin(fixture.run(&format!("{source}\nsink.key = ['k']\n{settings}"))).await?;

    let Broker::Fake(fake) = broker else { unreachable!() };
    let messages = fake.committed_records(name).unwrap().into_iter().map(|record| {
        (record.key.unwrap().to_vec(), record.value.map(|value| String::from_utf8(value.to_vec()).unwrap()))
    });
    let stored = fixture.register.writer(0).get().await.unwrap().unwrap();
    Ok((messages.collect(), serde_json::from_slice::<Value>(&stored.value).unwrap()["problems"].to_string()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tombstone_stays_one_or_raises_a_problem_whose_remedy_works() {
    let records =
        [Record::new("in", r#"{"plan":"gold"}"#), Record::new("in", "{}"), Record::tombstone("in", "")];
    let broker = start_broker(records.map(|record| record.key("ann"))).await;
    let gold = Some(r#"{"k":"ann","plan":"gold"}"#);
    let null = Some(r#"{"k":"ann","plan":null}"#);
    let computed = "sql = 'SELECT k, lower(plan) AS plan FROM source'";
    let advised = "sql = 'SELECT k, lower(plan) AS plan, deleted FROM source'\nsink.delete_when = 'deleted'";

    for (name, columns, settings, values, is_reported) in [
        ("copied", COLUMNS, "", vec![gold, null, None], false),
        (
            "selected",
            COLUMNS,
            "sql = \"SELECT k, plan FROM source WHERE k <> 'bob'\"",
            vec![gold, null, None],
            false,
        ),
        ("headers", COLUMNS, "sink.headers = [{ column = 'k' }]", vec![gold, null, None], false),
        ("computed", COLUMNS, computed, vec![gold, null, null], true),
        ("filtered", COLUMNS, "sql = \"SELECT * FROM source WHERE plan = 'gold'\"", vec![gold], true),
        ("deleted", WITH_DELETED, advised, vec![gold, null, None], false),
        ("skipped", COLUMNS, &format!("{computed}\nsource.skip_tombstones = true"), vec![gold, null], false),
    ] {
        let (messages, problems) = copy(&broker, name, &format!("{columns}\n{settings}")).await.unwrap();
        assert!(messages.iter().all(|(key, _)| key == b"ann"), "{name}");
        assert_eq!(Vec::from_iter(messages.iter().map(|(_, value)| value.as_deref())), values, "{name}");
        assert_eq!(problems.contains("sink.delete_when"), is_reported, "{name}: {problems}");
    }

    let (marked, _) = copy(&broker, "marked", WITH_DELETED).await.unwrap();
    assert_eq!(marked[2].1.as_deref(), Some(r#"{"k":"ann","plan":null,"deleted":true}"#));
}

#[test]
fn a_tombstone_deletes_no_key_that_other_messages_share() {
    for (select, key, expected) in [
        ("*", "'tenant', 'id'", TombstoneEffect::Forwarded),
        ("*", "'tenant'", TombstoneEffect::Lost),
        ("lower(tenant) AS tenant, id, plan", "'tenant', 'id'", TombstoneEffect::Lost),
        ("tenant, id, place", "'tenant', 'id'", TombstoneEffect::Lost),
        ("*", "'place'", TombstoneEffect::AsWritten),
    ] {
        let topic = "kind = 'kafka'\nbrokers = 'localhost:1'\ntopic = 't'";
        let text = format!(
            "name = 'a'\nsql = 'SELECT {select} FROM source'\n[sink]\n{topic}\nkey = [{key}]\n\
             [source]\n{topic}\nkey_format = 'json'\ncolumns = [{{ name = 'tenant', from = 'key' }}, \
             {{ name = 'id', from = 'key' }}, {{ name = 'place', from = 'offset' }}, {{ name = 'plan' }}]"
        );
        assert_eq!(Job::from_toml_str(&text).unwrap().find_tombstone_effect(), expected, "{select} by {key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn numeric_keys_have_the_bytes_of_javas_serializers() {
    for (format, kind, digits, number) in [
        ("short", "int", "fffe", "-2"),
        ("integer", "int", "00000041", "65"),
        ("long", "int", "0000000000000041", "65"),
        ("long", "int", "0000018df906f8c8", "1709280000200"),
        ("float", "float", "3dcccccd", "0.1"),
        ("double", "float", "c004000000000000", "-2.5"),
    ] {
        let key = hex::decode(digits).unwrap();
        let broker = start_broker([Record::new("in", "{}").key(key.clone())]).await;
        let columns = format!("source.columns = [{{ name = 'k', type = '{kind}', from = 'key' }}]");
        let error = copy(&broker, "plain", &columns).await.unwrap_err();
        assert!(error.contains("source.key_format") && error.contains(&format!("`{format}`")), "{error}");

        let advised = format!("{columns}\nsource.key_format = '{format}'\nsink.key_format = '{format}'");
        let (messages, _) = copy(&broker, "advised", &advised).await.unwrap();
        assert_eq!(messages, [(key, Some(format!("{{\"k\":{number}}}")))]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_does_not_fit_its_format_is_a_bad_record() {
    let broker = start_broker([Record::new("in", "{}").key(70_000_i64.to_be_bytes().to_vec())]).await;
    let columns = "source.columns = [{ name = 'k', type = 'int', from = 'key' }]";
    for (name, formats, expected) in [
        ("read", "source.key_format = 'integer'", "the key, of 8 bytes, is not a finite `integer`"),
        ("written", "source.key_format = 'long'\nsink.key_format = 'short'", "outside the range"),
    ] {
        let error = copy(&broker, name, &format!("{columns}\n{formats}")).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_format_of_a_key_is_checked_and_is_part_of_its_column() {
    let parse = |source: &str, sink: &str| {
        let topic = "kind = 'kafka'\nbrokers = 'localhost:1'\ntopic = 't'";
        let columns = "columns = [{ name = 'k', type = 'int', from = 'key' }, { name = 's' }]";
        Job::from_toml_str(&format!(
            "name = 'a'\n[source]\n{topic}\n{columns}\n{source}\n[sink]\n{topic}\n{sink}"
        ))
    };
    assert_ne!(
        parse("", "").unwrap().topology_hash(),
        parse("key_format = 'long'", "").unwrap().topology_hash()
    );

    for (sink, expected) in [
        ("key = ['s']\nkey_format = 'long'", "one `int` column"),
        ("key = ['k', 's']\nkey_format = 'double'", "one numeric column"),
        ("key = ['k']\nkey_format = 'avro'", "needs `format = \"avro\"`"),
        ("key = ['k']\ndelete_when = 's'", "not bool"),
    ] {
        let error = parse("", sink).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
