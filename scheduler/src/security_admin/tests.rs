//! Tests of the plans for users, teams, revocations and handovers.

use std::sync::Arc;

use tepui_http::join::UserSupport;
use tepui_proto::tepui::operator::{DriverSpec, DriverState};
use tepui_proto::{role_user, v1};
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::{DriverRecord, MAX_USERS, Preset, TokenKind, TokenRecord, UserRecord};

use super::{handover, separation, tokens, users};
use crate::security::messages::{CreateToken, Handover, Revocation};

fn split(list: &str) -> Vec<String> {
    list.split_whitespace().map(str::to_owned).collect()
}

fn submitter(name: &str, roles: &str, unix_users: &str) -> CreateToken {
    CreateToken {
        user: name.into(),
        preset: "submitter".into(),
        roles: split(roles),
        unix_users: split(unix_users),
        ..Default::default()
    }
}

fn member(name: &str, team: &str, roles: &str) -> CreateToken {
    CreateToken { user: name.into(), team: team.into(), roles: split(roles), ..Default::default() }
}

/// Adds the principal, and a token with the ID `USER@TEAM`.
fn create(registry: &mut Registry, request: &CreateToken) -> Result<UserRecord, String> {
    let user = users::plan_principal(registry, request).map_err(|error| error.reason().to_owned())?;
    registry.security.users.insert(user.name.as_str().into(), Arc::new(user.clone()));

    let token = TokenRecord {
        id: format!("{}@{}", request.user, request.team),
        kind: TokenKind::User as i32,
        user: user.name.clone(),
        member: if user.is_team { request.user.clone() } else { String::new() },
        ..Default::default()
    };
    registry.security.tokens.insert(token.id.as_str().into(), Arc::new(token));
    Ok(user)
}

fn with_admin() -> Registry {
    let mut registry = Registry::default();
    let admin = CreateToken { user: "admin".into(), preset: "admin".into(), ..Default::default() };
    create(&mut registry, &admin).unwrap();
    registry
}

fn add_driver(registry: &mut Registry, name: &str, owner: &str, user: &str) {
    let spec = DriverSpec {
        name: Some(name.into()),
        role: Some("etl".into()),
        principal: Some(owner.into()),
        command: Some(v1::CommandInfo { user: Some(user.into()), ..Default::default() }),
        ..Default::default()
    };
    let driver =
        DriverRecord { spec: Some(spec), state: DriverState::DriverRunning as i32, ..Default::default() };
    registry.drivers.insert(name.into(), Arc::new(driver));
}

#[test]
fn new_submitters_share_a_unix_user_only_with_the_same_roles() {
    let mut registry = Registry::default();
    for (name, roles) in [("a1", "a"), ("a2", "a"), ("b", "b"), ("both", "a b"), ("any", "")] {
        let user = create(&mut registry, &submitter(name, roles, "")).unwrap();
        assert_eq!(user.unix_users, [role_user::derive_name(&user.roles)]);
    }
    for name in ["x", "y"] {
        create(&mut registry, &submitter(name, name, "nobody")).unwrap();
    }

    let shared = separation::list_shared_users(&registry.security);
    let shared: Vec<_> = shared.iter().map(|user| (user.principals.join(" "), user.across_roles)).collect();
    assert_eq!(shared, [("x y".to_owned(), true), ("a1 a2".to_owned(), false)]);
}

#[test]
fn an_existing_submitter_keeps_its_unix_user_and_a_revoked_one_while_it_has_drivers() {
    let mut registry = with_admin();
    create(&mut registry, &submitter("ann", "etl", "nobody")).unwrap();
    let again = submitter("ann", "etl", "");
    assert_eq!(create(&mut registry, &again).unwrap().unix_users, ["nobody"]);

    let change = tokens::plan_revocation(&registry.security, &Revocation::User("ann".into()), 0).unwrap();
    registry.security.users.insert("ann".into(), Arc::new(change.put_users[0].clone()));
    assert_ne!(users::plan_principal(&registry, &again).unwrap().unix_users, ["nobody"]);
    add_driver(&mut registry, "d", "ann", "nobody");
    assert_eq!(users::plan_principal(&registry, &again).unwrap().unix_users, ["nobody"]);
}

