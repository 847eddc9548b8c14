//! Sealing of the URLs of webhooks, which are credentials. A cluster in mode `off` has no key, and stores them plain.

use reqwest::Url;
use tepui_scheduler_core::Operation;
use tepui_scheduler_core::registry::{UpdateWebhook, WebhookRecord};

use crate::node::Node;
use crate::runtime::commit::CommitError;

/// Returns the associated data of a sealed URL. Stored webhooks depend on this text.
pub(crate) fn url_context(name: &str) -> String {
    format!("webhook {name}")
}

/// Returns the URL, unless this master lacks its key.
pub(crate) fn open_url(node: &Node, webhook: &WebhookRecord) -> Option<Url> {
    let plain = if webhook.is_sealed {
        let keys = node.security.decryption_keys(&node.applied_state.latest().registry)?;
        keys.open(&url_context(&webhook.name), &webhook.url).ok()?
    } else {
        webhook.url.clone()
    };
    Url::parse(str::from_utf8(&plain).ok()?).ok()
}

/// Seals the URLs that are plain, or have an earlier key, with the current one.
pub(super) async fn seal_all(node: &Node) -> Result<(), CommitError> {
    let webhooks: Vec<_> = node.applied_state.latest().registry.webhooks.values().cloned().collect();
    for webhook in webhooks {
        let Some(key) = node.security.sealing_key() else { break };
        let context = url_context(&webhook.name);
        if key.open(&context, &webhook.url).is_ok() {
            continue;
        }
        let Some(url) = open_url(node, &webhook) else { continue };

        let update = UpdateWebhook {
            name: webhook.name.clone(),
            revision: webhook.revision,
            sealed_url: Some(key.seal(&context, url.as_str().as_bytes())),
            ..UpdateWebhook::default()
        };
        node.handle.commit(Box::new(Operation::UpdateWebhook(update))).await?;
    }
    Ok(())
}
