//! Tests that the headroom of a guarantee stays together.

use super::*;

fn count_offered_cpus(cluster: &mut Cluster, role: &'static str) -> u32 {
    let count =
        |offer: &v1::Offer| Resources::from_proto(&offer.resources).unwrap().scalar("cpus").to_f64() as u32;
    cluster.team(role).held.iter().map(count).sum()
}

#[test]
fn a_task_as_large_as_its_guarantee_starts_beside_a_waiting_array() {
    for (guarantee, task_cpus) in [(3, 2), (2, 4), (5, 3), (4, 1)] {
        let mut cluster = Cluster::new(&[5, 5, 5]);
        cluster.set_quota("owed", Some(f64::from(guarantee)), None);
        cluster.submit("other", batch("array", 20, task_cpus));
        // Long enough for the array to become the head of the queue.
        cluster.run(15_000);

        let fitting = 2 * (5 / task_cpus) + (5 - guarantee) / task_cpus;
        assert_eq!(cluster.running("array").len(), fitting as usize, "{guarantee} {task_cpus}");
        cluster.start("owed", batch("report", 1, guarantee));
        assert!(cluster.killed.is_empty());
    }
}

#[test]
fn scraps_come_together_as_tasks_end() {
    let mut cluster = Cluster::new(&[5, 5, 5]);
    cluster.submit("other", batch("array", 20, 2));
    cluster.run(2_000);
    cluster.set_quota("owed", Some(3.0), None);
    cluster.run(1_000);

    cluster.finish("array.3");
    cluster.run(15_000);
    cluster.start("owed", batch("report", 1, 3));
}

#[test]
fn ordinary_offers_leave_whole_agents_to_a_large_guarantee() {
    let mut cluster = Cluster::new(&[4, 4, 4, 4]);
    cluster.set_quota("owed", Some(7.0), None);
    cluster.team("other").conduct = Conduct::Holds;
    cluster.run(3_000);

    assert_eq!(count_offered_cpus(&mut cluster, "other"), 9);
    cluster.start("owed", batch("report", 1, 4));
    assert_eq!(count_offered_cpus(&mut cluster, "other"), 9, "nothing was rescinded");
}

#[test]
fn a_gang_that_fits_in_no_other_way_splits_a_piece() {
    let mut cluster = Cluster::new(&[5, 5, 5]);
    cluster.set_quota("owed", Some(3.0), None);
    cluster.start("other", batch("gang", 3, 4).gang());
}

#[test]
fn a_removed_guarantee_keeps_nothing() {
    let mut cluster = Cluster::new(&[5, 5]);
    cluster.set_quota("owed", Some(2.0), None);
    cluster.submit("other", batch("array", 2, 4));
    cluster.run(3_000);
    cluster.assert_waits("array", WaitReason::OtherGuarantees);

    cluster.set_quota("owed", None, None);
    cluster.run(3_000);
    assert_eq!(cluster.running("array").len(), 2);
}
