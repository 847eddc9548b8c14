//! JSON serialization of agents and frameworks for large reads, with a cache for their allocated resources.
//!
//! Thousands of them hold the same amounts in the same roles, so that JSON is rendered once and spliced into each
//! message. `view/` builds the other fields.

use std::collections::BTreeMap;
use std::mem::take;

use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use tepui_proto::json::{self, Message, Written};
use tepui_proto::resources::Resources;
use tepui_proto::v1::Resource;
use tepui_proto::v1::master::response::{get_agents::Agent, get_frameworks::Framework};
use tepui_scheduler_core::{LocalView, Registry};

use crate::view::frameworks::Held;
use crate::view::wanted::Wanted;
use crate::view::{agents, frameworks};

/// A message split in two, with the pre-rendered `allocated_resources` field between the halves.
pub(crate) struct Holder<M> {
    before: M,
    allocated: Vec<u8>,
    behind: M,
}

impl<M: Message> Serialize for Holder<M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        self.before.write(&mut map)?;
        if !self.allocated.is_empty() {
            map.serialize_entry("allocated_resources", &Written(&self.allocated))?;
        }
        self.behind.write(&mut map)?;
        map.end()
    }
}

/// Cache of the most recently rendered resources of each role, with their JSON list.
#[derive(Default)]
struct Texts<'a>(BTreeMap<&'a str, (&'a Resources, Vec<u8>)>);

impl<'a> Texts<'a> {
    /// Renders all of `held` as one JSON list. Returns no bytes if `held` is empty.
    fn list(&mut self, held: impl Iterator<Item = (&'a str, &'a Resources)>) -> Vec<u8> {
        let mut list = Vec::new();
        for (role, resources) in held {
            let (known, text) = self.0.entry(role).or_insert((resources, Vec::new()));
            // Volumes compare equal regardless of mount path, but each holder must show its own, so bypass the cache.
            let plain = resources.iter().all(|(identity, _)| identity.disk().is_none());
            if text.is_empty() || !plain || *known != resources {
                let messages: Vec<Resource> = agents::in_role(resources, role).collect();
                *text =
                    json::to_vec(&messages).expect("messages have string keys and a Vec accepts all writes");
                *known = resources;
            }
            list.push(if list.is_empty() { b'[' } else { b',' });
            list.extend_from_slice(&text[1..text.len() - 1]);
        }
        if !list.is_empty() {
            list.push(b']');
        }
        list
    }
}

/// Returns the agents that are registered or may still re-register on their own.
pub(crate) fn agents<'a>(
    registry: &'a Registry,
    local: Option<&LocalView>,
    wanted: &'a Wanted,
) -> impl Iterator<Item = Holder<Agent>> + use<'a> {
    let (offered, mut texts) = (agents::offered(local), Texts::default());
    agents::records_there(registry, wanted).map(move |record| {
        let mut before = agents::unallocated(registry, &offered, record);
        let behind = Agent {
            offered_resources: take(&mut before.offered_resources),
            capabilities: take(&mut before.capabilities),
            resource_providers: take(&mut before.resource_providers),
            deactivated: before.deactivated.take(),
            drain_info: before.drain_info.take(),
            estimated_drain_start_time: before.estimated_drain_start_time.take(),
            ..Agent::default()
        };
        Holder { before, allocated: texts.list(agents::held(registry, &record.id())), behind }
    })
}

/// Returns the registered frameworks.
pub(crate) fn frameworks<'a>(
    registry: &'a Registry,
    local: Option<&'a LocalView>,
    wanted: &'a Wanted,
) -> impl Iterator<Item = Holder<Framework>> {
    let (held, mut texts) = (Held::in_registry(registry), Texts::default());
    frameworks::unallocated(registry, local, wanted).map(move |(id, mut before)| {
        let behind = Framework {
            offered_resources: take(&mut before.offered_resources),
            recovered: before.recovered.take(),
            offer_constraints: before.offer_constraints.take(),
            ..Framework::default()
        };
        Holder { before, allocated: texts.list(held.of(id)), behind }
    })
}

#[cfg(test)]
mod tests {
    use std::iter;

    use tepui_proto::v1::resource::{DiskInfo, disk_info::Persistence};
    use tepui_proto::v1::{Volume, value};

    use super::*;

    #[test]
    fn each_holder_of_a_volume_shows_its_own_mount_path() {
        let held = ["one", "two"].map(|path| {
            let disk = DiskInfo {
                persistence: Some(Persistence { id: Some("v".to_owned()), ..Default::default() }),
                volume: Some(Volume { container_path: Some(path.to_owned()), ..Default::default() }),
                ..Default::default()
            };
            let volume = Resource {
                name: Some("disk".to_owned()),
                r#type: Some(value::Type::Scalar as i32),
                scalar: Some(value::Scalar { value: Some(64.0) }),
                disk: Some(Box::new(disk)),
                ..Default::default()
            };
            Resources::from_proto(&[volume]).unwrap()
        });
        assert_eq!(held[0], held[1]);
        let mut texts = Texts::default();
        for resources in &held {
            let messages: Vec<Resource> = agents::in_role(resources, "eng").collect();
            let list = texts.list(iter::once(("eng", resources)));
            assert_eq!(list, json::to_vec(&messages).unwrap());
        }
    }
}
