//! Resource selection for executors and drivers.

use tepui_proto::placement::find_owner;
use tepui_proto::resources::{Amount, Identity, Millis, Resources};
use tepui_sdk::v1;

/// Takes the resources of one process from `offered`, or returns `None` if they do not fit. Reserved and unreserved
/// resources are treated alike; revocable ones, and those that a service instance owns, are never used.
pub(super) fn take(offered: &Resources, cpus: f64, mem_mib: u64) -> Option<Resources> {
    let mut taken = Resources::new();
    let mem = Millis(i64::try_from(mem_mib).ok()?.checked_mul(1000)?);

    for (name, wanted) in [("cpus", Millis::from_f64(cpus)?), ("mem", mem)] {
        let mut left = wanted;
        for (identity, amount) in offered.iter() {
            let Amount::Scalar(available) = amount else { continue };
            if identity.name() != name || !is_usable(identity) || left <= Millis::ZERO {
                continue;
            }

            let part = left.min(*available);
            taken.insert(identity.clone(), Amount::Scalar(part));
            left -= part;
        }

        if left > Millis::ZERO {
            return None;
        }
    }
    Some(taken)
}

/// Returns the most memory that [`take`] can take from `offered`.
pub(super) fn count_mem_mib(offered: &Resources) -> u64 {
    offered.filter(is_usable).scalar("mem").0.unsigned_abs() / 1000
}

fn is_usable(identity: &Identity) -> bool {
    !identity.is_revocable() && find_owner(identity).is_none()
}

/// Returns plain CPU and memory resources for a driver or executor, not tied to an offer.
pub(crate) fn scalars(cpus: f64, mem_mib: u64) -> Vec<v1::Resource> {
    let mem = i64::try_from(mem_mib).unwrap_or(i64::MAX).saturating_mul(1000);
    let cpus = Millis::from_f64(cpus).unwrap_or_default();
    Resources::from_scalars([("cpus", cpus), ("mem", Millis(mem))]).to_proto()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combines_reserved_and_unreserved_resources_or_takes_nothing() {
        let offered = Resources::parse("cpus(web):1;cpus:1;mem:64;disk:100").unwrap();
        let taken = take(&offered, 1.5, 64).unwrap();
        assert_eq!((taken.scalar("cpus"), taken.scalar("mem")), (Millis(1500), Millis(64_000)));
        assert!(offered.contains(&taken));
        let left = offered.checked_sub(&taken).unwrap();
        assert_eq!(take(&left, 1.5, 64), None);
    }

    #[test]
    fn the_reservation_of_a_service_instance_is_left_alone() {
        use tepui_proto::placement::OWNER_LABEL;
        use tepui_proto::resources::{Reservation, ReservationKind};

        let labels = vec![(OWNER_LABEL.to_owned(), Some("db.0".to_owned()))];
        let reservation =
            Reservation { kind: ReservationKind::Dynamic, role: "web".into(), principal: None, labels };
        let offered = Resources::parse("cpus:1;mem:64").unwrap().reserve(&reservation);
        assert_eq!(take(&offered, 1.0, 64), None);
    }
}
