//! The sealing key of a restored or recovered cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::{ChangeSecurity, Envelope, Operation, Outcome, SecurityMode};
use tepui_std_ext::clock::unix_time_ms;
use tepui_tls::SealingKey;

use super::{OfflineError, StateError};
use crate::security::KeyRing;
use crate::security::state::{CachedState, Signer};

/// Where the sealing key comes from, if the cluster is secure.
#[derive(Clone, Debug)]
pub enum KeySource {
    None,
    File(PathBuf),
    /// Replaces the key and the CA, and deletes everything that depends on them.
    Generate,
}

/// Returns a key ring that opens the registry's CA, or `None` in mode `off`.
pub(super) fn prepare(
    registry: &mut Registry,
    source: KeySource,
    work_dir: &Path,
) -> Result<Option<Arc<KeyRing>>, OfflineError> {
    let state = &registry.security;
    if state.mode() == SecurityMode::Off {
        return Ok(None);
    }

    let signer = match source {
        KeySource::None => return Err(OfflineError::MissingKey),
        KeySource::File(path) => {
            CachedState::from_settings(&state.settings).unseal(Arc::new(KeyRing::read(&path)?))?
        }
        KeySource::Generate => {
            let signer = Signer::generate(SealingKey::generate())?;
            let change = ChangeSecurity {
                expected_version: state.settings.version,
                authorities: vec![signer.to_record()],
                delete_tokens: state.tokens.keys().map(ToString::to_string).collect(),
                delete_hosts: state.hosts.keys().map(ToString::to_string).collect(),
                delete_secrets: true,
                ..Default::default()
            };
            let envelope = Envelope {
                epoch: registry.epoch,
                cluster_ms: registry.cluster_ms,
                wall_ms: unix_time_ms(),
                operation: Some(Operation::ChangeSecurity(change)),
                ..Default::default()
            };

            let (outcome, _) = registry.apply(&envelope);
            if outcome != Outcome::Done {
                let reason = StateError::BootstrapRejected(Box::new(outcome));
                return Err(OfflineError::InitialState { path: work_dir.to_owned(), reason });
            }
            signer
        }
    };
    Ok(Some(signer.key_ring))
}
