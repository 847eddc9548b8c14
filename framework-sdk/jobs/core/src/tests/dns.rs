//! Tests of the DNS names that services publish.

use tepui_proto::dns::{KEY_PREFIX, PlacedInstance, ServicePage};

use super::services::web;
use super::*;
use crate::spec::PersistentVolume;

fn published(cluster: &TestCluster) -> Vec<PlacedInstance> {
    let pages = cluster.registers.iter().filter(|(key, _)| key.starts_with(KEY_PREFIX));
    pages.flat_map(|(_, value)| ServicePage::from_bytes(value).unwrap().instances).collect()
}

fn read_variable<'a>(task: &'a v1::TaskInfo, name: &str) -> Option<&'a str> {
    let variables = &task.command.as_ref()?.environment.as_ref()?.variables;
    Some(variables.iter().find(|variable| variable.name() == name)?.value())
}

#[test]
fn an_instance_is_published_with_its_launch_and_is_ready_only_once_it_runs() {
    let mut cluster = TestCluster::new(1, 4);
    cluster.loses_accepts = true;
    cluster.run(&web(1, "one"));
    assert_eq!(published(&cluster), [PlacedInstance::new(0, "h0")]);

    cluster.loses_accepts = false;
    cluster.advance(30_000);
    let (task_id, task) = cluster.tasks.first_key_value().unwrap();
    let port = read_variable(task, "PORT_HTTP").unwrap().parse().unwrap();
    assert_eq!(published(&cluster), [PlacedInstance::new(0, "h0").ready(task_id.clone(), vec![port])]);

    let names =
        ["TEPUI_DNS_DOMAIN", "TEPUI_SERVICE_DNS", "TEPUI_TASK_DNS"].map(|name| read_variable(task, name));
    assert_eq!(names, [Some("web.tepui"), Some("web.web.tepui"), Some("0.web.web.tepui")]);
}

#[test]
fn an_instance_with_a_volume_keeps_its_name_between_tasks_until_the_job_stops() {
    let mut cluster = TestCluster::new(1, 4);
    let mut database = job("db", JobKind::Service, 1, 1.0);
    database.task.persistent_volumes.push(PersistentVolume {
        path: "data".to_owned(),
        size_mb: 10,
        mount: None,
    });
    cluster.run(&database);

    cluster.withholds_offers = true;
    cluster.end("db", TaskState::TaskFailed);
    assert!(cluster.tasks.is_empty());
    assert_eq!(published(&cluster), [PlacedInstance::new(0, "h0")]);

    cluster.apply(Command::Stop { name: "db".to_owned(), purge: false });
    assert!(cluster.registers.keys().all(|key| !key.starts_with(KEY_PREFIX)));
}

#[test]
fn a_successor_has_the_name_while_its_predecessor_is_still_listed() {
    let mut cluster = TestCluster::new(1, 4);
    cluster.run(&web(1, "one"));
    let predecessor = cluster.tasks.keys().next().cloned();

    cluster.loses_accepts = true;
    cluster.run(&web(1, "two"));
    let instances = published(&cluster).into_iter().map(|instance| (instance.index, instance.ready_task_id));
    assert_eq!(Vec::from_iter(instances), [(0, None), (0, predecessor)]);
}

#[test]
fn a_new_driver_publishes_missing_names_and_never_rewrites_the_first_page() {
    let mut cluster = TestCluster::new(1, 100);
    cluster.run(&web(70, "one"));
    cluster.run(&job("batch", JobKind::Batch, 1, 1.0));
    cluster.advance(2_000);

    // As after a driver of an older release, except for the first page, whose marker shows any write.
    let first_key = format!("{KEY_PREFIX}web.0");
    let marker = ServicePage::new("web", vec!["marker".to_owned()], Vec::new()).to_bytes();
    cluster.registers.retain(|key, _| !key.starts_with(KEY_PREFIX));
    cluster.registers.insert(first_key.clone(), marker.clone());
    cluster.registers.insert(format!("{KEY_PREFIX}purged.0"), marker.clone());
    cluster.restart();
    assert_eq!(published(&cluster).len(), 70);

    cluster.run(&web(1, "one"));
    cluster.advance(5_000);
    assert_eq!(published(&cluster).len(), 1);
    assert_eq!(cluster.registers.keys().filter(|key| key.starts_with(KEY_PREFIX)).count(), 2);
    assert_eq!(cluster.registers[&first_key], marker);
}

#[test]
fn the_status_lists_the_active_jobs_that_start_after_a_service_or_use_its_name() {
    let build_client = |name: &str, host: &str| {
        let mut spec = job(name, JobKind::Service, 1, 0.5);
        spec.task.env.insert("DATABASE".to_owned(), format!("{host}:5432"));
        spec
    };

    let mut cluster = TestCluster::new(1, 8);
    cluster.run(&build_client("db", "db.web.tepui"));
    cluster.run(&JobSpec { after: vec!["db".to_owned()], ..build_client("after", "localhost") });
    cluster.run(&build_client("braces", "db.${TEPUI_DNS_DOMAIN}"));
    cluster.run(&build_client("literal", "db.web.tepui"));
    cluster.run(&build_client("variable", "db.$TEPUI_DNS_DOMAIN"));
    cluster.run(&build_client("stopped", "db.web.tepui"));
    cluster.apply(Command::Stop { name: "stopped".to_owned(), purge: false });
    cluster.run(&JobSpec { after: vec!["literal".to_owned()], ..build_client("other", "db.other.tepui") });

    assert_eq!(cluster.status("db").dependents, ["after", "braces", "literal", "variable"]);
}
