//! Cluster feature level: raises it once every voter supports a higher one, and gates the features that depend on it.
//!
//! The runtime discovers the voters' levels and reports them repeatedly. `registry/levels.rs` defines the level that
//! each operation requires.

use crate::master::core::Master;
use crate::master::effect::LogLevel;
use crate::master::proposals::Pending;
use crate::registry::{
    CONSISTENCY_CHECK_LEVEL, ConsistencyCheck, FAST_REREGISTER_LEVEL, Operation, RaiseLevel,
};

impl Master {
    /// Proposes to raise the cluster's level to `level`, which every voter supports, including this one.
    pub(crate) fn on_voter_level(&mut self, level: u32) {
        let in_flight = self.proposals.all().any(|pending| matches!(pending, Pending::FeatureLevel));
        if !self.is_serving() || in_flight || level <= self.registry.feature_level {
            return;
        }

        let fields = vec![("from", self.registry.feature_level.to_string()), ("to", level.to_string())];
        self.log(
            LogLevel::Info,
            "all voters support a higher feature level, raising the cluster's level",
            fields,
        );
        self.propose(Operation::RaiseLevel(RaiseLevel { level }), Pending::FeatureLevel);
    }

    /// Proposes a consistency check entry, but only once every master supports consistency checks.
    pub(crate) fn on_consistency_check(&mut self, check: ConsistencyCheck) {
        let supported =
            self.registry.feature_level >= CONSISTENCY_CHECK_LEVEL || mutant!("proposed-before-all-know-it");
        if self.is_serving() && supported {
            self.propose(Operation::ConsistencyCheck(check), Pending::Tick);
        }
    }

    /// Returns whether agents may re-register by state digest. At lower feature levels they must send their full state.
    pub(crate) fn supports_state_digests(&self) -> bool {
        self.registry.feature_level >= FAST_REREGISTER_LEVEL
    }
}
