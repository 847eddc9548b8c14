//! The resource format of the plain HTTP endpoints, which includes both the legacy and the current reservation fields.
//!
//! No other API accepts both at once.

use crate::v1::Resource;
use crate::v1::resource::{ReservationInfo, reservation_info};

/// Returns a copy with both reservation formats: `role` and `reservation` for old clients, and `reservations` for new
/// ones. A refined reservation has no legacy form.
#[must_use]
pub fn both_forms(resource: &Resource) -> Resource {
    let mut converted = resource.clone();
    if let [only] = resource.reservations.as_slice() {
        converted.role.clone_from(&only.role);
        if only.r#type == Some(reservation_info::Type::Dynamic as i32) {
            let principal = only.principal.clone();
            let labels = only.labels.clone();
            converted.reservation = Some(ReservationInfo { principal, labels, ..Default::default() });
        }
    } else if resource.reservations.is_empty() && resource.role.is_none() {
        converted.role = Some("*".to_owned());
    }
    converted
}

/// Removes the legacy fields if they match `reservations`, so that an endpoint's output can be sent back as input. If
/// the two formats differ, the resource is left unchanged and fails validation.
pub fn one_form(resource: &mut Resource) {
    let [only] = resource.reservations.as_slice() else { return };
    let dynamic = only.r#type == Some(reservation_info::Type::Dynamic as i32);
    let old = ReservationInfo { role: None, r#type: None, ..only.clone() };
    let same_role = resource.role.is_some() && resource.role == only.role;
    if same_role && resource.reservation == dynamic.then_some(old) {
        resource.role = None;
        resource.reservation = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reserved(role: &str, kind: reservation_info::Type) -> ReservationInfo {
        ReservationInfo {
            r#type: Some(kind as i32),
            role: Some(role.into()),
            principal: Some("p".into()),
            ..Default::default()
        }
    }

    #[test]
    fn reservations_are_shown_in_both_forms() {
        use reservation_info::Type::{Dynamic, Static};
        let with = |reservations| Resource { reservations, ..Default::default() };
        let plain = both_forms(&with(vec![]));
        assert_eq!((plain.role.as_deref(), plain.reservation), (Some("*"), None));
        let fixed = both_forms(&with(vec![reserved("a", Static)]));
        assert_eq!((fixed.role.as_deref(), fixed.reservation), (Some("a"), None));
        let dynamic = both_forms(&with(vec![reserved("a", Dynamic)]));
        assert_eq!(dynamic.reservation.and_then(|info| info.principal).as_deref(), Some("p"));
        let refined = both_forms(&with(vec![reserved("a", Dynamic), reserved("a/b", Dynamic)]));
        assert_eq!((refined.role, refined.reservation), (None, None));
    }

    #[test]
    fn endpoint_output_is_accepted_as_input() {
        use reservation_info::Type::{Dynamic, Static};
        let with = |reservations| Resource { reservations, ..Default::default() };
        for kind in [Static, Dynamic] {
            let original = with(vec![reserved("a", kind)]);
            let mut back = both_forms(&original);
            assert_ne!(back, original);
            one_form(&mut back);
            assert_eq!(back, original);
            let mut contradiction = Resource { role: Some("b".into()), ..both_forms(&original) };
            let before = contradiction.clone();
            one_form(&mut contradiction);
            assert_eq!(contradiction, before);
        }
        let mut other = both_forms(&with(vec![reserved("a", Dynamic)]));
        other.reservation = Some(ReservationInfo { principal: Some("q".into()), ..Default::default() });
        let before = other.clone();
        one_form(&mut other);
        assert_eq!(other, before);
        let mut half = with(vec![reserved("a", Dynamic)]);
        half.role = Some("a".into());
        let before = half.clone();
        one_form(&mut half);
        assert_eq!(half, before, "incomplete legacy fields are not removed");
    }
}
