//! Dynamic reservations and persistent volumes on this agent. The cluster decides them, and the agent checkpoints them
//! with their version.
//!
//! A volume is destroyed only if the cluster names it explicitly. A volume that is merely missing from the cluster's
//! state (for example after an old backup is restored) is kept as an orphan.
//!
//! A volume is created only once. One that the agent or the cluster has known before stays missing if it is gone.

use std::collections::{BTreeMap, BTreeSet};

use tepui_proto::ids::validate_id;
use tepui_proto::role;
use tepui_proto::tepui::agent_link::{Call, call, event};
use tepui_proto::v1;

use crate::agent::{Agent, DeferredAction, Turn};
use crate::checkpoint::{Kind, Resources, State};
use crate::{Effect, LogEvent, VolumeName};

impl Resources {
    /// Returns the names of all volumes, including orphaned ones.
    pub(crate) fn volumes(&self) -> Vec<VolumeName> {
        let names = self.dynamic.iter().chain(&self.orphaned).filter_map(volume_of);
        names.collect::<BTreeSet<_>>().into_iter().collect()
    }
}

impl State {
    /// Returns the names of all known volumes, including those used by tasks and executors.
    pub fn volumes(&self) -> BTreeSet<VolumeName> {
        let task_resources = self.tasks.values().flat_map(|task| &task.info.resources);
        let executor_resources = self.executors.values().flat_map(|executor| &executor.info.resources);
        task_resources
            .chain(executor_resources)
            .filter_map(volume_of)
            .chain(self.resources.volumes())
            .collect()
    }
}

impl Agent {
    pub(crate) fn on_update_resources(&mut self, turn: &mut Turn<'_>, update: event::UpdateResources) {
        let version = update.version();
        let current = self.resources.version;
        if version <= current {
            // A duplicate. A record that is not durable yet is confirmed when it is.
            if self.resources_record <= self.durable_record {
                self.send_resources_accepted(turn, current);
            }
            return;
        }

        let destroyed = update.destroyed.iter().filter(|volume| volume.version() > current);
        let destroyed: BTreeSet<VolumeName> = destroyed
            .filter_map(|volume| valid_volume_name(volume.role(), volume.persistence_id()))
            .collect();
        let before = volumes(&self.resources.dynamic);
        let after = volumes(&update.resources);

        // A volume that is no longer listed, but was not destroyed, keeps its data as an orphan.
        let mut orphaned = volumes(&self.resources.orphaned);
        orphaned.extend(before.iter().map(|(name, volume)| (name.clone(), volume.clone())));
        orphaned.retain(|name, _| !after.contains_key(name) && !destroyed.contains(name));

        let new = |name: &&VolumeName| !before.contains_key(*name) || destroyed.contains(*name);
        let confirmed = update.confirmed.iter();
        let confirmed: BTreeSet<VolumeName> = confirmed
            .filter_map(|volume| valid_volume_name(volume.role(), volume.persistence_id()))
            .collect();
        let create: Vec<VolumeName> =
            after.keys().filter(new).filter(|name| !confirmed.contains(*name)).cloned().collect();

        if !orphaned.is_empty() {
            let names: Vec<String> =
                orphaned.keys().map(|name| format!("{}/{}", name.role, name.id)).collect();
            turn.log(LogEvent::VolumesOrphaned { names: names.join(", ") });
        }

        if !destroyed.is_empty() || after.keys().any(|name| !before.contains_key(name)) {
            // This precedes the record: if the agent stops in between, the master resends the update and the agent
            // repeats the work. A new volume has no data by then, because a launch starts only once its own, later
            // record is durable. If the cluster has forgotten the agent in the meantime, an empty directory remains,
            // which the agent removes at startup.
            turn.push(Effect::Volumes { destroy: destroyed.into_iter().collect(), create });
        }

        turn.log(LogEvent::Resources { version });
        self.resources =
            Resources { version, dynamic: update.resources, orphaned: orphaned.into_values().collect() };
        let record = self.checkpoint(turn, Kind::Resources(self.resources.clone()));
        self.resources_record = record;
        self.defer_until_durable(record, DeferredAction::Resources { version });
    }

    pub(crate) fn send_resources_accepted(&self, turn: &mut Turn<'_>, version: u64) {
        let call = self.call(call::Type::ResourcesAccepted);
        self.send(turn, Call { resources_version: Some(version), ..call });
    }
}

/// Returns whether this resource is a persistent volume. Does not validate its name.
pub fn is_volume(resource: &v1::Resource) -> bool {
    resource.disk.as_ref().is_some_and(|disk| disk.persistence.is_some())
}

/// Returns the name of a persistent volume. Returns `None` for any other resource, or if the name is not a safe
/// directory name.
pub fn volume_of(resource: &v1::Resource) -> Option<VolumeName> {
    let id = resource.disk.as_ref()?.persistence.as_ref()?.id();
    let refined = resource.reservations.last().and_then(|last| last.role.as_deref());
    valid_volume_name(refined.or(resource.role.as_deref()).unwrap_or(role::ANY), id)
}

fn valid_volume_name(role: &str, id: &str) -> Option<VolumeName> {
    let safe = validate_id(id).is_ok() && role::validate(role).is_ok();
    safe.then(|| VolumeName { role: role.to_owned(), id: id.to_owned() })
}

fn volumes(resources: &[v1::Resource]) -> BTreeMap<VolumeName, v1::Resource> {
    resources.iter().filter_map(|resource| Some((volume_of(resource)?, resource.clone()))).collect()
}
