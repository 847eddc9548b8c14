//! The faults of a bad year: kills of single processes, and the [faults of hosts](crate::hosts::faults).

use std::fmt;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::framework;
use crate::hosts::faults::Fault;
use crate::hosts::matrix::ROWS;
use crate::hosts::{HostCluster, Pipeline, Server};

const PROCESSES: [Process; 6] = [
    Process::Leader,
    Process::Agent,
    Process::StreamDriver,
    Process::StreamExecutor,
    Process::JobDriver,
    Process::Scheduler,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Process {
    Leader,
    Agent,
    StreamDriver,
    StreamExecutor,
    JobDriver,
    /// That of the framework.
    Scheduler,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Incident {
    Kill(Process),
    Host(Fault),
}

/// Returns equally many kills, power cuts, reboots and broken hosts. No process is killed again, and no host broken in
/// the same way again, before all others have had their turn.
pub(super) fn draw(count: usize, random: &mut StdRng) -> Vec<Incident> {
    let mut processes = PROCESSES;
    processes.shuffle(random);
    let mut breakages: Vec<Fault> =
        ROWS.into_iter().filter(|fault| fault.short_resource().is_none()).collect();
    breakages.shuffle(random);

    let mut incidents = Vec::new();
    for turn in 0..count.div_ceil(4) {
        let mut round = [
            Incident::Kill(processes[turn % processes.len()]),
            Incident::Host(Fault::PowerCut),
            Incident::Host(Fault::Reboot),
            Incident::Host(breakages[turn % breakages.len()]),
        ];
        round.shuffle(random);
        incidents.extend(round);
    }
    incidents.truncate(count);
    incidents
}

impl Incident {
    pub(super) fn kind(self) -> &'static str {
        match self {
            Self::Kill(_) => "kill",
            Self::Host(Fault::PowerCut) => "power cut",
            Self::Host(Fault::Reboot) => "reboot",
            Self::Host(_) => "broken host",
        }
    }

    /// Returns the host of the process to kill, if only one has it, or else any host.
    pub(super) fn choose_victim(
        self,
        holders: &[(Process, usize)],
        cluster: &mut HostCluster,
        random: &mut StdRng,
    ) -> usize {
        let any = random.random_range(0..HostCluster::HOSTS);
        match self {
            Self::Kill(process) => {
                holders.iter().find(|(role, _host)| *role == process).map_or(any, |(_role, host)| *host)
            }
            Self::Host(fault) if fault.is_possible_on(&mut cluster.hosts[any]) => any,
            Self::Host(_) => (any + 1) % HostCluster::HOSTS,
        }
    }

    /// Returns how long the fault stays at least, because a workload may meet it only after some time.
    pub(super) fn min_hold(self) -> Duration {
        match self {
            Self::Kill(_) | Self::Host(Fault::PowerCut | Fault::Reboot) => Duration::from_secs(1),
            Self::Host(_) => Duration::from_secs(6),
        }
    }

    pub(super) async fn inject(
        self,
        pipeline: &mut Pipeline,
        victim: usize,
        random: &mut StdRng,
    ) -> anyhow::Result<()> {
        let host = &pipeline.cluster.hosts[victim];
        let subcommand = match self {
            Self::Host(fault) => return fault.inject(pipeline, victim, random).await,
            Self::Kill(Process::Leader) => return Server::Master.kill(host),
            Self::Kill(Process::Agent) => return Server::Agent.kill(host),
            Self::Kill(Process::StreamDriver) => "stream-driver",
            Self::Kill(Process::StreamExecutor) => "stream-executor",
            Self::Kill(Process::JobDriver) => "job-driver",
            Self::Kill(Process::Scheduler) => framework::SUBCOMMAND,
        };

        // It sees only the host's own processes. The anchors keep the pattern from matching itself.
        let pids = format!("grep -lsz '^{subcommand}$' /proc/[0-9]*/cmdline | cut -d/ -f3");
        host.run(&format!("kill -KILL $({pids})")).map(drop)
    }

    pub(super) async fn repair(self, cluster: &mut HostCluster, victim: usize) -> anyhow::Result<()> {
        match self {
            Self::Host(fault) => fault.repair(cluster, victim).await,
            Self::Kill(Process::Leader) => cluster.start_server(victim, Server::Master),
            Self::Kill(Process::Agent) => cluster.start_server(victim, Server::Agent),
            Self::Kill(_) => Ok(()),
        }
    }
}

impl fmt::Display for Incident {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill(process) => write!(formatter, "Killed{process:?}"),
            Self::Host(fault) => write!(formatter, "{fault:?}"),
        }
    }
}
