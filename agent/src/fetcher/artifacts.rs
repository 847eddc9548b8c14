//! Artifact resolution: turns an artifact's ID into the URLs of all known masters, and a token for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::seq::SliceRandom;
use tepui_http::auth::ARTIFACT_TOKEN_PATH;
use tepui_proto::artifact::ArtifactId;
use tokio::sync::watch;

use crate::config::Secret;
use crate::master_addresses::merge_addresses;
use crate::security::{Security, SecurityError};
use crate::shim::fetch::ArtifactSource;

const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(crate) struct ArtifactResolver {
    /// Master addresses from the configuration, and as last reported by a master.
    pub(crate) configured: Vec<String>,
    pub(crate) reported: watch::Receiver<Vec<String>>,
    pub(crate) secret: Option<Secret>,
    pub(crate) security: Arc<Security>,
}

impl ArtifactResolver {
    pub(super) fn resolve(&self, id: ArtifactId) -> ArtifactSource {
        // A random order spreads the agents' downloads over the masters.
        let mut reported = self.reported.borrow().clone();
        reported.shuffle(&mut rand::rng());
        let masters = merge_addresses(&self.configured, &reported);
        ArtifactSource {
            known_hosts: tepui_tls::resolver::export(masters.iter().map(String::as_str)),
            masters,
            path: id.to_path(),
            token: self.secret.as_ref().map(|secret| id.sign(secret.expose())),
            ca_certs: None,
        }
    }

    /// In a secure cluster, switches a source to TLS and gets its token from a master.
    pub(super) async fn authorize(
        &self,
        source: &mut ArtifactSource,
        sha256: &str,
        timeout: Duration,
    ) -> Result<(), SecurityError> {
        if !self.security.client().is_tls {
            return Ok(());
        }

        let request = serde_json::to_vec(sha256)?;
        let started = Instant::now();
        let response = loop {
            match self.security.post(ARTIFACT_TOKEN_PATH, &request).await {
                Err(_) if started.elapsed() < timeout => tokio::time::sleep(RETRY_DELAY).await,
                response => break response?,
            }
        };

        source.token = serde_json::from_slice(&response)?;
        source.ca_certs = self.security.tls().trusted_pem();
        Ok(())
    }
}
