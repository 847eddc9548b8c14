//! Registry tests for weights and quotas: validation, limits and atomic updates.

use std::collections::BTreeMap;

use super::*;
use crate::registry::RejectReason;

fn quota(role: &str, guarantee: u64, limit: u64) -> QuotaRecord {
    let amounts = |amount| BTreeMap::from([("cpus".to_owned(), amount)]);
    QuotaRecord { role: role.to_owned(), guarantees: amounts(guarantee), limits: amounts(limit) }
}

impl Fixture {
    fn set_quotas(&mut self, quotas: Vec<QuotaRecord>, capacity: Option<u64>) -> Outcome {
        let capacity = capacity.map(|cpus| Capacity { amounts: BTreeMap::from([("cpus".to_owned(), cpus)]) });
        self.apply(Operation::SetQuotas(SetQuotas { quotas, capacity }))
    }
}

#[test]
fn one_invalid_role_rejects_the_whole_update() {
    let mut fixture = Fixture::new();
    let outcome = fixture.set_quotas(vec![quota("a", 1, 2), quota("b/c", 1, 2)], None);
    assert_eq!(outcome, Outcome::Rejected(RejectReason::Malformed));
    assert!(fixture.registry.quotas.is_empty() && fixture.changes.is_empty());
    let weight = |role: &str, weight| WeightRecord { role: role.to_owned(), weight };
    let weights = vec![weight("a", 2.0), weight("b", 0.0)];
    let outcome = fixture.apply(Operation::SetWeights(SetWeights { weights }));
    assert_eq!(outcome, Outcome::Rejected(RejectReason::Malformed));
    assert!(fixture.registry.weights.is_empty());
}

#[test]
fn guarantees_are_summed_when_they_are_applied() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.set_quotas(vec![quota("a", 3, 9)], Some(5)), Outcome::Done);
    assert_eq!(fixture.changes, [Change::Cluster]);
    let rejected = Outcome::Rejected(RejectReason::Overcommitted);
    assert_eq!(fixture.set_quotas(vec![quota("b", 3, 9)], Some(5)), rejected);
    assert_eq!(fixture.set_quotas(vec![quota("a", 2, 9), quota("b", 3, 9)], Some(5)), Outcome::Done);
    // Without a capacity (a forced update), guarantees may exceed the cluster's resources.
    assert_eq!(fixture.set_quotas(vec![quota("c", 100, 100)], None), Outcome::Done);
}

#[test]
fn a_quota_without_amounts_is_removed() {
    let mut fixture = Fixture::new();
    fixture.set_quotas(vec![quota("a", 1, 2)], None);
    fixture.set_quotas(vec![QuotaRecord { role: "a".to_owned(), ..Default::default() }], None);
    assert!(fixture.registry.quotas.is_empty());
}
