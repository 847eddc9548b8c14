//! The faults of the host campaign. A new fault needs an injection, a repair and a place in [`FAULT_MIX`] or in the
//! [matrix](super::matrix); the [oracles](super::oracles) are the same for all.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tepui_testkit::hosts::{FileSystem, Host};

use super::{HostCluster, Pipeline, Server};

const SLOW_WRITES_PER_SECOND: u32 = 5;
const BLACK_HOLE_MTU: u16 = 1400;
const LOSS_PERCENT: u8 = 20;
/// The offered and the internal ports.
const TASK_PORTS: &str = "31000-32767";
/// About the cost of a dead first resolver.
const NAME_DELAY: Duration = Duration::from_millis(4_500);
const CLOCK_ERROR_SECONDS: i64 = 2 * 3600;
/// Sees only the host's own processes. Some may have exited before they get the signal.
const PAUSE_TASKS: &str = "
    grep -lsz ^MESOS_EXECUTOR_ID= /proc/[0-9]*/environ | cut -d/ -f3 > /run/paused
    test -s /run/paused
    kill -STOP $(cat /run/paused) || true";
const RESUME_TASKS: &str = "kill -CONT $(cat /run/paused) || true";
/// What a host that is short of memory has left besides that of its servers. No driver fits into it.
const MEMORY_BESIDE_SERVERS_BYTES: u64 = 48 << 20;
/// Standard input, output and error.
const FEW_DESCRIPTORS: u32 = 3;
/// Takes most of the drive at once, and the rest at 300 MiB a second. Allocated space costs the machine none.
const DISK_FILLER: &str = "
    name = 'filler'
    kind = 'service'
    role = 'vault'
    resources.disk = '100MiB'
    command = '''
        fallocate -l $(( $(df --output=avail -k . | tail -n 1) - 2097152 ))KiB most || true
        while sleep 0.1; do fallocate -l 32MiB $(mktemp -p .) || true; done'''";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    PowerCut,
    /// The power returns whether or not the cluster has noticed.
    Reboot,
    Unplugged,
    /// The host loses the other two, but still reaches the sender and the database.
    Partition,
    /// Packets from the host to one other are lost for some seconds.
    OneWayLink,
    WipedDisk,
    /// All hosts lose power at once.
    Blackout,
    FullDisk,
    HungDisk,
    FailedDisk,
    /// The host boots from a snapshot that lacks acknowledged writes.
    OldSnapshot,
    /// The host boots without its drive.
    MissingDisk,
    /// The host boots with a flipped bit in its Raft guard, its agent's journal and each WAL.
    FlippedBits,
    SlowDisk,
    ReadOnlyDisk,
    /// The host sends to the other two, but receives nothing from them.
    OneWayPartition,
    /// The host loses only the leader's host. If it leads, it loses the stream driver's, or else any other.
    PartialPartition,
    /// Large packets are lost.
    BlackHole,
    PacketLoss,
    /// A firewall closes the ports of the servers and of the tasks.
    ClosedPorts,
    ClosedTaskPorts,
    SlowNames,
    ClockAhead,
    ClockBehind,
    PausedHost,
    PausedMaster,
    /// Drivers, receivers and services stop, while their agent runs.
    PausedTasks,
    /// Something other than a task takes the memory.
    NoMemory,
    NoProcessIds,
    /// The master and the agent can open no file and no socket.
    NoDescriptors,
    NoEphemeralPorts,
    /// A service grows its sandbox without end, also after each restart.
    FillingTask,
}

/// The campaign repeats these, each time in a seeded order.
pub(super) const FAULT_MIX: &[Fault] = &[
    Fault::PowerCut,
    Fault::PowerCut,
    Fault::Reboot,
    Fault::Unplugged,
    Fault::Partition,
    Fault::Partition,
    Fault::OneWayLink,
    Fault::WipedDisk,
    Fault::WipedDisk,
    Fault::Blackout,
    Fault::FullDisk,
    Fault::HungDisk,
    Fault::FailedDisk,
    Fault::OldSnapshot,
    Fault::MissingDisk,
    Fault::FlippedBits,
];

impl Fault {
    /// Returns whether the fault stays in place until [`Self::repair`], so that the status must report it.
    pub(super) fn is_lasting(self) -> bool {
        !matches!(
            self,
            Self::Reboot | Self::OneWayLink | Self::Blackout | Self::OldSnapshot | Self::FlippedBits
        )
    }

    /// Returns whether retransmissions, cached names or restarts may leave nothing to report. The status must then
    /// name the host only if work stops.
    pub(super) fn may_be_absorbed(self) -> bool {
        matches!(self, Self::PacketLoss | Self::SlowNames | Self::PausedTasks)
    }

