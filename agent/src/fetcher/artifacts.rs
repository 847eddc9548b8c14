//! Artifact resolution: turns an artifact's ID into the URLs of all known masters, and a token for it.

use rand::seq::SliceRandom;
use tepui_proto::artifact::ArtifactId;
use tokio::sync::watch;

use crate::Secret;
use crate::master_link::merge_addresses;
use crate::shim::fetch::ArtifactSource;

#[derive(Clone)]
pub(crate) struct ArtifactResolver {
    /// Master addresses from the configuration, and as last reported by a master.
    pub(crate) configured: Vec<String>,
    pub(crate) reported: watch::Receiver<Vec<String>>,
    pub(crate) secret: Option<Secret>,
}

impl ArtifactResolver {
    pub(super) fn resolve(&self, id: ArtifactId) -> ArtifactSource {
        // A random order spreads the agents' downloads over the masters.
        let mut reported = self.reported.borrow().clone();
        reported.shuffle(&mut rand::rng());
        ArtifactSource {
            masters: merge_addresses(&self.configured, &reported),
            path: id.to_path(),
            token: self.secret.as_ref().map(|secret| id.sign(secret.expose())),
        }
    }
}
