//! Obsolete volumes: the source of a completed transfer, or the target of a failed one.
//!
//! They are destroyed with the next offer of their agent. If that makes none, the client destroys them, or they are
//! abandoned in the end.

use serde::{Deserialize, Serialize};
use tepui_proto::placement::find_owner;

use super::Transfers;
use crate::context::Context;
use crate::offers::OfferPool;
use crate::storage::job::StoredJob;
use crate::storage::records::RecordId;
use crate::volumes::destroy_volumes;
use crate::volumes::messages::VolumeLocation;

const MAX_OBSOLETE: usize = 24;
const RETRY_DELAY_MS: u64 = 5_000;
/// Volumes that offers lack for this long do not exist. Until then, another framework may have an offer of them.
const MISSING_TIMEOUT_MS: u64 = 20_000;
const ABANDON_AFTER_MS: u64 = 600_000;

#[derive(Serialize, Deserialize)]
pub(super) struct ObsoleteVolumes {
    pub(super) location: VolumeLocation,
    since_ms: u64,
    /// When they were last to be destroyed. The call may be lost or refused.
    #[serde(skip)]
    destroyed_at_ms: Option<u64>,
    #[serde(skip)]
    missing_since_ms: Option<u64>,
}

impl Transfers {
    pub(super) fn add_obsolete(&mut self, job: &mut StoredJob, context: &Context, location: VolumeLocation) {
        let volumes = ObsoleteVolumes {
            location,
            since_ms: context.now_ms,
            destroyed_at_ms: None,
            missing_since_ms: None,
        };
        self.obsolete.push_back(volumes);
        self.offers_at_ms = 0;
        job.unsaved.insert(RecordId::Transfers);
    }

    pub(crate) fn forget_obsolete(&mut self, job: &mut StoredJob, id: &str) -> bool {
        let position = self.obsolete.iter().position(|volumes| volumes.location.id == id);
        let Some(position) = position else { return false };
        self.obsolete.remove(position);
        job.unsaved.insert(RecordId::Transfers);
        true
    }

    pub(super) fn expire_obsolete(&mut self, job: &mut StoredJob, context: &mut Context) {
        let obsolete = &mut self.obsolete;
        while let Some(oldest) = obsolete.front()
            && (obsolete.len() > MAX_OBSOLETE || oldest.since_ms + ABANDON_AFTER_MS <= context.now_ms)
        {
            context.abandoned.insert(&oldest.location.to_pin());
            obsolete.pop_front();
            job.unsaved.insert(RecordId::Transfers);
        }
    }

    pub(crate) fn destroy_obsolete(&mut self, job: &mut StoredJob, now_ms: u64, pool: &mut OfferPool) {
        let mut gone = Vec::new();
        for ObsoleteVolumes { location, destroyed_at_ms, missing_since_ms, .. } in &mut self.obsolete {
            let Some(offer) = pool.agents.get_mut(&location.agent_id) else { continue };
            let is_offered =
                offer.free.iter().any(|(identity, _)| find_owner(identity) == Some(location.id.as_str()));

            if !is_offered {
                let is_overdue = *missing_since_ms.get_or_insert(now_ms) + MISSING_TIMEOUT_MS <= now_ms;
                if is_overdue || destroyed_at_ms.is_some() {
                    gone.push(location.id.clone());
                }
            } else if destroyed_at_ms.is_none_or(|at_ms| at_ms + RETRY_DELAY_MS <= now_ms) {
                destroy_volumes(offer, &location.id);
                *destroyed_at_ms = Some(now_ms);
            }
        }

        for id in gone {
            self.forget_obsolete(job, &id);
        }
    }
}
