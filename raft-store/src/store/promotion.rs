//! Deferred promotion, for a replica that must fetch more than the log before it votes.

use crate::{Join, RaftStore};

impl RaftStore {
    /// Makes a replica that has joined as a learner ask the leader for promotion, in the background, until it is a
    /// voter. Has no effect without [`Config::join`](crate::Config::join).
    pub fn request_promotion(&self) {
        if let Some(join) = self.node.config.join.clone() {
            self.node.spawn_join(Join { vote: true, ..join });
        }
    }
}
