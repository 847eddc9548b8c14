//! Owners: instances with volumes, whose CPUs, memory and ports are reserved so that no other task takes their place.
//!
//! A reservation is recorded before it is made, and stays recorded until offers show it gone. The record can therefore
//! overstate what exists, which costs a short wait, but a lost call or a crash leaks nothing.

use tepui_proto::placement::{FIXED_PORTS_LABEL, find_owner};
use tepui_proto::resources::{Millis, Resources};
use tepui_proto::v1::offer::Operation;

use super::need::{Need, Selection, name_dynamic_ports};
use super::planner::Allotment;
use crate::calls;
use crate::io::Config;
use crate::obstacle::Obstacle;
use crate::spec::TaskTemplate;
use crate::storage::job::StoredJob;
use crate::storage::records::{RecordId, ReservationRecord, TaskRecord, hash};
use crate::volumes::{build_reservation, measure_volumes, take_volumes};

/// One instance's reservation, and what offers have shown of it.
#[derive(Default)]
pub(crate) struct Owner {
    pub(crate) record: ReservationRecord,
    /// What may be gone for a known cause, so that one offer without it is proof.
    pub(crate) doubtful: Resources,
    /// Since when offers have lacked a part of the reservation that no task uses.
    pub(super) missing_since_ms: Option<u64>,
    pub(super) misfit: Option<Misfit>,
    /// No resources are released and no volume is grown before this, in case the masters refuse that.
    pub(super) retry_at_ms: u64,
}

/// A version on trial that does not fit an owner without a task, although the stable one does.
pub(super) struct Misfit {
    pub(super) version: u64,
    pub(super) since_ms: u64,
    pub(super) reason: String,
}

impl Owner {
    pub(crate) fn new(record: ReservationRecord) -> Self {
        Self { record, ..Self::default() }
    }

    /// Returns what the instance's task uses of the reservation. One that an earlier release launched uses nothing.
    pub(super) fn used_by(&self, task: Option<&TaskRecord>) -> Resources {
        match task {
            Some(task) if task.launch == self.record.launch => self.record.used.clone(),
            _ => Resources::new(),
        }
    }

    /// Returns the part of the reservation that offers should have.
    pub(super) fn spare(&self, task: Option<&TaskRecord>) -> Resources {
        self.record.held.saturating_sub(&self.used_by(task))
    }

    /// Returns the need of a task of this instance, including the disk by which its volumes must grow first.
    pub(super) fn need(&self, task: &TaskTemplate) -> Need {
        let sizes = task.persistent_volumes.iter().zip(&self.record.volume_sizes_mb);
        let growth_mb: i64 =
            sizes.map(|(volume, size_mb)| i64::from(volume.size_mb.saturating_sub(*size_mb))).sum();

        let mut need = Need::new(task, &self.record.ports);
        need.add_growth(Millis(growth_mb * 1000));
        need
    }

    /// Returns what a task of this instance lacks beyond the reservation.
    pub(crate) fn find_lacking(&self, task: &TaskTemplate) -> Need {
        let mut need = self.need(task);
        need.take(&self.record.held);
        need
    }
}

/// Returns what `free` has of an instance's reservation, apart from its volumes.
pub(super) fn filter_reserved(free: &Resources, volume_id: &str) -> Resources {
    free.filter(|identity| find_owner(identity) == Some(volume_id) && identity.disk().is_none())
}

/// Reserves a selection from `free`, in which the result replaces it, and records that. Returns the operations.
pub(super) fn reserve(
    record: &mut ReservationRecord,
    config: &Config,
    selection: &Selection,
    free: &mut Resources,
) -> Vec<Operation> {
    let reservation = build_reservation(config, &record.volume_id);
    let mut parts = vec![(&selection.unreserved, reservation.clone())];
    // Each has an operation of its own, because the masters refuse it if the port is taken.
    for (port, stand_in) in &selection.stand_ins {
        let mut reservation = reservation.clone();
        reservation.labels.push((FIXED_PORTS_LABEL.to_owned(), Some(port.to_string())));
        reservation.labels.sort();
        parts.push((stand_in, reservation));
    }

    let mut operations = Vec::new();
    for (part, reservation) in parts.into_iter().filter(|(part, _)| !part.is_empty()) {
        let reserved = part.reserve(&reservation);
        *free = free.saturating_sub(part) + &reserved;
        record.held += &reserved;
        operations.push(calls::reserve(&reserved));
    }

    // A number that was free to be chosen no longer belongs to another name.
    record.ports.retain(|_, number| selection.new_ports.iter().all(|(_, new)| new != number));
    record.ports.extend(selection.new_ports.iter().cloned());
    operations
}

