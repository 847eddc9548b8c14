//! The tenants of the sharing workload and their kinds of tasks. CPUs are in thousandths.
//!
//! The agents have no memory, so CPUs alone decide what fits, and the checks can compute that exactly.

use tepui_proto::sharing::{TaskTraits, Workload};

pub(crate) const BATCH_ROLE: &str = "batch";
pub(crate) const WEB_ROLE: &str = "web";
pub(crate) const RESEARCH_ROLE: &str = "research";
pub(crate) const LARGE_ROLE: &str = "large";
pub(crate) const SILENT_ROLE: &str = "silent";
pub(crate) const CARELESS_ROLE: &str = "careless";
pub(crate) const HOARDER_ROLE: &str = "hoarder";

/// Time by which a task's limit exceeds its longest run.
const TIME_LIMIT_MARGIN_MS: u64 = 2_000;

/// How a tenant treats the queue and its offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conduct {
    /// It states demands, labels its tasks and uses its offers.
    Cooperative,
    /// It states no demand and sets no label, like any Mesos framework.
    Silent,
    /// It states a demand, but never uses an offer.
    Careless,
    /// It never responds to an offer.
    Hoarder,
}

/// When tasks of a class wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrivals {
    /// As many as keep `count` tasks alive.
    Steady,
    /// `count` tasks wait, however many start.
    Endless,
    /// `count` tasks arrive together, a while after the previous ones have started.
    Bursts,
}

/// A kind of task, which is also a demand.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TaskClass {
    /// Unique among all tenants. The IDs of its tasks start with it.
    pub(crate) name: &'static str,
    pub(crate) arrivals: Arrivals,
    pub(crate) count: u32,
    pub(crate) cpus: u64,
    pub(crate) gang: bool,
    pub(crate) service: bool,
    pub(crate) preemptible: bool,
    pub(crate) priority: u32,
    /// A task runs for between a third of this time and all of it.
    pub(crate) max_run_ms: u64,
    pub(crate) grace_ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct TenantSpec {
    pub(crate) role: &'static str,
    pub(crate) conduct: Conduct,
    /// In the order in which they get ordinary offers.
    pub(crate) classes: &'static [TaskClass],
}

const fn class(name: &'static str, arrivals: Arrivals, count: u32, cpus: u64, max_run_ms: u64) -> TaskClass {
    TaskClass {
        name,
        arrivals,
        count,
        cpus,
        gang: false,
        service: false,
        preemptible: false,
        priority: 0,
        max_run_ms,
        grace_ms: 2_000,
    }
}

const BATCH_CLASSES: [TaskClass; 5] = [
    TaskClass { preemptible: true, priority: 5, ..class("rush", Arrivals::Bursts, 1, 2_000, 9_000) },
    // Its grace period exceeds what an eviction allows.
    TaskClass {
        preemptible: true,
        gang: true,
        grace_ms: 40_000,
        ..class("pair", Arrivals::Bursts, 2, 1_000, 24_000)
    },
    class("precious", Arrivals::Bursts, 1, 1_000, 30_000),
    // Its tasks die slowly enough for a new leader to find them.
    TaskClass { preemptible: true, grace_ms: 9_000, ..class("long", Arrivals::Endless, 2, 1_000, 36_000) },
    TaskClass { preemptible: true, ..class("short", Arrivals::Endless, 1, 500, 9_000) },
];

const WEB_CLASSES: [TaskClass; 1] =
    [TaskClass { service: true, ..class("frontend", Arrivals::Steady, 2, 1_000, 3_000_000_000) }];

const LARGE_CLASSES: [TaskClass; 2] = [
    class("huge", Arrivals::Bursts, 1, 3_500, 6_000),
    TaskClass { gang: true, ..class("wide", Arrivals::Bursts, 2, 3_000, 6_000) },
];

/// The hoarder is the last, so that a run can leave it out.
pub(crate) const TENANTS: [TenantSpec; 7] = [
    TenantSpec { role: BATCH_ROLE, conduct: Conduct::Cooperative, classes: &BATCH_CLASSES },
    TenantSpec { role: WEB_ROLE, conduct: Conduct::Cooperative, classes: &WEB_CLASSES },
    TenantSpec {
        role: RESEARCH_ROLE,
        conduct: Conduct::Cooperative,
        classes: &[class("model", Arrivals::Bursts, 2, 2_500, 9_000)],
    },
    TenantSpec { role: LARGE_ROLE, conduct: Conduct::Cooperative, classes: &LARGE_CLASSES },
    TenantSpec {
        role: SILENT_ROLE,
        conduct: Conduct::Silent,
        classes: &[class("plain", Arrivals::Steady, 2, 500, 6_000)],
    },
    TenantSpec {
        role: CARELESS_ROLE,
        conduct: Conduct::Careless,
        classes: &[class("unused", Arrivals::Endless, 1, 3_000, 3_000)],
    },
    TenantSpec { role: HOARDER_ROLE, conduct: Conduct::Hoarder, classes: &[] },
];

/// Returns the class with this name, or that of the task with this ID.
pub(crate) fn find_class(name_or_task_id: &str) -> Option<&'static TaskClass> {
    let name = name_or_task_id.split('.').next()?;
    TENANTS.iter().flat_map(|tenant| tenant.classes).find(|class| class.name == name)
}

impl TaskClass {
    pub(crate) fn time_limit_ms(&self) -> Option<u64> {
        (!self.service).then_some(self.max_run_ms + TIME_LIMIT_MARGIN_MS)
    }

    /// Returns the number of tasks that must start together.
    pub(crate) fn unit_size(&self) -> u64 {
        if self.gang { self.count.into() } else { 1 }
    }

    /// Returns the traits of a task. `launch` tells the gangs of the class apart.
    pub(crate) fn build_traits(&self, launch: usize) -> TaskTraits {
        let mut traits = TaskTraits::new(if self.service { Workload::Service } else { Workload::Batch });
        traits.preemptible = self.preemptible;
        traits.movable = self.service;
        traits.time_limit_ms = self.time_limit_ms();
        traits.priority = self.priority;
        traits.gang = self.gang.then(|| format!("{}.{launch}", self.name));
        traits.demand = Some(self.name.to_owned());
        traits
    }
}
