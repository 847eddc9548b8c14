//! Tests of the Kafka keys for start, consumer group, client certificate, OAuth and compression.

use std::path::Path;

use tepui_sdk::v1;

use super::*;
use crate::language::job::{Input, Job};

fn parse(source: &str, sink: &str) -> Result<Job, String> {
    let cluster = "kind = 'kafka'\nbrokers = 'h:1'\ntopic = 't'";
    let text = format!(
        "name = 'a'\ncheckpoint.path = '/c'\n[source]\n{cluster}\ncolumns = [{{ name = 'x' }}]\n{source}\n\
         [sink]\n{cluster}\n{sink}"
    );
    Job::from_toml_str(&text).map_err(|error| error.to_string())
}

#[test]
fn from_takes_a_time_offsets_or_a_group() {
    for (from, point, otherwise) in [
        ("'1970-01-01T01:00:01+01:00'", StartPoint::Time(1000), None),
        ("{ time = '1970-01-01 00:00:02Z' }", StartPoint::Time(2000), None),
        ("{ offsets = { 0 = 7, 12 = 0 } }", StartPoint::Offsets([(0, 7), (12, 0)].into()), None),
        ("{ group = 'g', otherwise = 'latest' }", StartPoint::Group("g".to_owned()), Some(Begin::Latest)),
    ] {
        let job =
            parse(&format!("finite = true\nfrom = {from}"), "").unwrap().with_base(Path::new("/")).unwrap();
        let Input::Kafka(topic) = job.source.input else { panic!("unexpected input kind") };
        assert_eq!(topic.start, Some(KafkaStart { point, otherwise }));
    }
}

#[test]
fn invalid_settings_name_their_key_and_show_no_secret() {
    let endpoint = "oauth.client_id = 'c'\noauth.client_secret_file = 's'\noauth.token_url";
    for (source, expected) in [
        ("from = 5", "source.from: expected \"earliest\""),
        ("from = 'oldest'", "source.from: unknown value"),
        ("from = '2024-03-01'", "source.from: expected a time since 1970 with its UTC offset"),
        ("from = '1969-12-31T23:59:59.999Z'", "source.from: expected a time since 1970"),
        ("from = 2024-03-01T00:00:00Z", "source.from: put the time in quotes"),
        ("from = {}", "source.from: expected"),
        ("from = { group = 'g', offsets = { 0 = 1 } }", "source.from: expected"),
        ("from.offsets = {}", "source.from.offsets: must list"),
        ("from.offsets = { 00 = 1 }", "source.from.offsets.00: expected the number of a partition"),
        ("from.offsets = { 0 = -1 }", "source.from.offsets.0: "),
        ("from = { time = '2024-03-01T00:00:00Z', otherwise = 'latest' }", "source.from.otherwise: applies"),
        ("mirror_group = \"a\\nb\"", "source.mirror_group: must be"),
        ("tls_cert_file = 'c'", "source.tls_key_file: "),
        ("tls_cert_file = 'c'\ntls_key_file = 'k'\ntls = false", "source.tls: "),
        ("user = 'u'\npassword_file = 'p'\noauth.token_file = 't'", "source.oauth: cannot be combined"),
        (
            "oauth = { token_file = 't', token_url = 'http://h' }",
            "source.oauth.token_url: cannot be combined",
        ),
        ("oauth = { token_file = 't', extensions.auth = 'x' }", "source.oauth.extensions.auth: "),
        ("oauth = { token_file = 't', extensions.a = \"\\u0001\" }", "source.oauth.extensions.a: "),
        ("oauth.client_secret = 'hunter2'", "source.oauth.client_secret: a job file is no place"),
        (&format!("{endpoint} = 'https://c:hunter2@h'"), "source.oauth.token_url: must not hold"),
        (&format!("{endpoint} = 'hunter2'"), "source.oauth.token_url: expected"),
    ] {
        let error = parse(source, "").unwrap_err();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{source}: {error}");
    }
    assert!(parse("", "compression = 'brotli'").unwrap_err().contains("sink.compression: unknown value"));
}

#[test]
fn credentials_are_files_or_secrets_and_leave_the_topology_alone() {
    let files = "tls_cert_file = 'c'\ntls_key_file = 'k'\n\
                 oauth = { token_url = 'https://h', client_id = 'i', client_secret_file = 's', ca_file = 'a' }";
    let secrets = "tls_cert_secret = 'c'\ntls_key_secret = 'k'\noauth.token_secret = 't'";
    let source = format!("{files}\nfrom.group = 'g'\nmirror_group = 'g'");
    let job = parse(&source, &format!("{secrets}\ncompression = 'zstd'")).unwrap();
    let job = job.with_base(Path::new("/base")).unwrap();
    assert_eq!(job.topology_hash(), parse("", "").unwrap().topology_hash());

    let paths: Vec<_> = job.paths().map(|(_, path)| path.to_str().unwrap()).collect();
    assert_eq!(paths, ["/base/c", "/base/k", "/base/s", "/base/a", "/c"]);

    let mut command = v1::CommandInfo::default();
    job.apply_identity(&mut command);
    let variables = command.environment.unwrap().variables;
    let names: Vec<_> = variables.iter().map(|variable| variable.name()).collect();
    assert_eq!(names, ["c", "k", "t"].map(|name| format!("TEPUI_SECRET_FILE:.tepui-secrets/{name}")));
}
