//! Tombstones: the bounded record of a driver's deleted registers.
//!
//! Within one generation, a key never has the same version twice, whether it exists or not. A delayed write therefore
//! cannot succeed after a delete. Writes of earlier generations are fenced, so a new generation needs no tombstones
//! and sees every absent key at version 0. The versions of a key's values increase across all generations.

use super::tables::Registry;

/// Maximum number of tombstones per driver.
pub const MAX_TOMBSTONES: usize = 64;

#[derive(Clone, PartialEq, prost::Message)]
pub struct Tombstones {
    /// Version of the latest delete in any generation. It increases with each, and new registers start above it.
    #[prost(uint64, tag = "1")]
    pub(super) highest_version: u64,
    /// The generation to which the fields below apply.
    #[prost(uint64, tag = "2")]
    generation: u64,
    /// Version of the last evicted tombstone, and thus of every absent key without a tombstone.
    #[prost(uint64, tag = "3")]
    evicted_version: u64,
    /// The latest delete of each key, oldest first.
    #[prost(message, repeated, tag = "4")]
    recent: Vec<Tombstone>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Tombstone {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(uint64, tag = "2")]
    version: u64,
}

impl Tombstones {
    /// Records the delete of a register that had `version`, and returns the key's new version.
    pub(super) fn insert(&mut self, key: &str, version: u64, generation: u64) -> u64 {
        if self.generation != generation {
            *self = Tombstones { highest_version: self.highest_version, generation, ..Tombstones::default() };
        }

        self.highest_version = self.highest_version.max(version).saturating_add(1);
        self.recent.retain(|tombstone| tombstone.key != key);
        self.recent.push(Tombstone { key: key.to_owned(), version: self.highest_version });
        if self.recent.len() > MAX_TOMBSTONES {
            self.evicted_version = self.recent.remove(0).version;
        }
        self.highest_version
    }

    fn absent_version(&self, key: &str, generation: u64) -> u64 {
        if self.generation != generation || mutant!("delete-without-tombstone") {
            return 0;
        }
        let tombstone = self.recent.iter().find(|tombstone| tombstone.key == key);
        tombstone.map_or(self.evicted_version, |tombstone| tombstone.version)
    }
}

impl Registry {
    /// Returns the version that the next write to a key must expect, whether the register exists or not.
    pub fn register_version(&self, scope: &str, key: &str) -> u64 {
        if let Some(register) = self.register(scope, key) {
            return register.version;
        }
        let Some(driver) = self.driver(scope) else { return 0 };
        driver.tombstones.as_ref().map_or(0, |tombstones| tombstones.absent_version(key, driver.generation))
    }
}
