//! Fault catalog of the campaign, and the seeded random choice of each cycle's fault. `inject.rs` injects them.

use std::fmt;
use std::time::Duration;

use rand::RngExt;

/// One fault. A follower is identified by its index among the non-leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// SIGKILL to the leader.
    KillLeader,
    /// SIGKILL to a follower.
    KillFollower(usize),
    /// SIGSTOP to the leader, for this duration.
    PauseLeader(Duration),
    PauseFollower(usize, Duration),
    /// SIGKILL to the driver.
    KillDriver,
    /// SIGTERM to the leader.
    StopLeader,
    /// SIGKILL to the stream's driver.
    KillStream,
    /// SIGKILL to one of the stream's executors.
    KillExecutor,
    /// SIGKILL to an agent, which restarts after this duration. Its tasks keep running.
    KillAgent(usize, Duration),
    /// SIGSTOP to an agent. Its tasks keep running.
    PauseAgent(usize, Duration),
    /// The leader is partitioned from the other masters for this duration, but not from agents, frameworks and drivers.
    CutLeader(Direction, Duration),
    /// The leader is partitioned from one follower.
    CutFollower(usize, Direction, Duration),
    /// An agent and its tasks are partitioned from all masters.
    CutAgent(usize, Direction, Duration),
    /// Clients are partitioned from the leader, which keeps its leadership.
    CutClients(Duration),
    /// Links go down briefly, one after another.
    Flap(Duration),
    /// Packet loss on all links between servers.
    Lossy(Duration),
    /// Added latency between the leader and the other masters, in both directions.
    SlowLeader(Duration),
    /// The link from the leader to a follower is throttled to a few bytes at a time.
    DripFollower(usize, Duration),
    /// The small disk of the last master fills up.
    FullDisk(Duration),
    /// The leader runs out of file descriptors.
    FewFiles(Duration),
    /// A follower's files are corrupted while it is down. It must fail to start; the files are then restored, as an
    /// operator would do.
    DamagedFollower(usize),
    /// A host's wall clock jumps by this many hours and later back. Hosts are numbered masters first, then agents.
    ClockJump(usize, i32, Duration),
    /// All masters are restarted, one at a time.
    RollingRestart,
    /// All masters are killed at once and restarted.
    FullRestart,
    /// Leadership is transferred to a follower.
    MoveLead(usize),
    /// A follower loses its disk. Its node ID is removed, and it rejoins under a new one.
    ReplaceFollower(usize),
    /// The leader is removed from the cluster and rejoins as a new member.
    ReplaceLeader,
    /// A follower is replaced, and the leader is killed this long after the replacement starts.
    ReplaceInTurmoil(usize, Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    Both,
    /// Outgoing traffic only.
    Out,
    /// Incoming traffic only.
    In,
}

/// The cluster's size and the optional facilities that are available, which together determine the possible faults.
#[derive(Clone, Copy, Debug)]
pub(super) struct FaultScope {
    pub(super) masters: usize,
    pub(super) agents: usize,
    pub(super) small_disk: bool,
    pub(super) clocks: bool,
    pub(super) stream: bool,
}

impl Fault {
    /// Picks a random fault, weighted toward faults of the leader and the driver.
    pub(super) fn random(rng: &mut impl RngExt, scope: FaultScope) -> Self {
        let mut span = |min: u64, max: u64| Duration::from_millis(rng.random_range(min..=max));
        let (pause, downtime, cut, long) =
            (span(500, 3_000), span(50, 1_000), span(500, 4_000), span(2_000, 6_000));
        let follower = rng.random_range(0..scope.masters.max(2) - 1);
        let agent = rng.random_range(0..scope.agents);
        let direction = [Direction::Both, Direction::Out, Direction::In][rng.random_range(0..3)];
        let host = rng.random_range(0..scope.masters + scope.agents);
        let hours = [-24 * 30, -1, 1, 24 * 400][rng.random_range(0..4)];
        let choices = [
            (6, Fault::KillLeader),
            (2, Fault::KillFollower(follower)),
            (4, Fault::PauseLeader(pause)),
            (1, Fault::PauseFollower(follower, pause)),
            (4, Fault::KillDriver),
            (if scope.stream { 2 } else { 0 }, Fault::KillStream),
            (if scope.stream { 2 } else { 0 }, Fault::KillExecutor),
            (2, Fault::StopLeader),
            (2, Fault::KillAgent(agent, downtime)),
            (1, Fault::PauseAgent(agent, pause)),
            (6, Fault::CutLeader(direction, cut)),
            (2, Fault::CutFollower(follower, direction, cut)),
            (2, Fault::CutAgent(agent, direction, cut)),
            (1, Fault::CutClients(cut)),
            (2, Fault::Flap(long)),
            (2, Fault::Lossy(long)),
            (2, Fault::SlowLeader(cut)),
            (1, Fault::DripFollower(follower, cut)),
            (if scope.small_disk { 2 } else { 0 }, Fault::FullDisk(cut)),
            (1, Fault::FewFiles(cut)),
            (1, Fault::DamagedFollower(follower)),
            (if scope.clocks { 2 } else { 0 }, Fault::ClockJump(host, hours, cut)),
            (1, Fault::RollingRestart),
            (1, Fault::FullRestart),
            (3, Fault::MoveLead(follower)),
            (2, Fault::ReplaceFollower(follower)),
            (1, Fault::ReplaceLeader),
            (2, Fault::ReplaceInTurmoil(follower, downtime)),
        ];
        let total: u32 = choices.iter().map(|(weight, _)| weight).sum();
        let mut ticket = rng.random_range(0..total);
        for (weight, fault) in choices {
            match ticket.checked_sub(weight) {
                Some(rest) => ticket = rest,
                None => return fault,
            }
        }
        Fault::KillLeader
    }

