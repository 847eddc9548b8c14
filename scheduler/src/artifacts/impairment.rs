//! Refusal of artifact requests by an impaired master. Clients try one master after another, so a prompt refusal spares
//! them a timeout.

use std::time::Duration;

use tepui_raft_store::{Fault, Health, NodeId};

use super::{ArtifactError, ArtifactStore};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// With fewer voters, every upload needs this master.
const MIN_VOTERS: usize = 3;

impl ArtifactStore {
    /// Resolves, possibly at once, when requests are better served by the other masters.
    pub(crate) async fn wait_for_impairment(&self) -> ArtifactError {
        loop {
            let members = self.replica.members().borrow().list.clone();
            let voters: Vec<_> =
                members.iter().filter(|(_, member)| member.voter).map(|(id, _)| *id).collect();

            if let Some(fault) = find_sole_fault(&self.replica.health(), self.node_id, &voters) {
                return ArtifactError::Unavailable(format!(
                    "use another master than {}: {fault}",
                    self.node_id
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns a fault that makes this master's transfers hang, if the other voters have none.
fn find_sole_fault(health: &Health, me: NodeId, voters: &[NodeId]) -> Option<Fault> {
    let fault = health.members.get(&me)?.fault?;
    let is_healthy = |id: &NodeId| health.members.get(id).is_some_and(|member| member.fault.is_none());
    let others_suffice = voters.len() >= MIN_VOTERS && voters.iter().all(|id| *id == me || is_healthy(id));

    (others_suffice && matches!(fault, Fault::DiskStalled | Fault::LargePackets)).then_some(fault)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_among(faults: &[Option<Fault>]) -> Option<Fault> {
        let mut health = Health::default();
        for (id, fault) in (1..).zip(faults) {
            health.members.entry(id).or_default().fault = *fault;
        }
        find_sole_fault(&health, 1, &Vec::from_iter(health.members.keys().copied()))
    }

    #[test]
    fn a_master_refuses_only_if_the_others_can_do_without_it() {
        let stalled = Some(Fault::DiskStalled);
        assert_eq!(find_among(&[stalled, None, None]), stalled);
        assert_eq!(find_among(&[stalled, None, Some(Fault::Stopped)]), None);
        assert_eq!(find_among(&[stalled, None]), None);
        assert_eq!(find_among(&[Some(Fault::DiskFull), None, None]), None);
    }
}
