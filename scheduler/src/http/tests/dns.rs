//! Tests of the DNS zone and its transfer to agents.

use std::pin::pin;
use std::sync::Arc;

use axum::response::Response;
use bytes::Bytes;
use futures::FutureExt;
use hyper::Method;
use prost::Message;
use tepui_proto::discovery::{self, Instance, Service, ServicePort};
use tepui_proto::dns::zone::{PATH, ZoneUpdate};
use tepui_proto::dns::{KEY_PREFIX, PlacedInstance, ServicePage};
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::ids::TaskKey;
use tepui_scheduler_core::registry::{AgentRecord, RegisterKey, RegisterRecord, SecurityMode, TaskRow};

use super::fixture::{Fixture, serving, text};
use super::secure_fixture::{self, bearer};
use crate::replication::role::Role;

/// The drivers `ana-job` and `bob-job` have roles of their own. Task N of each is on agent `aN`, at `10.0.0.N`.
fn create_registry() -> Registry {
    let mut registry = secure_fixture::registry(SecurityMode::Off);
    for number in 0..4 {
        let agent = format!("a{number}");
        let record = AgentRecord { ip: format!("10.0.0.{number}"), ..Default::default() };
        registry.agents.insert(agent.as_str().into(), Arc::new(record));

        for owner in ["ana", "bob"] {
            let key = TaskKey::new(
                format!("tepui-driver-{owner}-job").as_str(),
                format!("{owner}-task{number}").as_str(),
            );
            let mut record = registry.task(&key).unwrap();
            record.task.as_mut().unwrap().agent_id =
                Some(tepui_proto::v1::AgentId { value: Some(agent.clone()) });
            registry.tasks.insert(key, Arc::new(TaskRow::from(record)));
        }
    }
    registry
}

fn write(registry: &mut Registry, owner: &str, key: String, value: Bytes, written_wall_ms: u64) {
    let scope = format!("{owner}-job");
    let id = RegisterKey { scope: scope.as_str().into(), key: key.as_str().into() };
    registry
        .registers
        .insert(id, RegisterRecord { scope, key, value, written_wall_ms, ..Default::default() }.into());
}

fn publish(
    registry: &mut Registry,
    owner: &str,
    name: &str,
    instances: Vec<PlacedInstance>,
    written_ms: u64,
) {
    let page = ServicePage::new(name, vec!["sql".to_owned()], instances);
    write(registry, owner, format!("{KEY_PREFIX}{name}.1"), page.to_bytes(), written_ms);
}

fn ready(owner: &str, number: u32) -> PlacedInstance {
    PlacedInstance::new(number, &format!("a{number}")).ready(format!("{owner}-task{number}"), vec![5432])
}

async fn decode(response: Response) -> ZoneUpdate {
    assert_eq!(response.status(), 200);
    ZoneUpdate::decode(axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap()).unwrap()
}

async fn fetch(master: &Fixture, version: &str) -> ZoneUpdate {
    decode(master.get(&format!("{PATH}?version={version}")).await).await
}

/// Returns a line for each instance.
async fn list_zone(registry: &Registry) -> Vec<String> {
    let master = Fixture::leader();
    master.dns.update(registry);

    let mut lines = Vec::new();
    for service in fetch(&master, "").await.services {
        for instance in &service.instances {
            let index = instance.index.map_or("-".to_owned(), |index| index.to_string());
            let state =
                if instance.is_ready { format!("{:?}", instance.ports) } else { "waiting".to_owned() };
            lines.push(format!("{} {index} {} {state}", service.name, instance.address));
        }
    }
    lines
}

#[tokio::test]
async fn every_placed_instance_has_an_address_and_only_live_ones_on_heard_agents_are_ready() {
    let mut registry = create_registry();
    let instances = vec![
        ready("ana", 0),
        PlacedInstance::new(1, "a1"),
        ready("ana", 2),
        PlacedInstance::new(3, "a3").ready("ended".to_owned(), vec![5432]),
        PlacedInstance::new(4, "unknown"),
    ];
    publish(&mut registry, "ana", "db", instances, 1);
    registry.agent_index.silent.insert("a2".into());

    let expected = ["0 10.0.0.0 [5432]", "1 10.0.0.1 waiting", "2 10.0.0.2 waiting", "3 10.0.0.3 waiting"];
    assert_eq!(list_zone(&registry).await, expected.map(|line| format!("db.ana-role.tepui {line}")));
}

