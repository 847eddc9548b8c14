//! Tests of demands, directed offers and preemption.

use tepui_proto::sharing::{MAX_DEMANDS, TaskTraits, Workload};
use tepui_proto::tepui::sharing::{Demand, Preemption, preemption::Cause};
use tepui_proto::v1::task_status::Reason;

use super::services::web;
use super::*;
use crate::spec::{Constraint, PersistentVolume};
use crate::task_info::RESERVED_LABELS;

const CAUSE: &str = "preempted for 'clicks', because role 'etl' is below its guarantee";
const ONE_TASK: &str = "cpus:1;mem:32";

fn batch(name: &str, count: u32, cpus: f64) -> JobSpec {
    job(name, JobKind::Batch, count, cpus)
}

fn gang(name: &str, count: u32) -> JobSpec {
    JobSpec { gang: true, ..batch(name, count, 1.0) }
}

impl TestCluster {
    /// Returns a cluster that sends no ordinary offers, like one that other frameworks fill.
    fn withholding(agents: u32, cpus: u32) -> Self {
        Self { withholds_offers: true, ..Self::new(agents, cpus) }
    }

    fn demands(&self) -> Vec<&Demand> {
        self.requests.iter().flatten().map(|request| request.tepui_demand.as_ref().unwrap()).collect()
    }

    fn demand_counts(&self) -> Vec<(&str, u32)> {
        self.demands().into_iter().map(|demand| (demand.name(), demand.count())).collect()
    }

    fn direct(&mut self, demand: &str, agent: &str, resources: &str) {
        let resources = Resources::parse(resources).unwrap().allocate("web");
        let free = self.free.get_mut(agent).unwrap();
        *free = free.checked_sub(&resources).unwrap();

        let id = format!("directed-{agent}-{}", self.now_ms);
        let offer =
            v1::Offer { tepui_demand: Some(demand.to_owned()), ..build_offer(&id, agent, &resources) };
        self.offered.insert(id, (agent.to_owned(), resources));
        self.input(Input::Offers(vec![offer]));
        self.settle();
    }

    /// Evicts a task, and reports that with the reason of an update or of a reconciliation.
    fn preempt(&mut self, id: &str, reason: Reason) {
        let task = self.tasks.remove(id).unwrap();
        *self.free.get_mut(task.agent_id.unwrap().value()).unwrap() +=
            &Resources::from_proto(&task.resources).unwrap();

        let preemption = Preemption {
            cause: Some(Cause::Guarantee.into()),
            role: Some("etl".to_owned()),
            framework_id: None,
            demand: Some("clicks".to_owned()),
        };
        self.input(Input::Update(Box::new(v1::TaskStatus {
            task_id: task.task_id,
            state: Some(TaskState::TaskKilled.into()),
            reason: Some(reason.into()),
            message: Some("any text".to_owned()),
            tepui_preemption: Some(Box::new(preemption)),
            ..Default::default()
        })));
    }

    fn traits(&self, id: &str) -> TaskTraits {
        TaskTraits::from_labels(self.tasks[id].labels.as_ref())
    }
}

#[test]
fn a_demand_states_everything_that_decides_placement() {
    let mut cluster = TestCluster::withholding(1, 1);
    let mut train = JobSpec { priority: 70, max_per_agent: Some(2), ..gang("train", 4) };
    train.task.constraints.push(Constraint::parse("zone == a").unwrap());
    train.task.timeout_ms = Some(60_000);
    cluster.run(&train);
    cluster.run(&web(3, "one"));

    let train = Demand {
        name: Some("train".to_owned()),
        count: Some(4),
        gang: Some(true),
        max_per_agent: Some(2),
        constraints: vec!["zone == a".to_owned()],
        waited_ms: Some(500),
        time_limit_ms: Some(60_000),
        priority: Some(70),
        ..Default::default()
    };
    let web = Demand {
        name: Some("web".to_owned()),
        count: Some(3),
        port_count: Some(1),
        waited_ms: Some(0),
        priority: Some(50),
        service: Some(true),
        ..Default::default()
    };
    assert_eq!(cluster.demands(), [&web, &train]);
    assert_eq!(
        cluster.requests.as_ref().unwrap()[1].resources,
        Resources::parse(ONE_TASK).unwrap().to_proto()
    );
}

