//! Registry tests for the bounds of roles, the removal of drivers, and queued requests.

use bytes::Bytes;
use tepui_proto::registers::{GUARANTEED_SCOPE_BYTES, QUEUED_REQUEST_PREFIX};
use tepui_proto::tepui::operator::{DriverSpec, RolePolicy};

use super::*;
use crate::ids::DRIVERS_FRAMEWORK;
use crate::registry::{
    ChangeSecurity, MAX_DRIVERS, MAX_REGISTER_BYTES, Preset, RaiseLevel, RejectReason, SHARING_LEVEL,
    SecurityMode, UserRecord,
};
use crate::testing::driver_spec;

const CREATED: Outcome = Outcome::Submitted { generation: 0, created: true };

fn setup(policy: RolePolicy) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.apply(Operation::RaiseLevel(RaiseLevel { level: SHARING_LEVEL }));
    let policy = RolePolicy { role: Some("a".to_owned()), ..policy };
    assert_eq!(fixture.apply(Operation::SetRolePolicy(policy)), Outcome::Done);
    fixture
}

fn submit(fixture: &mut Fixture, name: &str, role: &str) -> Outcome {
    let spec =
        DriverSpec { role: Some(role.to_owned()), max_registers: Some(1000), ..driver_spec(name, "cpus:1") };
    fixture.apply(Operation::SubmitDriver(SubmitDriver { spec: Some(spec) }))
}

fn queue(fixture: &mut Fixture, name: &str, key: &str, body: Option<Bytes>) -> Outcome {
    let request = QueueRequest { name: name.to_owned(), key: key.to_owned(), body, submitter: None };
    fixture.apply(Operation::QueueRequest(request))
}

fn add_submitter(fixture: &mut Fixture, name: &str, role: &str) {
    let user = UserRecord {
        name: name.to_owned(),
        preset: Preset::Submitter as i32,
        roles: vec![role.to_owned()],
        ..UserRecord::default()
    };
    let change = ChangeSecurity {
        expected_version: fixture.registry.security.settings.version,
        mode: Some(SecurityMode::Strict as i32),
        put_users: vec![user],
        ..ChangeSecurity::default()
    };
    assert_eq!(fixture.apply(Operation::ChangeSecurity(change)), Outcome::Done);
}

#[test]
fn the_bound_on_drivers_covers_descendants_and_no_other_role() {
    let mut fixture = setup(RolePolicy { max_drivers: Some(1), ..RolePolicy::default() });
    assert_eq!(submit(&mut fixture, "first", "a"), CREATED);
    assert_eq!(submit(&mut fixture, "second", "a/dev"), Outcome::Rejected(RejectReason::RoleBound));
    assert_eq!(submit(&mut fixture, "other", "b"), CREATED);

    fixture.apply(Operation::KillDriver(KillDriver { name: "first".to_owned(), ..Default::default() }));
    assert_eq!(submit(&mut fixture, "second", "a/dev"), CREATED);
}

#[test]
fn default_bounds_apply_only_with_several_tenants() {
    let mut fixture = setup(RolePolicy::default());
    add_submitter(&mut fixture, "ann", "a");
    add_submitter(&mut fixture, "bob", "a/dev");
    assert_eq!(fixture.registry.role_driver_bound("a"), None);

    add_submitter(&mut fixture, "cy", "b");
    assert_eq!(fixture.registry.role_driver_bound("a"), Some(MAX_DRIVERS as u64 / 2));
}

#[test]
fn the_bound_on_registers_rejects_only_growth_beyond_the_guaranteed_size() {
    let mut fixture = setup(RolePolicy { max_register_bytes: Some(0), ..RolePolicy::default() });
    submit(&mut fixture, "own", "a");
    submit(&mut fixture, "other", "b");
    let body = Some(Bytes::from(vec![0; MAX_REGISTER_BYTES]));
    for index in 1..GUARANTEED_SCOPE_BYTES / MAX_REGISTER_BYTES {
        for name in ["own", "other"] {
            assert_eq!(queue(&mut fixture, name, &index.to_string(), body.clone()), Outcome::Done);
        }
    }

    assert_eq!(queue(&mut fixture, "own", "last", body.clone()), Outcome::Rejected(RejectReason::RoleBound));
    assert_eq!(queue(&mut fixture, "other", "last", body.clone()), Outcome::Done);
    assert_eq!(queue(&mut fixture, "own", "1", None), Outcome::Done);
    assert_eq!(queue(&mut fixture, "own", "last", body), Outcome::Done);
}

#[test]
fn requests_are_queued_in_order_until_the_driver_is_launched() {
    let mut fixture = setup(RolePolicy::default());
    fixture.agent("a", "cpus:4");
    submit(&mut fixture, "d", "*");
    for key in ["z", "a"] {
        assert_eq!(queue(&mut fixture, "d", key, Some("body".into())), Outcome::Done);
    }
    let version = |key| fixture.registry.register_version("d", &format!("{QUEUED_REQUEST_PREFIX}{key}"));
    assert!(version("z") < version("a"));

    let item = Some(item(DRIVERS_FRAMEWORK, "a", "d.g1", "cpus:1"));
    let launch = LaunchDriver {
        name: "d".to_owned(),
        generation: 1,
        agent_id: "a".to_owned(),
        item,
        ..Default::default()
    };
    fixture.apply(Operation::LaunchDriver(launch));
    assert_eq!(
        queue(&mut fixture, "d", "late", Some("body".into())),
        Outcome::Rejected(RejectReason::DriverActive)
    );
}

#[test]
fn only_a_terminated_driver_is_removed_and_its_registers_go_with_it() {
    let mut fixture = setup(RolePolicy::default());
    submit(&mut fixture, "d", "a");
    queue(&mut fixture, "d", "key", Some("body".into()));
    let remove = || Operation::RemoveDriver(RemoveDriver { name: "d".to_owned(), submitter: None });
    assert_eq!(fixture.apply(remove()), Outcome::Rejected(RejectReason::DriverActive));

    fixture.apply(Operation::KillDriver(KillDriver { name: "d".to_owned(), ..Default::default() }));
    assert_eq!(fixture.apply(remove()), Outcome::Done);
    assert!(fixture.registry.drivers.is_empty() && fixture.registry.registers.is_empty());
}

#[test]
fn dismissals_are_bounded_and_outlast_a_new_submission() {
    let mut fixture = setup(RolePolicy::default());
    submit(&mut fixture, "d", "a");
    for numbers in [0..600, 500..1001] {
        let failures = numbers.map(|number: u32| number.to_string()).collect();
        let dismiss = crate::registry::DismissFailures { name: "d".to_owned(), failures };
        assert_eq!(fixture.apply(Operation::DismissFailures(dismiss)), Outcome::Done);
    }

    fixture.apply(Operation::KillDriver(KillDriver { name: "d".to_owned(), ..Default::default() }));
    submit(&mut fixture, "d", "a");
    let expected: Vec<_> = (1..1001).map(|number: u32| number.to_string()).collect();
    assert_eq!(fixture.registry.driver("d").unwrap().dismissed_failures, expected);
}