#[tokio::test]
async fn no_driver_can_take_a_name_of_another_role_or_an_older_one_of_its_own() {
    let mut registry = create_registry();
    publish(&mut registry, "bob", "db", vec![ready("bob", 1)], 2);
    for name in ["db.ana-role.tepui", "0.db", "DB", ""] {
        publish(&mut registry, "bob", name, vec![ready("bob", 2)], 1);
    }
    write(&mut registry, "bob", format!("{KEY_PREFIX}corrupt"), "?".into(), 1);
    publish(&mut registry, "ana", "db", vec![ready("ana", 0)], 3);
    assert_eq!(
        list_zone(&registry).await,
        ["db.ana-role.tepui 0 10.0.0.0 [5432]", "db.bob-role.tepui 1 10.0.0.1 [5432]"]
    );

    let bob = Arc::make_mut(registry.drivers.get_mut("bob-job").unwrap());
    bob.spec.as_mut().unwrap().role = Some("ana-role".to_owned());
    assert_eq!(list_zone(&registry).await, ["db.ana-role.tepui 1 10.0.0.1 [5432]"]);

    let feed = crate::dns::ZoneFeed::default();
    feed.update(&registry);
    assert_eq!(Vec::from_iter(feed.list_omitted().iter().map(|service| &service.driver)), ["ana-job"]);

    // A client learns that before it submits a service, but only of a role that it sees.
    let master = secure_fixture::start(SecurityMode::Strict, false);
    master.publish(Registry {
        security: secure_fixture::registry(SecurityMode::Strict).security,
        ..registry.clone()
    });
    for (user, query, expected) in [
        ("ana", "id=db&parent=ana-job", "true"),
        ("ana", "id=db&parent=bob-job", "false"),
        ("ana", "id=web&parent=ana-job", "false"),
        ("bob", "id=db&parent=ana-job", "null"),
    ] {
        let path = format!("/tepui/v1/view/support?role=ana-role&{query}");
        let body = text(master.get_as(&bearer(user), &path).await).await;
        assert!(body.contains(&format!("\"name_taken\":{expected}")), "{user} {query}: {body}");
    }

    // A page that is never rewritten keeps the name while the others change.
    let first_page = ServicePage::new("db", Vec::new(), Vec::new()).to_bytes();
    write(&mut registry, "ana", format!("{KEY_PREFIX}db.0"), first_page, 1);
    assert_eq!(list_zone(&registry).await, ["db.ana-role.tepui 0 10.0.0.0 [5432]"]);
}

#[tokio::test]
async fn a_driver_that_publishes_only_endpoints_gets_a_service_name() {
    let mut registry = create_registry();
    for owner in ["ana", "bob"] {
        let instances = vec![Instance::new(&format!("{owner}-task1"), "host1", vec![7, 80])];
        let ports = vec![ServicePort::new("No label", None), ServicePort::new("http", None)];
        let key = format!("{}web.0", discovery::KEY_PREFIX);
        write(&mut registry, owner, key, Service::new("web", ports, instances).to_bytes(), 1);
    }
    publish(&mut registry, "bob", "web", vec![ready("bob", 2)], 1);

    assert_eq!(
        list_zone(&registry).await,
        ["web.ana-role.tepui - 10.0.0.1 [80]", "web.bob-role.tepui 2 10.0.0.2 [5432]"]
    );

    // A successor of an older release leaves the pages behind.
    let key = RegisterKey { scope: "bob-job".into(), key: format!("{}web.0", discovery::KEY_PREFIX).into() };
    Arc::make_mut(registry.registers.get_mut(&key).unwrap()).generation += 1;
    assert_eq!(list_zone(&registry).await[1..], ["web.bob-role.tepui - 10.0.0.1 [0, 80]"]);
}

#[tokio::test]
async fn a_role_with_too_many_instances_costs_other_roles_nothing() {
    let mut registry = create_registry();
    publish(&mut registry, "ana", "huge", vec![PlacedInstance::new(0, "a0"); 100_000], 1);
    publish(&mut registry, "bob", "db", vec![ready("bob", 1)], 2);
    assert_eq!(list_zone(&registry).await, ["db.bob-role.tepui 1 10.0.0.1 [5432]"]);
}

#[tokio::test]
async fn an_agent_waits_for_a_change_and_gets_only_the_difference() {
    let master = Fixture::leader();
    let mut registry = create_registry();
    for name in ["kept", "removed"] {
        publish(&mut registry, "ana", name, vec![ready("ana", 0)], 1);
    }
    master.dns.update(&registry);
    let first = fetch(&master, "unknown").await;
    assert_eq!((first.is_incremental, first.services.len()), (false, 2));

    let mut waiting = pin!(fetch(&master, &first.version));
    assert!(!master.dns.update(&registry));
    assert!((&mut waiting).now_or_never().is_none());

    let removed = RegisterKey { scope: "ana-job".into(), key: format!("{KEY_PREFIX}removed.1").into() };
    registry.registers.remove(&removed);
    master.dns.update(&registry);
    publish(&mut registry, "ana", "added", Vec::new(), 1);
    master.dns.update(&registry);

    let update = waiting.await;
    assert!(update.is_incremental);
    assert_eq!(update.removed, ["removed.ana-role.tepui"]);
    assert_eq!(Vec::from_iter(update.services.iter().map(|service| &service.name)), ["added.ana-role.tepui"]);

    // A new leader with the same zone sends nothing, and ends the wait when it is deposed.
    let successor = Fixture::leader();
    successor.dns.update(&registry);
    let path = format!("{PATH}?version={}", update.version);
    let mut waiting = pin!(successor.get(&path));
    assert!((&mut waiting).now_or_never().is_none());
    successor.role.send_replace(Role::Following { leader: Some("other:5050".to_owned()) });
    assert_eq!(waiting.await.status(), 204);
    assert_eq!(successor.get(&path).await.status(), 307);
}

#[tokio::test]
async fn only_agents_get_the_zone() {
    let master = Fixture::new(serving(), Some("hush"));
    master.dns.update(&create_registry());
    assert_eq!(master.get(PATH).await.status(), 403);
    assert_eq!(master.send(Method::GET, PATH, &[("tepui-cluster-secret", "hush")], "").await.status(), 200);

    let strict = secure_fixture::start(SecurityMode::Strict, false);
    assert_eq!(strict.get_as(&bearer("admin"), PATH).await.status(), 403);
}