#[test]
fn demands_are_stated_once_and_again_after_a_restart_a_failure_or_a_change() {
    let mut cluster = TestCluster::withholding(1, 1);
    cluster.run(&batch("a", 2, 1.0));
    cluster.requests = None;
    cluster.advance(9_500);
    assert!(cluster.requests.is_none());

    cluster.restart();
    assert_eq!(cluster.demands()[0].waited_ms(), 10_000);

    cluster.requests = None;
    cluster.input(Input::CallFailed { call: call::Type::Request, task_ids: Vec::new(), refusal: None });
    cluster.advance(250);
    assert_eq!(cluster.demand_counts(), [("a", 2)]);

    cluster.apply(Command::Stop { name: "a".to_owned(), purge: false });
    assert_eq!(cluster.requests, Some(Vec::new()));
}

#[test]
fn only_the_head_of_a_long_queue_is_stated() {
    let mut cluster = TestCluster::withholding(1, 1);
    for number in 0..MAX_DEMANDS {
        cluster.run(&batch(&format!("j{number}"), 1, 1.0));
    }
    cluster.run(&JobSpec { priority: 90, ..batch("first", 1, 1.0) });
    let names: Vec<_> = cluster.demands().into_iter().map(Demand::name).collect();
    assert_eq!((names.len(), names[0], names[MAX_DEMANDS - 1]), (MAX_DEMANDS, "first", "j62"));

    cluster.direct("first", "h0", ONE_TASK);
    cluster.advance(250);
    assert_eq!(cluster.demands()[MAX_DEMANDS - 1].name(), "j63");

    cluster.run(&JobSpec { priority: 1, ..web(1, "one") });
    assert_eq!(cluster.demands()[0].name(), "web", "a service is always stated");
}

#[test]
fn the_limit_for_each_agent_allows_for_the_tasks_that_run() {
    let mut cluster = TestCluster::withholding(1, 4);
    cluster.run(&JobSpec { max_per_agent: Some(3), ..batch("a", 6, 1.0) });
    cluster.direct("a", "h0", "cpus:2;mem:64");
    cluster.advance(500);

    assert_eq!(cluster.demands()[0].max_per_agent, Some(1));
}

#[test]
fn a_directed_offer_is_used_at_once_and_only_for_its_demand() {
    let mut cluster = TestCluster::withholding(1, 4);
    cluster.run(&JobSpec { priority: 90, ..batch("ahead", 1, 1.0) });
    cluster.run(&JobSpec { spread: vec!["zone".to_owned()], ..batch("filler", 2, 1.0) });

    cluster.direct("filler", "h0", ONE_TASK);
    assert_eq!(cluster.running(), ["filler.1.0"]);
    cluster.advance(250);
    assert_eq!(cluster.demand_counts(), [("ahead", 1), ("filler", 1)]);
    assert!(cluster.demands()[1].waited_ms() <= 250);

    for (demand, resources) in [("gone", ONE_TASK), ("filler", "cpus:0.5")] {
        cluster.direct(demand, "h0", resources);
        assert_eq!(cluster.running(), ["filler.1.0"]);
        assert!(cluster.offered.is_empty() && cluster.filters.is_empty());
    }
}

