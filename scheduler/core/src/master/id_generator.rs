//! Generator of IDs and tokens. It derives them from a seed that the runtime provides, so the core needs no source of
//! randomness.

use sha2::{Digest, Sha256};

use super::context::Context;
use crate::ids::{AgentId, FrameworkId, OfferId};

/// A source of unguessable values: SHA-256 of the seed and a counter.
#[derive(Clone, Debug)]
pub(crate) struct IdGenerator {
    seed: [u8; 32],
    counter: u64,
    next_framework_id: u64,
    next_agent_id: u64,
    next_offer_id: u64,
}

impl IdGenerator {
    pub(crate) fn new(seed: [u8; 32]) -> Self {
        Self { seed, counter: 0, next_framework_id: 0, next_agent_id: 0, next_offer_id: 0 }
    }

    /// Returns 32 bytes that are unpredictable without the seed.
    pub(crate) fn next_bytes(&mut self) -> [u8; 32] {
        self.counter += 1;
        let mut hash = Sha256::new();
        hash.update(self.seed);
        hash.update(self.counter.to_be_bytes());
        hash.finalize().into()
    }

    /// Returns a token of 64 hexadecimal digits.
    pub(crate) fn next_token(&mut self) -> String {
        hex::encode(self.next_bytes())
    }

    pub(super) fn generate_agent_id(&mut self, cx: &Context) -> AgentId {
        let id = format!("{}-S{}", cx.identity.master_id, self.next_agent_id);
        self.next_agent_id += 1;
        AgentId::from(id)
    }

    pub(super) fn generate_framework_id(&mut self, cx: &Context) -> FrameworkId {
        let id = format!("{}-{:04}", cx.identity.master_id, self.next_framework_id);
        self.next_framework_id += 1;
        FrameworkId::from(id)
    }

    /// Returns a new offer ID. Offers and inverse offers share one sequence.
    pub(super) fn next_offer_id(&mut self, cx: &Context) -> OfferId {
        let id = OfferId::from(format!("{}-O{}", cx.identity.master_id, self.next_offer_id));
        self.next_offer_id += 1;
        id
    }

    /// Returns a random UUID (version 4, variant 1).
    pub(super) fn next_uuid(&mut self) -> bytes::Bytes {
        let mut uuid = [0_u8; 16];
        uuid.copy_from_slice(&self.next_bytes()[..16]);
        uuid[6] = uuid[6] & 0x0f | 0x40;
        uuid[8] = uuid[8] & 0x3f | 0x80;
        bytes::Bytes::copy_from_slice(&uuid)
    }
}
