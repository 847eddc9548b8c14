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
        (column("from = 'envelope'"), "columns[0].from: needs `source.envelope"),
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
        (format!("{mirror}\n[[operators]]\nfilter = 'id > 0'"), ""),
        ("[[operators]]\nfilter = 'id > 0'".to_owned(), "the filter on `id` drops changes"),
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

#[test]
fn a_function_that_a_deletion_would_pass_a_null_is_warned_of() {
    for (value, is_warned) in [("f(n)", true), ("f(id)", false), ("CASE WHEN NOT gone THEN f(n) END", false)]
    {
        let text = format!(
            "name = 'a'\nsql = 'SELECT id, {value} AS m, gone FROM source'\ncheckpoint.path = '/c'\n\
             python = {{ path = '/f.py', functions.f = 'int' }}\n\
             [source]\nkind = 'kafka'\nbrokers = '127.0.0.1:1'\ntopic = 't'\nenvelope = 'debezium'\n\
             columns = [{{ name = 'id' }}, {{ name = 'n' }}, {{ name = 'gone', from = 'deleted' }}]\n\
             [sink]\nkind = 'postgres'\nurl = 'postgres://u@h/d'\ntable = 't'\nkey = ['id']\ndelete_when = 'gone'"
        );
        let warnings = crate::language::job::Job::from_toml_str(&text).unwrap().change_stream_warnings();
        assert_eq!(warnings.concat().contains("may pass None for `n`"), is_warned, "{value}: {warnings:?}");
        assert_eq!(warnings.len(), usize::from(is_warned), "{value}: {warnings:?}");
    }
}

#[test]
fn a_mirror_that_would_keep_stale_rows_is_refused() {
    let parse = |sql: &str| {
        let text = format!(
            "name = 'a'\nsql = '{sql}'\ncheckpoint.path = '/c'\n[source]\nkind = 'kafka'\nbrokers = '127.0.0.1:1'\n\
             topic = 't'\nenvelope = 'debezium'\ncolumns = [{{ name = 'id', type = 'int' }}, \
             {{ name = 'n', type = 'int' }}, {{ name = 'xs', type = 'json' }}, \
             {{ name = 'shop', type = 'int', from = 'key' }}, {{ name = 'gone', from = 'deleted' }}]\n\
             [sink]\nkind = 'postgres'\nurl = 'postgres://u@h/d'\ntable = 't'\nkey = ['id']\ndelete_when = 'gone'"
        );
        crate::language::job::Job::from_toml_str(&text).map_err(|error| error.to_string())
    };

    for (sql, expected) in [
        ("SELECT * FROM source WHERE n > 0", "compute `gone OR (condition) IS NOT TRUE` as `gone`"),
        ("SELECT * FROM source WHERE gone OR n > 0", "the filter on `n`"),
        ("SELECT * FROM (SELECT id, n * 2 AS m, gone FROM source) AS t WHERE m > 0", "the filter on `n`"),
        ("SELECT id, x, gone FROM source, unnest(xs) AS t(x)", "the unnest on `xs`"),
    ] {
        assert_has(&parse(sql).unwrap_err(), expected);
    }
    for sql in [
        "SELECT id, n, gone OR (n > 0) IS NOT TRUE AS gone FROM source",
        "SELECT id + 1 AS id, n, gone FROM source WHERE id > 0 AND shop = 1",
    ] {
        let job = parse(sql).unwrap();
        assert_eq!(job.change_stream_warnings(), [""; 0], "{sql}");
        assert_eq!(job.list_deletion_keys(), [0], "{sql}");
    }

    for (condition, fixed) in
        [("id > 0 AND shop = 1", &[3][..]), ("shop > 1", &[]), ("shop = 1 OR shop = 2", &[])]
    {
        let job = parse(&format!("SELECT * FROM source WHERE {condition}")).unwrap();
        assert_eq!(job.trace_mirror_key().unwrap().filtered, fixed, "{condition}");
    }
}