#[test]
fn a_held_directed_offer_causes_no_busy_loop_while_a_service_watches_its_agent() {
    let mut cluster = TestCluster::new(1, 4);
    let mut database = job("db", JobKind::Service, 1, 1.0);
    database.task.persistent_volumes =
        vec![PersistentVolume { path: "data".to_owned(), size_mb: 10, mount: None }];
    cluster.run(&database);
    cluster.withholds_offers = true;
    cluster.advance(2_000);
    cluster.end("db", TaskState::TaskFailed);
    cluster.run(&gang("g", 2));

    let resources = Resources::parse(ONE_TASK).unwrap().allocate("web");
    let offer = v1::Offer { tepui_demand: Some("g".to_owned()), ..build_offer("part", "h0", &resources) };
    cluster.input(Input::Offers(vec![offer]));
    for effect in cluster.scheduler.poll(cluster.now_ms) {
        cluster.perform(effect);
    }
    assert!(cluster.scheduler.next_deadline_ms() > Some(cluster.now_ms));
}

#[test]
fn a_gang_waits_briefly_for_the_rest_of_its_directed_offers() {
    let mut cluster = TestCluster::withholding(2, 1);
    cluster.run(&gang("g", 2));
    cluster.direct("g", "h0", ONE_TASK);
    cluster.advance(500);
    assert!(cluster.offered.is_empty() && cluster.tasks.is_empty());

    cluster.direct("g", "h0", ONE_TASK);
    cluster.direct("g", "h1", ONE_TASK);
    assert_eq!(cluster.running(), ["g.1.0", "g.1.1"]);
}

#[test]
fn full_draining_and_unavailable_agents_are_excluded() {
    let mut cluster = TestCluster::withholding(3, 4);
    cluster.run(&JobSpec { max_per_agent: Some(1), ..batch("a", 3, 1.0) });
    cluster.direct("a", "h0", "cpus:2;mem:64");

    let start = Some(v1::TimeInfo { nanoseconds: Some(0) });
    let unavailability = Some(v1::Unavailability { start, duration: None });
    let agent_id = Some(v1::AgentId { value: Some("h1".to_owned()) });
    cluster.input(Input::InverseOffers(vec![v1::InverseOffer {
        agent_id,
        unavailability,
        ..Default::default()
    }]));
    cluster.offered.insert("due".to_owned(), ("h2".to_owned(), Resources::new()));
    let due = v1::Offer { unavailability, ..build_offer("due", "h2", &Resources::new()) };
    cluster.input(Input::Offers(vec![due]));
    cluster.advance(500);
    assert_eq!(cluster.demand_counts(), [("a", 2)]);
    assert_eq!(cluster.demands()[0].excluded_agent_ids, ["h0", "h1", "h2"]);

    cluster.advance(601_000);
    assert_eq!(cluster.demands()[0].excluded_agent_ids, ["h0"]);
}

#[test]
fn a_lost_instance_is_demanded_as_a_service_and_a_pinned_one_on_its_agent() {
    let mut cluster = TestCluster::new(1, 4);
    let mut database = job("db", JobKind::Service, 1, 1.0);
    database.task.persistent_volumes.push(PersistentVolume {
        path: "data".to_owned(),
        size_mb: 10,
        mount: None,
    });
    cluster.withholds_offers = true;
    cluster.run(&database);
    let disk =
        |request: &v1::Request| Resources::from_proto(&request.resources).unwrap().scalar("disk").to_f64();
    assert_eq!(cluster.requests.iter().flatten().map(disk).collect::<Vec<_>>(), [10.0]);

    cluster.direct("db", "h0", "cpus:1;mem:32;disk:10");
    cluster.withholds_offers = false;
    cluster.run(&web(1, "one"));
    assert_eq!(cluster.running(), ["db.1.0", "web.1.0"]);

    cluster.withholds_offers = true;
    cluster.end("", TaskState::TaskGone);
    assert_eq!(cluster.demand_counts(), [("db.0", 1), ("web", 1)]);
    assert!(cluster.demands().into_iter().all(Demand::service));
    let pinned = &cluster.requests.as_ref().unwrap()[0];
    assert_eq!((pinned.agent_id.as_ref().unwrap().value(), disk(pinned)), ("h0", 0.0));
}

