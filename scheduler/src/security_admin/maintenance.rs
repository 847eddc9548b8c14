//! The task that keeps a master's security state current.

use std::sync::Arc;
use std::time::Duration;

use tepui_scheduler_core::registry::SecurityMode;
use tepui_tls::{JoinToken, Mode};

use super::change::refresh;
use super::{key_rotation, postdated, tokens, transitions, webhook_urls};
use crate::node::Node;
use crate::replication::role::Role;

/// Interval between checks of this master's certificate.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between reads of the operator's certificate.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the security state current until the master stops.
pub(crate) async fn maintain(node: Arc<Node>) {
    let mut versions = node.applied_state.watch_security();
    let mut role = node.role.clone();
    let mut reloads = tokio::time::interval(RELOAD_INTERVAL);
    reloads.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut known = node.applied_state.latest().registry.security.clone();
    let mut postdated = postdated::PostdatedTokens::default();

    loop {
        node.stop.run_until_cancelled(Box::pin(key_rotation::fetch_missing_key(&node))).await;
        refresh(&node).await;
        let before = std::mem::replace(&mut known, node.applied_state.latest().registry.security.clone());
        node.security.evict_revoked(&before, &known);

        let is_serving = matches!(*role.borrow_and_update(), Role::Serving { .. });
        let mode = node.security.tls().mode();
        node.security.activity().set_observing(is_serving && mode == Mode::Mixed);
        if is_serving {
            commit_bootstrap(&node).await;
        }

        tokio::select! {
            () = node.stop.cancelled() => return,
            Ok(()) = versions.changed() => {}
            Ok(()) = role.changed() => {}
            () = tokio::time::sleep(CHECK_INTERVAL), if mode != Mode::Off => {}
            _ = reloads.tick() => {
                let security = node.security.clone();
                let reload = tokio::task::spawn_blocking(move || security.load_operator_certificate());
                if let Ok(Err(error)) = reload.await {
                    tracing::warn!(%error, "failed to reload --tls-cert; keeping the previous certificate");
                }
                node.stop.run_until_cancelled(Box::pin(postdated.expire(&node, is_serving))).await;
                if is_serving && known.mode() != SecurityMode::Off {
                    // The next tick retries.
                    node.stop.run_until_cancelled(Box::pin(webhook_urls::seal_all(&node))).await;
                }
            }
        }
    }
}

/// Commits the CA and the administrator of a new cluster, unless that has been done. The caller retries.
async fn commit_bootstrap(node: &Node) {
    let active = node.security.active();
    let token = active.cached.admin_token.as_deref().and_then(|token| JoinToken::parse(token).ok());
    let Some(token) = token else { return };
    let Some(signer) = &active.signer else { return };

    let admin = tokens::add_admin(&token.id, &token.secret_digest());
    let change = transitions::add_first_ca(admin, signer, SecurityMode::Strict);
    if let Err(error) = node.handle.change_security(change).await {
        tracing::debug!(%error, "the CA is not committed yet");
    }
}