    /// Returns the resource that the status must name as the `cause`.
    pub(super) fn short_resource(self) -> Option<&'static str> {
        match self {
            Self::NoMemory => Some("memory"),
            Self::NoProcessIds => Some("process_ids"),
            Self::NoDescriptors => Some("descriptors"),
            Self::NoEphemeralPorts => Some("ephemeral_ports"),
            Self::FillingTask => Some("disk"),
            _ => None,
        }
    }

    pub(super) fn is_possible_on(self, host: &mut Host) -> bool {
        self != Self::ReadOnlyDisk || host.drive().is_ok_and(|drive| drive.file_system() == FileSystem::Ext4)
    }

    pub(super) async fn inject(
        self,
        pipeline: &mut Pipeline,
        victim: usize,
        random: &mut StdRng,
    ) -> anyhow::Result<()> {
        let outage = Duration::from_millis(random.random_range(0..3_000));
        let mut peers = [1, 2].map(|offset| (victim + offset) % HostCluster::HOSTS);
        peers.shuffle(random);

        let hosts = &mut pipeline.cluster.hosts;
        match self {
            Self::PowerCut => hosts[victim].power_off(),
            Self::Reboot => {
                hosts[victim].power_off()?;
                tokio::time::sleep(outage).await;
                hosts[victim].power_on()
            }
            Self::Unplugged => hosts[victim].unplug(),
            Self::Partition => peers.into_iter().try_for_each(|peer| {
                hosts[victim].drop_packets_to(&hosts[peer])?;
                hosts[peer].drop_packets_to(&hosts[victim])
            }),
            Self::OneWayLink => {
                hosts[victim].drop_packets_to(&hosts[peers[0]])?;
                tokio::time::sleep(2 * outage).await;
                hosts[victim].heal()
            }
            Self::WipedDisk => {
                hosts[victim].power_off()?;
                hosts[victim].wipe()
            }
            Self::Blackout => {
                Host::power_off_all(hosts)?;
                hosts[peers[0]].power_on()?;
                hosts[peers[1]].power_on()?;
                tokio::time::sleep(outage).await;
                hosts[victim].power_on()
            }
            Self::FullDisk => hosts[victim].drive()?.fill(),
            Self::HungDisk => hosts[victim].drive()?.hang(),
            Self::FailedDisk => hosts[victim].drive()?.fail(),
            Self::OldSnapshot => roll_back(pipeline, victim).await,
            Self::MissingDisk => {
                hosts[victim].power_off()?;
                hosts[victim].drive()?.detach()?;
                hosts[victim].power_on()
            }
            Self::FlippedBits => flip_bits(&mut hosts[victim], random),
            Self::SlowDisk => hosts[victim].throttle_drive(Some(SLOW_WRITES_PER_SECOND)),
            Self::ReadOnlyDisk => hosts[victim].drive()?.turn_read_only(),
            Self::OneWayPartition => {
                peers.into_iter().try_for_each(|peer| hosts[peer].drop_packets_to(&hosts[victim]))
            }
            Self::PartialPartition => cut_one_link(pipeline, victim, peers[0]).await,
            Self::BlackHole => hosts[victim].drop_packets_above(BLACK_HOLE_MTU),
            Self::PacketLoss => hosts[victim].lose_packets(LOSS_PERCENT),
            Self::ClosedPorts => hosts[victim].close_ports(&format!("5050, 5051, 5060, {TASK_PORTS}")),
            Self::ClosedTaskPorts => hosts[victim].close_ports(TASK_PORTS),
            Self::SlowNames => hosts[victim].delay_names(NAME_DELAY),
            Self::ClockAhead => hosts[victim].set_clock(CLOCK_ERROR_SECONDS),
            Self::ClockBehind => hosts[victim].set_clock(-CLOCK_ERROR_SECONDS),
            Self::PausedHost => hosts[victim].pause(),
            Self::PausedMaster => Server::Master.signal(&hosts[victim], "STOP"),
            Self::PausedTasks => hosts[victim].run(PAUSE_TASKS).map(drop),
            Self::NoMemory => take_memory(&hosts[victim]),
            Self::NoProcessIds => hosts[victim].take_process_ids(),
            Self::NoDescriptors => limit_descriptors(&hosts[victim], Some(FEW_DESCRIPTORS)),
            Self::NoEphemeralPorts => hosts[victim].take_ephemeral_ports(),
            Self::FillingTask => {
                let constraint = format!("constraints = ['hostname == {}']", hosts[victim].ip());
                pipeline.cluster.run_job(&format!("{DISK_FILLER}\n{constraint}"))
            }
        }
    }

    /// Does what an operator does to the hardware.
    pub(super) async fn repair(self, cluster: &mut HostCluster, victim: usize) -> anyhow::Result<()> {
        let host = &mut cluster.hosts[victim];
        match self {
            Self::PowerCut => host.power_on(),
            Self::Unplugged | Self::Partition | Self::OneWayPartition | Self::PartialPartition => {
                cluster.hosts.iter().try_for_each(Host::heal)
            }
            Self::WipedDisk => cluster.replace_host(victim).await,
            Self::FullDisk => host.drive()?.free_space(),
            Self::HungDisk => host.drive()?.resume(),
            Self::MissingDisk => attach_drive(cluster, victim).await,
            Self::BlackHole | Self::PacketLoss | Self::ClosedPorts | Self::ClosedTaskPorts => host.heal(),
            Self::SlowDisk => host.throttle_drive(None),
            Self::SlowNames => host.delay_names(Duration::ZERO),
            Self::ClockAhead | Self::ClockBehind => host.set_clock(0),
            Self::PausedHost => host.resume(),
            Self::PausedMaster => Server::Master.signal(host, "CONT"),
            Self::PausedTasks => host.run(RESUME_TASKS).map(drop),
            Self::NoMemory => host.release_memory(),
            Self::NoProcessIds => host.release_process_ids(),
            Self::NoDescriptors => limit_descriptors(host, None),
            Self::NoEphemeralPorts => host.release_ephemeral_ports(),
            Self::FillingTask => cluster.cli("job stop filler --purge --yes --wait").map(drop),
            Self::FailedDisk | Self::ReadOnlyDisk => {
                host.power_off()?;
                host.power_on()
            }
            Self::Reboot | Self::OneWayLink | Self::Blackout | Self::OldSnapshot | Self::FlippedBits => {
                Ok(())
            }
        }
    }
}

