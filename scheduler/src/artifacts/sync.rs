//! On-demand repair of artifacts, for backups and membership changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use tepui_proto::artifact::ArtifactId;

use super::{ArtifactError, ArtifactStore};

impl ArtifactStore {
    /// Verifies or fetches a copy of each artifact, and returns those for which that failed.
    pub(crate) async fn sync(self: &Arc<Self>, ids: Vec<ArtifactId>) -> BTreeMap<ArtifactId, ArtifactError> {
        let mut failures = BTreeMap::new();
        for id in ids {
            if let Err(error) = self.ensure_copy(id, None).await {
                failures.insert(id, error);
            }
        }
        failures
    }
}