    /// Returns the name of the fault's kind, which figures, `--only` and `--sum` files use.
    pub fn kind(self) -> &'static str {
        match self {
            Fault::KillLeader => "leader kill -9",
            Fault::KillFollower(_) => "follower kill -9",
            Fault::PauseLeader(_) => "leader SIGSTOP",
            Fault::PauseFollower(..) => "follower SIGSTOP",
            Fault::KillDriver => "driver kill -9",
            Fault::KillStream => "stream driver kill -9",
            Fault::KillExecutor => "stream executor kill -9",
            Fault::StopLeader => "leader SIGTERM",
            Fault::KillAgent(..) => "agent kill -9",
            Fault::PauseAgent(..) => "agent SIGSTOP",
            Fault::CutLeader(Direction::Both, _) => "leader cut off",
            Fault::CutLeader(Direction::Out, _) => "leader mute",
            Fault::CutLeader(Direction::In, _) => "leader deaf",
            Fault::CutFollower(_, Direction::Both, _) => "leader cut off from one follower",
            Fault::CutFollower(_, Direction::Out, _) => "follower mute to the leader",
            Fault::CutFollower(_, Direction::In, _) => "follower deaf to the leader",
            Fault::CutAgent(_, Direction::Both, _) => "agent cut off",
            Fault::CutAgent(_, Direction::Out, _) => "agent mute",
            Fault::CutAgent(_, Direction::In, _) => "agent deaf",
            Fault::CutClients(_) => "clients cut off from the leader",
            Fault::Flap(_) => "links interrupted in turn",
            Fault::Lossy(_) => "packets lost",
            Fault::SlowLeader(_) => "leader slow",
            Fault::DripFollower(..) => "slow drip to a follower",
            Fault::FullDisk(_) => "disk full",
            Fault::FewFiles(_) => "leader out of file handles",
            Fault::DamagedFollower(_) => "follower's files corrupted",
            Fault::ClockJump(..) => "wall clock jumps",
            Fault::RollingRestart => "rolling restart",
            Fault::FullRestart => "all masters kill -9",
            Fault::MoveLead(_) => "leadership moved",
            Fault::ReplaceFollower(_) => "follower replaced",
            Fault::ReplaceLeader => "leader replaced",
            Fault::ReplaceInTurmoil(..) => "leader kill -9 while a master joins",
        }
    }

    /// Returns the fault's duration, or `None` for a one-time fault.
    pub(super) fn duration(self) -> Option<Duration> {
        match self {
            Fault::PauseLeader(span)
            | Fault::PauseFollower(_, span)
            | Fault::KillAgent(_, span)
            | Fault::PauseAgent(_, span)
            | Fault::CutLeader(_, span)
            | Fault::CutFollower(_, _, span)
            | Fault::CutAgent(_, _, span)
            | Fault::CutClients(span)
            | Fault::Flap(span)
            | Fault::Lossy(span)
            | Fault::SlowLeader(span)
            | Fault::DripFollower(_, span)
            | Fault::FullDisk(span)
            | Fault::FewFiles(span)
            | Fault::ClockJump(_, _, span) => Some(span),
            Fault::KillLeader
            | Fault::KillFollower(_)
            | Fault::KillDriver
            | Fault::KillStream
            | Fault::KillExecutor
            | Fault::StopLeader
            | Fault::DamagedFollower(_)
            | Fault::RollingRestart
            | Fault::FullRestart
            | Fault::MoveLead(_)
            | Fault::ReplaceFollower(_)
            | Fault::ReplaceLeader
            | Fault::ReplaceInTurmoil(..) => None,
        }
    }

    /// Returns whether recovery is measured by the stream's progress rather than by a register write.
    pub(super) fn targets_stream(self) -> bool {
        matches!(self, Fault::KillStream | Fault::KillExecutor)
    }

    pub(super) fn allows_master_exit(self) -> bool {
        matches!(self, Fault::FullDisk(_) | Fault::FewFiles(_))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())?;
        match self {
            Fault::ClockJump(host, hours, _) => write!(f, " ({hours} h at host {})", host + 1)?,
            Fault::KillAgent(index, _) | Fault::PauseAgent(index, _) | Fault::CutAgent(index, ..) => {
                write!(f, " ({})", index + 1)?;
            }
            _alone => {}
        }
        self.duration().map_or(Ok(()), |span| write!(f, " for {} ms", span.as_millis()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn random_faults(seed: u64, available: bool) -> Vec<Fault> {
        let mut rng = StdRng::seed_from_u64(seed);
        let scope =
            FaultScope { masters: 3, agents: 2, small_disk: available, clocks: available, stream: available };
        (0..1_000).map(|_| Fault::random(&mut rng, scope)).collect()
    }

    #[test]
    fn the_same_seed_gives_the_same_faults_and_all_kinds_occur() {
        assert_eq!(random_faults(7, true), random_faults(7, true));
        assert_ne!(random_faults(7, true), random_faults(8, true));
        let kinds =
            |available| random_faults(7, available).into_iter().map(Fault::kind).collect::<BTreeSet<&str>>();
        assert_eq!(kinds(true).len(), 34, "{:?}", kinds(true));
        assert_eq!(kinds(false).len(), 30, "disk, clock and stream faults must be left out");
    }
}
