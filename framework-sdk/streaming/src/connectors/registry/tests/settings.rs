//! Tests of the keys for registries, Avro output and change streams.

use std::path::Path;

use super::{assert_has, parse_job};

const AVRO: &str = "format = 'avro'\ncolumns = [{ name = 'a' }]\nregistry.url";
const CHANGES: &str =
    "envelope = 'debezium'\ncolumns = [{ name = 'id', type = 'int' }, { name = 'gone', from = 'deleted' }]";

#[test]
fn invalid_settings_name_their_key_and_show_no_password() {
    let column = |keys: &str| format!("format = 'json_schema'\ncolumns = [{{ name = 'a', {keys} }}]");
    for (source, expected) in [
        ("format = 'protobuf'\ncolumns = [{ name = 'a' }]".to_owned(), "source.registry: missing"),
        (
            "registry.url = 'http://h'\ncolumns = [{ name = 'a' }]".to_owned(),
            "source.registry: has no effect",
        ),
        (format!("{AVRO} = 'https://u:hunter2@h'"), "source.registry.url: expected"),
        (format!("{AVRO} = 'http://h'\nregistry.user = 'u'"), "source.registry: set either"),
        (
            format!("{AVRO} = 'http://h'\nregistry.ca_file = 'c'"),
            "source.registry.url: must start with https",
        ),
        (format!("{AVRO} = 'https://h'\nregistry.tls_key_file = 'k'"), "needs both"),
        (format!("{AVRO} = 'http://h'\nenvelope = 'debezium'"), "source.columns: add"),
        (column("from = 'deleted'"), "columns[0].from: needs `source.envelope"),
        (column("type = 'int', default = 1.5"), "columns[0].default: `1.5` is not a valid int"),
    ] {
        let error = parse_job(&source, "").unwrap_err();
        assert_has(&error, expected);
        assert!(!error.contains("hunter2"), "{error}");
    }

    let sink = "[sink]\nkind = 'kafka'\nbrokers = 'h:1'\ntopic = 'o'\nformat = 'avro'";
    let error =
        parse_job("columns = [{ name = 'a.b' }]", &format!("{sink}\nkey_format = 'avro'")).unwrap_err();
    for expected in [
        "column `a.b` is not a valid Avro name",
        "sink.key_format: needs `key`",
        "sink.registry.url: missing",
    ] {
        assert_has(&error, expected);
    }
}

#[test]
fn the_files_of_a_registry_are_resolved_and_its_secrets_are_requested() {
    let source =
        format!("{AVRO} = 'https://h'\nregistry.ca_file = 'ca.pem'\nregistry.token_secret = 'token'");
    let job = parse_job(&source, "").unwrap().with_base(Path::new("/base")).unwrap();
    assert_eq!(job.registry_paths(), [("source.registry.ca_file".to_owned(), Path::new("/base/ca.pem"))]);

    let mut command = tepui_sdk::v1::CommandInfo::default();
    job.apply_identity(&mut command);
    assert_eq!(command.environment.unwrap().variables[0].name(), "TEPUI_SECRET_FILE:.tepui-secrets/token");
}

#[test]
fn a_job_that_would_not_mirror_its_table_is_warned_of() {
    let table = "[sink]\nkind = 'postgres'\nurl = 'postgres://u@h/d'\ntable = 't'\nkey = ['id']";
    let mirror = format!("{table}\ndelete_when = 'gone'");
    for (rest, expected) in [
        (mirror.clone(), ""),
        (format!("{mirror}\n[[operators]]\nmap = 'gone or id < 0'\nas = 'gone'"), ""),
        (format!("{mirror}\n[[operators]]\nfilter = 'id > 0'"), "operators[0]: can drop changes"),
        (format!("{mirror}\n[deduplicate]\nkeys = ['id']\nwithin = '1h'"), "deduplicate: keeps the first"),
        (table.to_owned(), "sink: deleted rows stay"),
        ("[[operators]]\nproject = [{ column = 'id' }]".to_owned(), "sink: the output lacks `gone`"),
        ("[aggregate]\nvalues = [{ function = 'count', as = 'n' }]".to_owned(), "aggregate: counts changes"),
    ] {
        let warnings = parse_job(CHANGES, &rest).unwrap().change_stream_warnings().join("\n");
        assert!(
            warnings.starts_with(expected) && warnings.is_empty() == expected.is_empty(),
            "{rest}: {warnings}"
        );
    }
}
