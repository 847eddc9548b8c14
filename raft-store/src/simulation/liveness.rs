//! Liveness tests: a fault stays in place, and the cluster must commit again, name the fault, and then keep its leader.

use std::time::Duration;

use tepui_testkit::{require_ci_tier, scale};

use super::Settings;
use super::faults::Fault as Injected;
use super::scenarios::run_for;
use super::tests::wait_until;
use super::world::World;
use crate::env::sim_context;
use crate::{ElectionKind, Fault, Health, RaftStore, Timing};

const FOREVER_MS: u64 = 3_600_000;
/// Time from a fault of the leader until its successor has committed a command.
const GIVE_WAY_MS: u64 = 4_300;
/// Requests cost most of the time of a run.
const REQUEST_INTERVAL_MS: u64 = 100;

struct Cluster {
    world: World,
    /// The first leader.
    leader: u64,
    standbys: Vec<u64>,
}

fn run_with(replicas: u64, timing: Timing, scenario: impl Fn(&mut Cluster)) {
    if !require_ci_tier() {
        return;
    }

    for seed in 1..=scale(1, 3) {
        println!("seed {seed}");
        let _context = sim_context::enter(seed, None);
        let mut world =
            World::new(seed, Settings { replicas: Some(replicas), clients: 1, ..Settings::default() });
        world.request_interval_ms = REQUEST_INTERVAL_MS;
        for replica in world.replicas.values_mut() {
            replica.timing = timing;
        }

        world.bootstrap().unwrap();
        wait_until(&mut world, "a healthy cluster", World::is_healthy).unwrap();
        let offset = world.rng.between(1_000, 1_500);
        run_for(&mut world, offset).unwrap();

        let (leader, _) = world.leading().pop_first().unwrap();
        let standbys = (1..=replicas).filter(|id| *id != leader).collect();
        scenario(&mut Cluster { world, leader, standbys });
    }
}

fn run(scenario: impl Fn(&mut Cluster)) {
    run_with(3, Timing::LAN, scenario);
}

impl Cluster {
    fn with_store<T>(&self, id: u64, call: impl FnOnce(&RaftStore) -> T) -> T {
        let process = self.world.replicas[&id].process.as_ref().unwrap();
        let _clock = process.enter();
        call(&process.store)
    }

    fn health(&self, id: u64) -> Health {
        self.with_store(id, RaftStore::health)
    }

    fn slow_down(&mut self, id: u64, sync_ms: u64) {
        self.world.start_fault(Injected::SlowDisk(id, sync_ms), FOREVER_MS);
    }

    /// Returns the replica that has replaced `former` and committed a command.
    #[track_caller]
    fn expect_successor(&mut self, former: u64, within_ms: u64) -> u64 {
        let start = self.world.now;
        let is_replaced = |world: &World| world.leading().keys().any(|id| *id != former);
        wait_until(&mut self.world, "a successor", is_replaced).unwrap();

        self.world.request_interval_ms = 1;
        let elected_at = self.world.now;
        let commits = |world: &World| world.last_ack_at > elected_at && world.leading().len() == 1;
        wait_until(&mut self.world, "a commit", commits).unwrap();
        self.world.request_interval_ms = REQUEST_INTERVAL_MS;

        assert!(self.world.now - start <= within_ms, "it took {} ms", self.world.now - start);
        self.world.leading().pop_first().unwrap().0
    }

    #[track_caller]
    fn expect_same_leader(&mut self, for_ms: u64) {
        let before = self.world.leading();
        run_for(&mut self.world, for_ms).unwrap();
        assert_eq!(before.len(), 1);
        assert_eq!(self.world.leading(), before);
    }

    #[track_caller]
    fn expect_faults(&self, observer: u64, expected: &[(u64, Fault)]) {
        let members = self.health(observer).members;
        let faults: Vec<_> = members.iter().filter_map(|(id, member)| Some((*id, member.fault?))).collect();
        assert_eq!(faults, expected, "as replica {observer} sees it");
    }

