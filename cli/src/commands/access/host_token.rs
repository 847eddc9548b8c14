//! Host tokens: the administrator's tokens that `tepui cluster` leaves on the masters' hosts.

use tepui_scheduler::security::host_token::id_prefix;
use tepui_scheduler::security::messages::{REVOKE_PATH, Revocation, TOKENS_PATH, TokenInfo};
use tepui_sdk::operator::Client;
use tepui_tls::JoinToken;

use crate::{api, output};

pub(crate) fn generate_id(master: &str) -> String {
    let prefix = id_prefix(master);
    let mut id = tepui_tls::random_id();
    id.replace_range(..prefix.len(), &prefix);
    id
}

/// Returns whether the leader rejects the client's token. Without a response it may be valid.
pub(crate) async fn is_rejected(client: &Client) -> bool {
    let result = api::read::<Vec<TokenInfo>>(client, TOKENS_PATH).await;
    result.is_err_and(|error| api::rejection_status(&error) == Some(401))
}

pub(crate) fn belongs_to(token: &str, master: &str) -> bool {
    JoinToken::parse(token).is_ok_and(|token| token.id.starts_with(&id_prefix(master)))
}

/// Revokes the tokens of a removed master's host. `own_token` is the client's.
pub(crate) async fn revoke_all(client: &Client, own_token: &str, master: &str) -> anyhow::Result<()> {
    let own_id = JoinToken::parse(own_token).map(|token| token.id).unwrap_or_default();
    let mut tokens: Vec<TokenInfo> = api::read(client, TOKENS_PATH).await?;
    tokens.retain(|token| token.id.starts_with(&id_prefix(master)));
    // The client needs its own token until the end.
    tokens.sort_by_key(|token| token.id == own_id);

    for token in tokens {
        revoke(client, &token.id).await?;
        output::print_status(&format!("revoked the administrator's token {} of {master}", token.id));
    }
    Ok(())
}

pub(crate) fn describe_failure(master: &str, error: &anyhow::Error) -> String {
    format!(
        "warning: the host of {master} may keep an administrator's token ({error:#}); revoke those of \
         `tepui token list` that begin with {}",
        id_prefix(master)
    )
}

pub(crate) async fn revoke(client: &Client, id: &str) -> anyhow::Result<()> {
    let revocation = serde_json::to_vec(&Revocation::Token(id.to_owned()))?;
    api::post_once(client, REVOKE_PATH, revocation.into()).await.map(drop)
}
