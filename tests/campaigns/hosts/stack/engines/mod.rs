//! Spark and Flink on separate hosts: a submitter without root runs a stream through a power cut of the leader's host
//! and one of the driver's, and its output is recounted.
//!
//! What the user types is in `scripts/`, which is read at run time.

mod gap;
pub mod join;
mod scenario;

use std::path::PathBuf;

pub use scenario::{HostFault, run, run_with_fault};
use tepui_testkit::{Prerequisite, require, require_found};

const SCRIPTS_DIR: &str = "tests/campaigns/hosts/stack/engines/scripts";

/// A stream, and how to follow its processes.
#[derive(Debug)]
pub struct Application {
    /// Also the name of its script.
    pub name: &'static str,
    /// The directory of `.ci/engines`.
    engine: &'static str,
    /// What else it needs of `.ci/engines --kafka --storage` and `.ci/java-image`.
    extras: &'static [&'static str],
    /// The agents then lack the engine.
    has_image: bool,
    /// The hosts of its executors or TaskManagers at the start, one for each.
    worker_hosts: &'static [usize],
    /// How the task IDs of those begin.
    worker_prefix: &'static str,
    /// What one logs once its driver knows it.
    worker_ready_text: &'static str,
    /// The lease for which a successor of the driver must wait, in seconds, or 0.
    exclusive_lease_secs: u64,
}

pub const DSTREAMS: Application = Application {
    name: "dstreams",
    engine: "spark4",
    extras: &[],
    has_image: false,
    worker_hosts: &[2],
    worker_prefix: "executor-",
    worker_ready_text: "Successfully registered with driver",
    exclusive_lease_secs: 30,
};

pub const STRUCTURED: Application = Application {
    name: "structured",
    extras: &["java-image.tar", "spark4-kafka"],
    has_image: true,
    ..DSTREAMS
};

pub const FLINK: Application = Application {
    name: "flink",
    engine: "flink",
    extras: &["flink-storage"],
    has_image: false,
    worker_hosts: &[0, 2],
    worker_prefix: "taskmanager-",
    worker_ready_text: "Successful registration at resource manager",
    exclusive_lease_secs: 0,
};

/// The directories of `.ci/engines` and `.ci/stack`.
#[derive(Debug)]
pub struct Installations {
    engines: PathBuf,
    stack: PathBuf,
}

impl Installations {
    /// Returns `None`, and reports a skip, if the application cannot run here.
    pub fn find(application: &Application) -> Option<Self> {
        Self::find_with(application.extras)
    }

    fn find_with(extras: &[&str]) -> Option<Self> {
        let find = |variable: &str| std::env::var_os(variable).map(PathBuf::from);
        let engines =
            require_found("the engines of .ci/engines in TEPUI_ENGINES_DIR", find("TEPUI_ENGINES_DIR"))?;
        let stack = require_found("the programs of .ci/stack in TEPUI_STACK_DIR", find("TEPUI_STACK_DIR"))?;

        let extras = Prerequisite::Probed {
            what: "the results of .ci/java-image and `.ci/engines --kafka --connectors --storage`",
            is_met: extras.iter().all(|name| engines.join(name).exists()),
        };
        (require(Prerequisite::SeparateHosts) && require(extras)).then_some(Self { engines, stack })
    }
}