    #[track_caller]
    fn expect_to_give_way(&mut self, fault: Fault, within_ms: u64) {
        let successor = self.expect_successor(self.leader, within_ms);
        self.expect_same_leader(3_500);

        for id in self.world.replicas.keys() {
            self.expect_faults(*id, &[(self.leader, fault)]);
        }
        let kinds: Vec<_> = self.health(successor).elections.iter().map(|election| election.kind).collect();
        assert_eq!(kinds, [ElectionKind::Transfer]);
    }
}

#[test]
fn a_leader_in_a_black_hole_gives_way_and_is_cleared_after_the_repair() {
    for timing in [Timing::LAN, Timing::WAN].into_iter().take(scale(1, 2)) {
        run_with(3, timing, |cluster| {
            cluster.world.network.faults.black_holes.insert(cluster.leader);
            cluster.expect_to_give_way(Fault::LargePackets, GIVE_WAY_MS);
            let stall = cluster.health(cluster.standbys[0]).members[&cluster.leader].replication_stall;
            assert!(stall > Duration::from_secs(1), "{stall:?}");

            cluster.world.network.faults.black_holes.clear();
            cluster.expect_same_leader(3_500);
            cluster.expect_faults(cluster.standbys[0], &[]);
        });
    }
}

#[test]
fn a_leader_whose_disk_hangs_or_crawls_gives_way() {
    for sync_ms in [FOREVER_MS, 600] {
        run(|cluster| {
            cluster.slow_down(cluster.leader, sync_ms);
            cluster.expect_to_give_way(Fault::DiskStalled, GIVE_WAY_MS);
            assert_eq!(cluster.with_store(cluster.leader, RaftStore::status).role, "follower");
        });
    }
}

#[test]
fn a_failed_disk_of_the_application_moves_the_leader_and_is_remembered_after_its_exit() {
    run(|cluster| {
        cluster
            .with_store(cluster.leader, |store| store.report_disk(Duration::ZERO, Some(Fault::DiskFailed)));
        cluster.expect_to_give_way(Fault::DiskFailed, 500);

        cluster.world.crash(cluster.leader, FOREVER_MS);
        cluster.expect_same_leader(7_000);
        cluster.expect_faults(cluster.standbys[0], &[(cluster.leader, Fault::DiskFailed)]);
    });
}

#[test]
fn a_leader_whose_only_quorum_includes_a_hung_disk_gives_way() {
    run_with(5, Timing::LAN, |cluster| {
        cluster.slow_down(cluster.standbys[0], FOREVER_MS);
        for id in &cluster.standbys[1..3] {
            cluster.world.start_fault(Injected::Part(cluster.leader, *id), FOREVER_MS);
        }

        assert_eq!(cluster.expect_successor(cluster.leader, GIVE_WAY_MS), cluster.standbys[3]);
        cluster.expect_same_leader(3_500);
    });
}

#[test]
fn an_impaired_replica_does_not_win_the_next_election() {
    run_with(5, Timing::LAN, |cluster| {
        // The highest node ID would campaign first.
        let impaired = cluster.standbys[3];
        cluster.with_store(impaired, |store| store.report_disk(Duration::from_secs(5), None));
        cluster.expect_same_leader(1_000);

        cluster.world.crash(cluster.leader, FOREVER_MS);
        let successor = cluster.expect_successor(cluster.leader, 1_000);
        assert_ne!(successor, impaired);
        assert_eq!(cluster.health(successor).elections.len(), 1);
    });
}

#[test]
fn the_election_after_a_long_pause_of_the_leader_is_not_blamed_on_the_timers() {
    run(|cluster| {
        cluster.world.start_fault(Injected::Pause(cluster.leader), FOREVER_MS);
        run_for(&mut cluster.world, 5_000).unwrap();

        for id in &cluster.standbys {
            let latest = cluster.health(*id).elections.pop().unwrap();
            assert_eq!(latest.kind, ElectionKind::Outage);
        }
    });
}