fn take_memory(host: &Host) -> anyhow::Result<()> {
    let servers_bytes = Server::Master.measure_memory(host)? + Server::Agent.measure_memory(host)?;
    host.take_memory(servers_bytes + MEMORY_BESIDE_SERVERS_BYTES)
}

fn limit_descriptors(host: &Host, limit: Option<u32>) -> anyhow::Result<()> {
    Server::Master.limit_descriptors(host, limit)?;
    Server::Agent.limit_descriptors(host, limit)
}

async fn cut_one_link(pipeline: &Pipeline, victim: usize, any_peer: usize) -> anyhow::Result<()> {
    let preferred = [pipeline.cluster.find_leader().await?, pipeline.find_driver().await?];
    let peer = preferred.into_iter().find(|&host| host != victim).unwrap_or(any_peer);

    let hosts = &pipeline.cluster.hosts;
    hosts[victim].drop_packets_to(&hosts[peer])?;
    hosts[peer].drop_packets_to(&hosts[victim])
}

async fn roll_back(pipeline: &mut Pipeline, victim: usize) -> anyhow::Result<()> {
    let snapshot = pipeline.cluster.hosts[victim].drive()?.snapshot()?;
    pipeline.wait_for_new_records().await?;
    pipeline.wait_until_healthy().await?;

    let host = &mut pipeline.cluster.hosts[victim];
    host.power_off()?;
    host.drive()?.restore(&snapshot)?;
    host.power_on()
}

/// Without its drive, the host may have registered as another agent, which is then marked gone.
async fn attach_drive(cluster: &mut HostCluster, victim: usize) -> anyhow::Result<()> {
    let host = &mut cluster.hosts[victim];
    host.power_off()?;
    host.drive()?.attach()?;
    host.power_on()?;

    let agents = cluster.operator.get_agents().await?.agents;
    for id in agents.into_iter().filter_map(|agent| agent.agent_info?.id) {
        if !cluster.agent_ids.contains(&id) {
            cluster.cli(&format!("agents gone {}", id.value()))?;
        }
    }
    Ok(())
}

fn flip_bits(host: &mut Host, random: &mut StdRng) -> anyhow::Result<()> {
    let files = host.run("cd /var/lib; ls tepui/master/raft/*guard* tepui/agent/meta/journal")?;
    let wals = host.run("cd /var/lib; find tepui/received -name '*.log' || true")?;
    host.power_off()?;

    let position: u64 = random.random();
    for path in files.lines().chain(wals.lines()) {
        // A WAL may have been deleted since it was listed.
        let size = host.path(&format!("/var/lib/{path}")).metadata().map_or(0, |metadata| metadata.len());
        if size > 0 {
            host.drive()?.flip_bit(path, position % size)?;
        }
    }
    host.power_on()
}
