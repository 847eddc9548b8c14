//! The services of the job workload, which vary with the seed.
//!
//! Each has a first version, a good second one and a defective third one, which must be rolled back.

use tepui_jobs_core::spec::{HealthCheck, JobKind, JobSpec, PersistentVolume, ReadinessCheck};

pub(super) const GOOD_VERSION: u64 = 2;
pub(super) const BAD_VERSION: u64 = 3;
/// The `healthy_deadline` of the defective versions.
pub(super) const BAD_DEADLINE_MS: u64 = 20_000;
/// More than an agent has.
const OVERSIZED_CPUS: f64 = 5.0;

/// What is wrong with the third version.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Defect {
    /// It fails its health check.
    #[default]
    Crash,
    /// While it runs, no instance of `db` is ready, as in a quorum that needs all of its members.
    Poison,
    /// The same, and no instance was ready before it either.
    Outage,
    /// It fits on no agent.
    Oversize,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Scenario {
    pub(super) defect: Defect,
    /// Whether `db` and `daemon` set `max_unavailable`.
    sets_limits: bool,
}

impl Scenario {
    pub(super) fn new(seed: u64) -> Self {
        let defects = [Defect::Crash, Defect::Poison, Defect::Outage, Defect::Oversize];
        Self { defect: defects[seed as usize % defects.len()], sets_limits: seed.is_multiple_of(3) }
    }

    /// Returns whether the instances of `db` have a readiness check that depends on their peers.
    pub(super) fn is_quorum(self) -> bool {
        matches!(self.defect, Defect::Poison | Defect::Outage)
    }

    /// Returns a service whose successors start first.
    pub(super) fn web(version: u64) -> JobSpec {
        service("web", version, Defect::Crash)
    }

    /// Returns a service with an instance on each agent.
    pub(super) fn daemon(self, version: u64) -> JobSpec {
        let defect = if self.is_quorum() { Defect::Crash } else { self.defect };
        let max_unavailable = self.sets_limits.then_some(1);
        JobSpec { count: 1, per_agent: true, max_unavailable, ..service("daemon", version, defect) }
    }

    /// Returns a service with volumes.
    pub(super) fn database(self, version: u64) -> JobSpec {
        let mut spec = service("db", version, self.defect);
        if self.sets_limits {
            spec.count = 5;
            spec.max_unavailable = Some(2);
        }

        // The second version reserves more, and grows its volumes.
        if version == GOOD_VERSION {
            spec.task.resources.insert("cpus".to_owned(), 0.15);
        }
        let size_mb = if version < GOOD_VERSION { 10 } else { 20 };
        spec.task.persistent_volumes =
            vec![PersistentVolume { path: "data".to_owned(), size_mb, mount: None }];

        if self.is_quorum() {
            let command = Some("true".to_owned());
            spec.task.health = None;
            spec.task.readiness =
                Some(ReadinessCheck { command, interval_ms: 3_000, failures: 1, ..Default::default() });
        }
        spec
    }
}

fn service(name: &str, version: u64, defect: Defect) -> JobSpec {
    let mut spec = JobSpec {
        count: 3,
        shutdown_delay_ms: 1_000,
        ..JobSpec::new(name, JobKind::Service, "run 99999999 0")
    };
    spec.task.ports = vec!["http".to_owned()];
    spec.task.env.insert("VERSION".to_owned(), version.to_string());

    let is_bad = version == BAD_VERSION;
    let passes = !is_bad || defect != Defect::Crash;
    spec.task.health = Some(HealthCheck {
        command: Some(passes.to_string()),
        interval_ms: 3_000,
        grace_period_ms: 0,
        failures: 1,
        ..Default::default()
    });
    if is_bad && defect == Defect::Oversize {
        spec.task.resources.insert("cpus".to_owned(), OVERSIZED_CPUS);
    }

    // A good version must get through, however many of its tasks the faults kill.
    spec.update.auto_rollback = is_bad;
    if is_bad {
        spec.update.healthy_deadline_ms = BAD_DEADLINE_MS;
    }
    spec
}

/// Splits the ID of a service's task into its job, its version at the launch, and its index.
pub(super) fn parse_instance_id(id: &str) -> Option<(&str, u64, u32)> {
    let mut parts = id.split('.');
    Some((parts.next()?, parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}