#[test]
fn a_standby_replaces_a_leader_that_does_not_give_way() {
    run(|cluster| {
        cluster.world.network.earlier_release = Some(cluster.leader);
        cluster.world.network.faults.black_holes.insert(cluster.leader);
        cluster.expect_successor(cluster.leader, GIVE_WAY_MS + 1_000);
        cluster.expect_same_leader(3_500);
    });
}

#[test]
fn complaints_about_every_leader_do_not_move_the_leadership_in_a_circle() {
    run(|cluster| {
        cluster.with_store(cluster.standbys[0], RaftStore::replace_leader);
        let second = cluster.expect_successor(cluster.leader, 1_000);
        cluster.expect_same_leader(1_000);

        cluster.with_store(second, RaftStore::replace_leader);
        let third = cluster.expect_successor(second, 200);
        assert_ne!(third, cluster.leader);
        cluster.expect_same_leader(1_000);

        cluster.with_store(third, RaftStore::replace_leader);
        cluster.expect_same_leader(2_000);

        // The other two are still better than a leader that cannot commit.
        cluster.world.network.faults.black_holes.insert(third);
        cluster.expect_successor(third, GIVE_WAY_MS);
    });
}

#[test]
fn a_disk_pause_of_two_seconds_moves_nothing() {
    run(|cluster| {
        for _ in 0..2 {
            cluster.slow_down(cluster.leader, 2_000);
            cluster.expect_same_leader(1_900);
            cluster.slow_down(cluster.leader, 0);
            cluster.expect_same_leader(600);
            cluster.expect_faults(cluster.leader, &[]);
        }
    });
}

#[test]
fn a_fault_that_all_replicas_share_moves_nothing() {
    let latencies = [(3_500, 1_000), (600, 200), (FOREVER_MS, FOREVER_MS)];
    for (leader_ms, standby_ms) in latencies.into_iter().take(scale(1, 3)) {
        run(|cluster| {
            for id in 1..=3 {
                cluster.slow_down(id, if id == cluster.leader { leader_ms } else { standby_ms });
            }
            cluster.expect_same_leader(8_000);
        });
    }

    run(|cluster| {
        cluster.world.network.faults.black_holes.extend(1..=3);
        cluster.expect_same_leader(7_000);
    });
}

#[test]
fn a_fault_of_a_standby_is_named_and_moves_nothing() {
    let faults = [Fault::Partitioned, Fault::Stopped, Fault::Silent, Fault::DiskStalled, Fault::LargePackets];
    for fault in faults.into_iter().take(scale(2, 5)) {
        run(|cluster| {
            let standby = cluster.standbys[0];
            match fault {
                Fault::DiskStalled => cluster.slow_down(standby, FOREVER_MS),
                Fault::LargePackets => cluster.world.network.faults.black_holes.extend([standby]),
                Fault::Partitioned => {
                    cluster.world.start_fault(Injected::Part(cluster.leader, standby), FOREVER_MS)
                }
                Fault::Stopped => cluster.world.crash(standby, FOREVER_MS),
                _ => cluster.world.start_fault(Injected::Pause(standby), FOREVER_MS),
            }

            cluster.expect_same_leader(7_000);
            cluster.expect_faults(cluster.leader, &[(standby, fault)]);
        });
    }
}

#[test]
fn distant_replicas_keep_their_leader_and_replace_a_dead_one() {
    for (timing, round_trip_ms) in [(Timing::LAN, 30), (Timing::WAN, 200)] {
        run_with(3, timing, |cluster| {
            cluster.world.network.faults.distance_ms = round_trip_ms / 2;
            cluster.expect_same_leader(4_000);
            assert!(cluster.world.now - cluster.world.last_ack_at < 1_000);

            // Entries would stand in for heartbeats.
            cluster.world.request_interval_ms = FOREVER_MS;
            cluster.expect_same_leader(4_000);

            let measured = cluster.health(cluster.leader).members[&cluster.standbys[0]].round_trip.unwrap();
            assert!((Duration::from_millis(round_trip_ms)..timing.max_round_trip()).contains(&measured));

            cluster.world.crash(cluster.leader, FOREVER_MS);
            cluster.expect_successor(cluster.leader, 5 * timing.election_max_ms);
        });
    }
}