#[test]
fn a_service_on_each_agent_demands_room_where_it_found_none() {
    let mut cluster = TestCluster::new(2, 1);
    cluster.run(&batch("a", 1, 1.0));
    cluster.run(&JobSpec { per_agent: true, ..job("logs", JobKind::Service, 1, 1.0) });
    assert_eq!(cluster.demand_counts(), [("logs.h0", 1)]);

    cluster.withholds_offers = true;
    cluster.end("a", TaskState::TaskFinished);
    cluster.direct("logs.h0", "h0", ONE_TASK);
    cluster.advance(250);
    assert_eq!(cluster.traits("logs.1.1.3").demand.unwrap(), "logs.h0");
    assert_eq!(cluster.demand_counts(), []);
}

#[test]
fn tasks_are_labelled_and_a_job_cannot_override_the_labels() {
    let mut cluster = TestCluster::new(1, 8);
    let mut train = JobSpec { retries: 1, priority: 7, ..gang("train", 1) };
    train.task.timeout_ms = Some(60_000);
    let mut once = batch("once", 1, 1.0);
    once.task.labels.insert("tepui.preemptible".to_owned(), "true".to_owned());
    let safe = JobSpec { retries: 1, preemptible: Some(false), ..batch("safe", 1, 1.0) };
    let bound = JobSpec { max_per_agent: Some(1), ..job("bound", JobKind::Service, 1, 1.0) };
    for spec in [&train, &once, &safe, &bound, &web(1, "one")] {
        cluster.run(spec);
    }

    let mut expected = TaskTraits::new(Workload::Batch);
    expected.preemptible = true;
    expected.time_limit_ms = Some(60_000);
    expected.priority = 7;
    expected.gang = Some("train.1".to_owned());
    expected.demand = Some("train".to_owned());
    assert_eq!(cluster.traits("train.1.0.1"), expected);
    assert!(!cluster.traits("once.1.0.2").preemptible && !cluster.traits("safe.1.0.3").preemptible);
    assert_eq!(once.find_warnings()[0].key, "labels.tepui.preemptible");
    assert!(!cluster.traits("bound.1.0.4").movable);
    let service = cluster.traits("web.1.0.5");
    assert_eq!((service.workload, service.movable, service.preemptible), (Workload::Service, true, false));

    expected.movable = true;
    expected.quiet_start_ms = Some(50);
    let mut task = v1::TaskInfo::default();
    expected.add_to(&mut task);
    assert_eq!(task.labels.unwrap().labels.iter().map(v1::Label::key).collect::<Vec<_>>(), RESERVED_LABELS);
}

#[test]
fn only_the_tasks_of_an_array_start_quietly() {
    for (spec, is_quiet) in [
        (batch("a", 2, 1.0), true),
        (batch("a", 1, 1.0), false),
        (JobSpec { gang: true, ..batch("a", 2, 1.0) }, false),
        (job("a", JobKind::Service, 2, 1.0), false),
    ] {
        let mut cluster = TestCluster::new(1, 8);
        cluster.run(&spec);
        assert_eq!(cluster.traits("a.1.0.1").quiet_start_ms, is_quiet.then_some(50), "{spec:?}");
    }
}

#[test]
fn a_job_without_the_preemptible_key_is_stored_as_before() {
    let spec = JobSpec { retries: 3, ..batch("a", 1, 1.0) };
    assert!(spec.is_preemptible() && !spec.encode().contains("preemptible"));

    let spec = JobSpec { preemptible: Some(false), ..spec };
    assert_eq!(JobSpec::decode(&spec.encode()).unwrap(), spec);
    assert_eq!(
        JobSpec { preemptible: Some(true), ..web(1, "one") }.validate().unwrap_err().key,
        "preemptible"
    );
}

