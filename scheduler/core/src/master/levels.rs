//! Cluster feature level: raises it once every voter supports a higher one, and gates the features that depend on it.
//!
//! The runtime discovers the voters' levels and reports them repeatedly. `registry/levels.rs` defines the level that
//! each operation requires.

use super::core::Master;
use super::effect::Level;
use super::pipeline::Pending;
use crate::registry::{ATTACH_LEVEL, CHECKPOINTS_LEVEL, Checkpoint, Operation, RaiseLevel};

impl Master {
    /// Proposes to raise the cluster's level to `level`, which every voter supports, including this one.
    pub(super) fn on_voter_level(&mut self, level: u32) {
        let under_way = self.pipeline.all().any(|pending| matches!(pending, Pending::Level));
        if !self.serving() || under_way || level <= self.registry.feature_level {
            return;
        }
        let fields = vec![("from", self.registry.feature_level.to_string()), ("to", level.to_string())];
        self.note(
            Level::Info,
            "all voters support a higher feature level, raising the cluster's level",
            fields,
        );
        self.propose(Operation::RaiseLevel(RaiseLevel { level }), Pending::Level);
    }

    /// Proposes a consistency check entry, but only once every master supports consistency checks.
    pub(super) fn on_checkpoint(&mut self, checkpoint: Checkpoint) {
        let known =
            self.registry.feature_level >= CHECKPOINTS_LEVEL || mutant!("proposed-before-all-know-it");
        if self.serving() && known {
            self.propose(Operation::Checkpoint(checkpoint), Pending::Tick);
        }
    }

    /// Returns whether agents may re-register by state digest. At lower feature levels they must send their full state.
    pub(super) fn digests_are_known(&self) -> bool {
        self.registry.feature_level >= ATTACH_LEVEL
    }
}
