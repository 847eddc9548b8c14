//! Tests of the security state: atomic changes, bounds, snapshots, and the secrets that an agent may fetch.

use tepui_proto::secret::parse_binding;

use super::*;
use crate::registry::security::*;
use crate::registry::{Bootstrap, RejectReason, StateHash};

fn token(id: &str) -> TokenRecord {
    TokenRecord { id: id.to_owned(), uses_left: Some(1), ..Default::default() }
}

fn join(host: &str) -> Operation {
    Operation::ChangeSecurity(ChangeSecurity {
        expected_version: 1,
        delete_tokens: vec!["t".to_owned()],
        put_hosts: vec![HostRecord { id: host.to_owned(), ..Default::default() }],
        ..Default::default()
    })
}

fn set_secret(name: &str, bytes: usize) -> Operation {
    let (role, name) = ("etl".to_owned(), name.to_owned());
    Operation::SetSecret(SecretRecord { role, name, sealed_value: vec![7; bytes], updated_ms: 0 })
}

fn secure() -> Fixture {
    let mut fixture = Fixture::new();
    let enable = ChangeSecurity {
        mode: Some(SecurityMode::Strict.into()),
        authorities: vec![AuthorityRecord { sealed_key: vec![1], ..Default::default() }],
        put_tokens: vec![token("t"), token("other")],
        put_users: vec![UserRecord { name: "ada".to_owned(), ..Default::default() }],
        ..Default::default()
    };
    assert_eq!(fixture.apply(Operation::ChangeSecurity(enable)), Outcome::Done);
    fixture
}

#[test]
fn only_one_host_spends_the_last_use_of_a_token() {
    let mut fixture = secure();
    assert_eq!(fixture.apply(join("a")), Outcome::Done);
    assert_eq!(fixture.apply(join("b")), Outcome::Rejected(RejectReason::Conflict));
    let security = &fixture.registry.security;
    assert_eq!(security.hosts.keys().map(|id| &**id).collect::<Vec<_>>(), ["a"]);
    assert_eq!((security.tokens.contains_key("t"), security.settings.version), (false, 2));
}

#[test]
fn a_rejected_change_has_no_partial_effect() {
    let mut fixture = secure();
    let before = fixture.registry.security.clone();
    let many = (0..MAX_TOKENS).map(|id| token(&id.to_string())).collect();
    for (mode, put_tokens, reason) in [
        (9, Vec::new(), RejectReason::Malformed),
        (1, vec![token("new"), token("")], RejectReason::Malformed),
        (1, vec![token(&"x".repeat(MAX_SECURITY_RECORD_BYTES))], RejectReason::TooMany),
        (1, many, RejectReason::TooMany),
    ] {
        let change =
            ChangeSecurity { expected_version: 1, mode: Some(mode), put_tokens, ..Default::default() };
        assert_eq!(fixture.apply(Operation::ChangeSecurity(change)), Outcome::Rejected(reason));
        assert_eq!(fixture.registry.security, before);
    }
}

#[test]
fn secrets_can_be_replaced_and_deleted_at_the_limit() {
    let mut fixture = secure();
    for _ in 0..2 {
        assert_eq!(fixture.apply(set_secret("large", MAX_TOTAL_SECRET_BYTES)), Outcome::Done);
    }
    assert_eq!(fixture.apply(set_secret("small", 1)), Outcome::Rejected(RejectReason::TooMany));
    assert_eq!(fixture.apply(set_secret("large", 0)), Outcome::Done);
    assert_eq!(fixture.apply(set_secret("small", 1)), Outcome::Done);
    assert_eq!(fixture.registry.security.secrets.len(), 1);
}

#[test]
fn every_table_is_in_the_hash_and_survives_a_restore() {
    let mut fixture = secure();
    fixture.apply(join("a"));
    fixture.apply(set_secret("db", 3));
    let (original, mut bytes) = (fixture.registry.clone(), Vec::new());
    let removals: [fn(&mut SecurityState); 5] = [
        |state| state.settings = Default::default(),
        |state| state.tokens.clear(),
        |state| state.users.clear(),
        |state| state.hosts.clear(),
        |state| state.secrets.clear(),
    ];
    for remove in removals {
        let mut other = original.clone();
        remove(&mut other.security);
        assert_ne!(StateHash::compute(&other).digest(), StateHash::compute(&original).digest());
    }
    original.write_snapshot(&mut bytes).unwrap();
    fixture.registry = Registry::read_snapshot(&mut bytes.as_slice()).unwrap();
    assert_eq!(
        fixture.apply(Operation::Bootstrap(Bootstrap { cluster_id: "new".to_owned() })),
        Outcome::Done
    );
    assert_eq!(fixture.registry.security, original.security);
}

#[test]
fn a_secret_is_granted_to_the_agent_of_a_live_task_that_references_it() {
    let mut fixture = secure();
    fixture.agent("a", "cpus:2");
    fixture.framework("f");
    let mut task = info("a", "t", "cpus:1");
    task.resources[0].allocation_info = Some(v1::resource::AllocationInfo { role: Some("etl".to_owned()) });
    task.command.get_or_insert_default().environment =
        Some(v1::Environment { variables: vec![parse_binding("db").unwrap()] });
    assert!(SecurityState::default().grants_for(&task).is_empty(), "older masters would drop them");
    let secrets = fixture.registry.security.grants_for(&task);
    let tasks =
        vec![LaunchItem { secrets, ..item("f", "a", "t", "cpus:1") }, item("f", "a", "plain", "cpus:1")];
    fixture.apply(Operation::Launch(Launch {
        framework_id: "f".to_owned(),
        agent_id: "a".to_owned(),
        tasks,
    }));
    fixture.status("f", "t", TaskState::TaskStarting, b"1");
    let granted = |fixture: &Fixture, agent: &str, task: &str| {
        Vec::from_iter(fixture.registry.granted_secrets(&agent.into(), &"f".into(), task))
    };
    assert_eq!(granted(&fixture, "a", "t"), ["etl db"]);
    assert!(granted(&fixture, "b", "t").is_empty() && granted(&fixture, "a", "plain").is_empty());
    fixture.status("f", "t", TaskState::TaskFinished, b"2");
    assert!(granted(&fixture, "a", "t").is_empty());
}
