//! Tests of the keys of tables that change, and of what a submission makes of them.

use std::path::Path;

use tepui_proto::redact::Redact as _;

use super::{join_table, parse_job};
use crate::connectors::lookup::versions::find_memory_limit;
use crate::language::job::{Missing, Operator};
use crate::language::value::Type;
use crate::runtime::driver::memory::initial_mem_mib;
use crate::tools::submit::{driver_spec, job_text_of};

const POSTGRES: &str = "kind = 'postgres'\nurl = 'postgres://u@h/d'\ntable = 'c'\n";
const KAFKA: &str = "kind = 'kafka'\nbrokers = 'h:1'\ntopic = 'c'\n";

#[test]
fn keys_that_do_not_fit_the_kind_are_refused() {
    for (table, expected) in [
        (format!("{POSTGRES}key = 'id'\npath = '/t.csv'"), "tables.t.path: unknown key"),
        (format!("{POSTGRES}key = 'id'\ncreate = true"), "tables.t.create: unknown key"),
        (
            format!("{POSTGRES}key = 'id'\ncolumns = [{{ name = '{}' }}]", "x".repeat(64)),
            "longer than any name",
        ),
        (format!("{KAFKA}key = 'id'\nfrom = 'latest'"), "tables.t.from: unknown key"),
        (format!("{KAFKA}key = ['id', 'code']"), "need a `key_format`"),
        (format!("{KAFKA}key = 'id'\nformat = 'avro'"), "tables.t.registry: missing"),
        ("path = '/t.csv'\nkey = 'id'\nwait = '1s'".to_owned(), "tables.t.wait: unknown key"),
        ("kind = 'postgres'\nkey = 'id'".to_owned(), "tables.t.url: missing"),
    ] {
        let error = parse_job("", &table).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn all_joins_agree_on_the_types_of_the_key() {
    let table = format!("{POSTGRES}key = ['k', 'day']\ncolumns = [{{ name = 'day', type = 'date' }}]");
    let join_twice = |on| {
        parse_job(
            &format!(
                "operators = [{{ join = 't', on = 'id' }}, {{ join = 't', on = '{on}', prefix = 'b' }}]"
            ),
            &table,
        )
    };

    let tables = join_twice("id").unwrap().list_changing_tables();
    assert_eq!(tables.len(), 1);
    assert_eq!(tables[0].keys.iter().map(|key| key.kind).collect::<Vec<_>>(), [Type::Int, Type::Date]);
    assert!(join_twice("code").unwrap_err().to_string().contains("tables.t.key: one join matches `k`"));
}

#[test]
fn only_what_determines_the_rows_is_in_the_definition() {
    let define =
        |keys: &str| join_table(&format!("{KAFKA}{keys}")).list_changing_tables().remove(0).definition;
    assert_eq!(define("key = 'id'"), define("key = 'id'\nwait = '2s'\nmax_age = '1m'\nmissing = 'drop'"));
    assert_ne!(define("key = 'id'"), define("key = 'id'\ncolumns = [{ name = 'plan' }]"));
    assert_ne!(define("key = 'id'"), define("key = 'id'\nkey_format = 'long'"));

    let avro = "key = 'id'\nformat = 'avro'\nregistry.url = 'https://r'";
    let access = "user = 'u'\npassword_secret = 'p'\nca_file = '/ca.pem'\nregistry.token_secret = 't'";
    let moved = join_table(&format!("{}{avro}\n{access}", KAFKA.replace("h:1", "other:2")));
    assert_eq!(define(avro), moved.list_changing_tables()[0].definition);
    assert_ne!(define(avro), define(&format!("{avro}\nregistry.bad_schema_ids = ['7']")));
}

#[test]
fn the_driver_has_room_for_tables_at_their_limit() {
    for (top, driver_mib, limit_mib) in [
        ("", 512, 204),
        ("executors.mem = 2000", 2000, 800),
        ("executors.mem = 2000\ndriver.max_mem = 1000", 1000, 400),
    ] {
        let top = format!("operators = [{{ join = 't', missing = 'drop' }}]\n{top}");
        let job = parse_job(&top, &format!("{KAFKA}key = 'id'")).unwrap();
        assert!(crate::runtime::driver::memory::limit_mib(&driver_spec(&job).unwrap()) >= driver_mib);

        let fixed = job.with_executor_count(2).unwrap();
        assert_eq!(initial_mem_mib(&driver_spec(&fixed).unwrap()), driver_mib);
        assert_eq!(find_memory_limit(&job) >> 20, limit_mib);
    }
}

#[test]
fn secrets_are_bound_and_files_are_resolved() {
    let registry =
        "format = 'avro'\nregistry = { url = 'https://r', token_secret = 'r', ca_file = 'ca.pem' }";
    for (table, file_key, secrets) in [
        (format!("{POSTGRES}password_secret = 'p'\nca_file = 'ca.pem'"), "tables.t.ca_file", vec!["p"]),
        (
            format!("{KAFKA}user = 'u'\npassword_secret = 'p'\n{registry}"),
            "tables.t.registry.ca_file",
            vec!["p", "r"],
        ),
    ] {
        let job = join_table(&format!("key = 'id'\n{table}"));
        assert_eq!(job.relative_path().unwrap().0, file_key);

        let job = job.with_base(Path::new("/base")).unwrap();
        let variables = driver_spec(&job).unwrap().command.unwrap().environment.unwrap().variables;
        let names = variables.iter().map(|variable| variable.name());
        let bound: Vec<_> =
            names.filter_map(|name| name.strip_prefix("TEPUI_SECRET_FILE:.tepui-secrets/")).collect();
        assert_eq!(bound, secrets);
    }
}

#[test]
fn a_password_is_neither_planned_nor_shown() {
    let job = join_table("kind = 'postgres'\nurl = 'postgres://u:hunter2@h/d'\ntable = 'c'\nkey = 'id'");
    let plan: String = job.steps().into_iter().map(|step| step.text).collect();
    assert!(plan.contains("of PostgreSQL table c of d at h by id") && !plan.contains("hunter2"), "{plan}");

    let shown = job_text_of(&driver_spec(&job).unwrap().to_redacted()).unwrap();
    assert!(shown.contains("postgres://u:") && !shown.contains("hunter2"), "{shown}");
}

#[test]
fn missing_of_a_table_applies_to_inner_joins_in_sql() {
    let table = format!("{POSTGRES}key = 'id'\ncolumns = [{{ name = 'plan' }}]\nmissing = 'bad_record'");
    for (top, expected) in [
        ("operators = [{ join = 't' }]", Missing::BadRecord),
        ("operators = [{ join = 't', missing = 'drop' }]", Missing::Drop),
        ("sql = 'SELECT plan FROM source JOIN t USING (id)'", Missing::BadRecord),
        ("sql = 'SELECT plan FROM source LEFT JOIN t USING (id)'", Missing::Null),
    ] {
        let job = parse_job(top, &table).unwrap();
        assert!(matches!(&job.operators[0], Operator::Join(join) if join.missing == expected), "{top}");
    }
}