#[test]
fn a_preempted_task_uses_no_retry_and_its_status_names_the_cause() {
    let mut cluster = TestCluster::new(1, 1);
    cluster.run(&JobSpec { preemptible: Some(true), ..batch("a", 1, 1.0) });
    cluster.preempt("a.1.0.1", Reason::ContainerPreempted);
    cluster.advance(500);
    cluster.restart();
    cluster.preempt("a.1.0.2", Reason::Reconciliation);
    cluster.advance(500);
    cluster.end("a.1.0.3", TaskState::TaskFinished);

    let status = cluster.status("a");
    let attempts: Vec<_> = status.tasks.iter().map(|task| (task.attempt, task.message.as_str())).collect();
    assert_eq!(attempts, [(1, CAUSE), (1, CAUSE), (1, "exited")]);
    assert_eq!(status.events.iter().filter(|event| event.message.contains(CAUSE)).count(), 1);
    assert_eq!(status.summary.state, JobState::Succeeded);
}

#[test]
fn a_preempted_gang_starts_again_whole_even_across_a_restart() {
    let mut cluster = TestCluster::new(3, 1);
    cluster.run(&JobSpec { preemptible: Some(true), ..gang("g", 3) });
    cluster.withholds_offers = true;
    cluster.preempt("g.1.0.1", Reason::ContainerPreempted);
    // One task fails for lack of its peer, and the scheduler kills the other.
    cluster.report("g.1.1.2", TaskState::TaskFailed, "connection reset");
    cluster.advance(500);
    cluster.restart();
    assert_eq!(cluster.demand_counts(), [("g", 3)]);

    cluster.withholds_offers = false;
    cluster.advance(500);
    cluster.end("g", TaskState::TaskFinished);
    assert_eq!(cluster.state("g"), JobState::Succeeded);
}

#[test]
fn a_long_wait_is_quiet_only_while_the_leader_directs_offers() {
    let mut cluster = TestCluster::withholding(1, 2);
    cluster.run(&batch("small", 1, 1.0));
    cluster.run(&gang("wide", 3));
    cluster.direct("small", "h0", ONE_TASK);
    cluster.withholds_offers = false;
    cluster.advance(600_000);
    cluster.revives = 0;
    cluster.filters.clear();
    cluster.advance(600_000);
    assert_eq!((cluster.revives, cluster.refuse_seconds), (0, 3_600.0));
    assert!(cluster.reason("wide").contains("not enough cpus"));

    // The next leader may be older. The gang then looks at all offers again, less often as it waits.
    cluster.restart();
    cluster.advance(20_000);
    assert_eq!((cluster.revives, cluster.refuse_seconds), (11, 5.0));
    cluster.advance(580_000);
    cluster.revives = 0;
    cluster.advance(600_000);
    assert!((59..=61).contains(&cluster.revives), "{}", cluster.revives);
}

#[test]
fn claims_are_left_to_masters_that_direct_offers() {
    let mut cluster = TestCluster::withholding(1, 2);
    cluster.run(&batch("low", 9, 1.0));
    cluster.direct("low", "h0", "cpus:2;mem:64");
    cluster.run(&JobSpec { priority: 60, ..batch("high", 1, 2.0) });
    cluster.withholds_offers = false;
    cluster.end("low.1.0", TaskState::TaskFinished);
    assert_eq!(cluster.running(), ["low.1.1", "low.1.2"]);
}

#[test]
fn the_demand_of_a_failing_instance_excludes_its_agent_at_first() {
    let mut cluster = TestCluster::withholding(2, 4);
    cluster.run(&web(1, "one"));
    cluster.direct("web", "h0", "cpus:1;mem:32;ports:[31000-31000]");
    cluster.end("web", TaskState::TaskFailed);
    cluster.advance(3_000);
    assert_eq!(cluster.demands()[0].excluded_agent_ids, ["h0"]);

    // It may be the only agent with room.
    cluster.advance(1_000);
    assert_eq!(cluster.demands()[0].excluded_agent_ids, [""; 0]);
}
