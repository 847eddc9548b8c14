//! Infallible conversion of stored `Resource` messages to `Resources` without allocation info.

use tepui_proto::resources::Resources;
use tepui_proto::v1;

/// Converts the resources of a record. Skips invalid resources, because a stored record can no longer be rejected.
pub fn unallocated(resources: &[v1::Resource]) -> Resources {
    let parsed = Resources::from_proto(resources).unwrap_or_else(|_| {
        let single = resources.chunks(1).filter_map(|part| Resources::from_proto(part).ok());
        single.fold(Resources::new(), |sum, part| sum + &part)
    });
    parsed.unallocated()
}