#[test]
fn members_get_the_rights_of_their_team_whose_name_no_user_can_take() {
    let mut registry = with_admin();
    let team = create(&mut registry, &member("ann", "web", "etl")).unwrap();
    assert_eq!(create(&mut registry, &member("bob", "web", "")).unwrap(), team);
    create(&mut registry, &submitter("cy", "etl", "")).unwrap();

    for (request, expected) in [
        (member("dan", "web", "other"), "omit --role"),
        (submitter("web", "etl", ""), "web is a team"),
        (member("dan", "cy", ""), "cy is a user"),
        (member("dan", "admin", ""), "cannot be named admin"),
        (member("", "web", ""), "invalid user"),
        (CreateToken { preset: "admin".into(), ..member("dan", "ops", "") }, "preset submitter"),
    ] {
        let error = create(&mut registry, &request).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn revoking_a_member_leaves_the_team_and_says_what_stops() {
    let mut registry = with_admin();
    for request in [member("ann", "web", "etl"), member("bob", "web", ""), submitter("ann", "etl", "")] {
        create(&mut registry, &request).unwrap();
    }
    add_driver(&mut registry, "own", "ann", "nobody");
    let plan = |revocation| tokens::plan_revocation(&registry.security, &revocation, 0);

    let change = plan(Revocation::User("bob".into())).unwrap();
    assert_eq!((change.delete_tokens, change.put_users), (split("bob@web"), Vec::new()));
    assert_eq!(plan(Revocation::User("ann".into())).unwrap().delete_tokens, ["ann@", "ann@web"]);
    assert!(plan(Revocation::User("web".into())).unwrap_err().reason().contains("--team"));
    let change = plan(Revocation::Team("web".into())).unwrap();
    assert_eq!(change.delete_tokens, ["ann@web", "bob@web"]);
    assert_eq!(change.put_users[0].preset(), Preset::Revoked);

    let text = tokens::describe_revocation(&registry, &Revocation::User("ann".into()));
    assert!(text.contains("team web keep running") && text.contains("not launched again: own."), "{text}");
    let text = tokens::describe_revocation(&registry, &Revocation::User("bob".into()));
    assert_eq!(text, "revoked the tokens of member bob; the drivers of team web keep running");
}

#[test]
fn a_handover_grants_rights_only_on_request_and_never_root() {
    let mut registry = with_admin();
    let team = create(&mut registry, &member("bob", "web", "web")).unwrap();
    add_driver(&mut registry, "plain", "ann", "nobody");
    add_driver(&mut registry, "rooted", "ann", "root");
    let plan = |to: &str, drivers, grant| {
        let request = Handover { from: "ann".into(), to: to.into(), drivers: split(drivers), grant };
        handover::plan(&registry, None, &request).map_err(|error| error.reason().to_owned())
    };

    for (result, expected) in [
        (plan("web", "plain", false), "lacks the role etl, the Unix user nobody; add --grant"),
        (plan("web", "", true), "driver rooted could not be launched again"),
        (plan("web", "other", true), "has no driver \"other\""),
        (plan("admin", "plain", true), "a team or another submitter"),
    ] {
        let error = result.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }

    let change = plan("web", "plain", true).unwrap();
    assert_eq!(change.handovers.len(), 1);
    assert_eq!(change.put_users[0].roles, ["web", "etl"]);
    assert_eq!(change.put_users[0].unix_users, [team.unix_users[0].as_str(), "nobody"]);
    assert_eq!(change.put_users[0].predecessors, ["ann"]);
}

#[test]
fn agents_are_reported_only_to_the_submitters_that_they_affect() {
    let mut registry = Registry::default();
    let named = create(&mut registry, &submitter("a", "a", "spark")).unwrap();
    let derived = create(&mut registry, &submitter("b", "b", "")).unwrap();

    for (support, expected) in [
        (Some(UserSupport::Full), [false, false]),
        (Some(UserSupport::Shared), [true, true]),
        (Some(UserSupport::Unnamed), [false, true]),
        (None, [false, true]),
    ] {
        let warns = |user| separation::describe_agents(support, &split("h"), &[user]).is_some();
        assert_eq!([warns(&named), warns(&derived)], expected, "{support:?}");
    }
}

#[test]
fn a_full_table_forgets_a_revoked_user_unless_its_record_bars_something() {
    let mut registry = Registry::default();
    let mut put = |name: String, preset: Preset| {
        let user = UserRecord { name: name.clone(), preset: preset as i32, ..Default::default() };
        registry.security.users.insert(name.into(), Arc::new(user));
    };
    split("left owner password").into_iter().for_each(|name| put(name, Preset::Revoked));
    (3..MAX_USERS).for_each(|number| put(number.to_string(), Preset::Reader));
    add_driver(&mut registry, "job", "owner", "nobody");

    let has_password = |name: &str| name == "password";
    assert_eq!(users::list_forgettable(&registry, has_password), ["left"]);
    assert_eq!(users::choose_evicted(&registry, "new", has_password).as_deref(), Some("left"));
    assert_eq!(users::choose_evicted(&registry, "left", has_password), None);

    registry.security.users.remove("3");
    assert_eq!(users::choose_evicted(&registry, "new", has_password), None);
}
