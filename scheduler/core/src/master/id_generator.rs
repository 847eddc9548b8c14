//! Generator of IDs and tokens. It derives them from a seed that the runtime provides, so the core needs no source of
//! randomness.

use sha2::{Digest, Sha256};

/// A source of unguessable values: SHA-256 of the seed and a counter.
#[derive(Clone, Debug)]
pub(crate) struct IdGenerator {
    seed: [u8; 32],
    counter: u64,
}

impl IdGenerator {
    pub(crate) fn new(seed: [u8; 32]) -> Self {
        Self { seed, counter: 0 }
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
}