/// Takes an instance's volumes and reservation from `free`, and adds what they lack. Fails with the obstacle.
pub(crate) fn allot_reservation(
    mut record: ReservationRecord,
    task: &TaskTemplate,
    config: &Config,
    may_create: bool,
    free: &mut Resources,
    next_port: u16,
) -> Result<Allotment, Obstacle> {
    let problem = || if may_create { Obstacle::VolumeDisk } else { Obstacle::VolumesNotOffered };
    let (volumes, mut operations) =
        take_volumes(free, config, &task.persistent_volumes, &record.volume_id, may_create)
            .ok_or_else(problem)?;

    record.volume_sizes_mb =
        measure_volumes(&volumes, &record.volume_id, task.persistent_volumes.len()).ok_or_else(problem)?;
    let mut sizes = task.persistent_volumes.iter().zip(&record.volume_sizes_mb);
    if let Some((volume, _)) = sizes.find(|(volume, size_mb)| volume.size_mb > **size_mb) {
        return Err(Obstacle::VolumeTooSmall { path: volume.path.clone(), size_mb: volume.size_mb });
    }

    // Another framework of the role may have an offer of them. They must not be replaced because of that.
    let mut lacking = Need::new(task, &record.ports);
    lacking.take(&filter_reserved(free, &record.volume_id));
    if !may_create && !lacking.clone().take(&record.held.saturating_sub(free)).is_empty() {
        return Err(Obstacle::ReservationNotOffered);
    }

    let selection = lacking.select(task, free, next_port)?;
    operations.extend(reserve(&mut record, config, &selection, free));

    record.used = Need::new(task, &record.ports).take(&filter_reserved(free, &record.volume_id));
    record.held += &record.used.saturating_sub(&record.held);
    let taken = &record.used + &selection.borrowed;
    *free = free.saturating_sub(&taken);

    let numbers = task.ports.iter().filter_map(|name| task.fixed_ports.get(name).or(record.ports.get(name)));
    let ports = numbers.copied().collect();
    let last_new_port = selection.new_ports.last().map(|(_, port)| *port);
    let reservation = Some(Box::new(record));
    Ok(Allotment { resources: taken + &volumes, ports, last_new_port, reservation, operations })
}

/// Gives a record to each pin that an earlier release has made or launched a task on, and drops those without a
/// pin. A running task keeps its ports; its other resources cannot be reserved until it has ended.
pub(crate) fn adopt_pins(job: &mut StoredJob) {
    let volumes = &job.specs[&job.record.version].task.persistent_volumes;
    let owners = &mut job.owners;
    let is_orphan = |index: &u32, owner: &mut Owner| {
        job.pins.get(index).and_then(|pin| pin.volume_id.as_ref()) != Some(&owner.record.volume_id)
    };
    let mut changed: Vec<u32> = owners.extract_if(.., is_orphan).map(|(index, _)| index).collect();

    for (index, pin) in &job.pins {
        if let Some(volume_id) = pin.volume_id.clone()
            && !owners.contains_key(index)
        {
            let record = ReservationRecord {
                volume_id,
                volume_sizes_mb: volumes.iter().map(|volume| volume.size_mb).collect(),
                domains: vec![hash(&pin.agent)],
                may_have_data: true,
                ..Default::default()
            };
            owners.insert(*index, Owner::new(record));
            changed.push(*index);
        }
    }

    for task in job.tasks.values().map(|task| &task.record) {
        let Some(Owner { record, .. }) = owners.get_mut(&task.index) else { continue };
        if record.launch != task.launch {
            record.launch = task.launch;
            record.used = Resources::new();
            record.ports = name_dynamic_ports(&job.specs[&task.version].task, &task.ports);
            record.domains.clone_from(&task.domains);
            changed.push(task.index);
        }
    }
    job.unsaved.extend(changed.into_iter().map(|index| RecordId::Reservation { index }));
}

/// Returns what an owner keeps: enough for the current version, and for the one that a rollback returns to.
pub(super) fn find_kept(job: &StoredJob, owner: &Owner) -> Need {
    let mut kept = owner.need(&job.spec().task);
    if let Some(stable) = job.record.stable_version {
        kept.include(Need::new(&job.specs[&stable].task, &owner.record.ports));
    }
    kept
}
