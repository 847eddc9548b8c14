//! Applies dynamic reservations and persistent volumes to an agent's base resources.
//!
//! The *base* of a resource is what the agent itself provides: it keeps static reservations and drops everything that
//! operations have added.

use super::Resources;
use crate::v1::Resource;
use crate::v1::resource::{DiskInfo, reservation_info};

/// Returns a persistent volume as the plain disk resource that it was created from.
#[must_use]
pub fn without_volume(resource: &Resource) -> Resource {
    let mut resource = resource.clone();
    resource.shared = None;
    let source = resource.disk.and_then(|disk| disk.source);
    resource.disk =
        source.map(|source| Box::new(DiskInfo { source: Some(source), persistence: None, volume: None }));
    resource
}

/// Returns the base of a resource, without its volume and dynamic reservations.
#[must_use]
pub fn base(resource: &Resource) -> Resource {
    let mut resource = match &resource.disk {
        Some(disk) if disk.persistence.is_some() => without_volume(resource),
        _ => resource.clone(),
    };
    resource
        .reservations
        .retain(|reservation| reservation.r#type == Some(reservation_info::Type::Static as i32));
    resource
}

/// Applies the reservations and volumes in `dynamic` to the agent's resources `provided`. Returns the total, and the
/// entries of `dynamic` that no longer fit.
#[must_use]
pub fn apply_dynamic(provided: &Resources, dynamic: &[Resource]) -> (Resources, Vec<Resource>) {
    let mut total = provided.clone();
    let mut unfit = Vec::new();
    for resource in dynamic {
        let parts =
            (Resources::from_proto(&[base(resource)]), Resources::from_proto(std::slice::from_ref(resource)));
        match parts {
            (Ok(base), Ok(whole)) if total.contains(&base) => total = total.saturating_sub(&base) + &whole,
            _ => unfit.push(resource.clone()),
        }
    }
    (total, unfit)
}
