//! Signed credentials: agent tickets, session cookies and keys, and artifact tokens.
//!
//! Each is a set of claims with a MAC under the sealing key, so every master can verify it and none stores it. The MAC
//! covers the audience, so a credential is useless anywhere else.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use tepui_proto::artifact::ArtifactId;
use tepui_tls::{SealingKey, constant_time_eq};

pub(super) const PREFIX: &str = "tepui1.signed.";

/// Where a credential is valid.
#[derive(Clone, Copy)]
pub(crate) enum Audience<'a> {
    Agent(&'a str),
    Dashboard,
    SessionKey,
    /// The calls that a master makes for a client with a session key.
    Gateway,
    Artifact(ArtifactId),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Claims {
    pub(super) principal: String,
    /// The token whose revocation also ends this credential.
    pub(super) token_id: Option<String>,
    pub(super) expires_ms: u64,
}

fn compute_mac(key: &SealingKey, audience: Audience<'_>, payload: &str) -> String {
    let (context, name) = match audience {
        Audience::Agent(id) => ("ticket", id.to_owned()),
        Audience::Dashboard => ("session", String::new()),
        Audience::SessionKey => ("session-key", String::new()),
        Audience::Gateway => ("gateway", String::new()),
        Audience::Artifact(id) => ("artifact", id.to_path()),
    };
    // A payload has no dot.
    BASE64.encode(key.mac(context, format!("{payload}.{name}").as_bytes()))
}

pub(super) fn sign(key: &SealingKey, audience: Audience<'_>, claims: &Claims) -> String {
    let Claims { principal, token_id, expires_ms } = claims;
    let payload =
        BASE64.encode(format!("{expires_ms} {} {principal}", token_id.as_deref().unwrap_or_default()));
    format!("{PREFIX}{payload}.{}", compute_mac(key, audience, &payload))
}

pub(crate) fn verify(key: &SealingKey, audience: Audience<'_>, text: &str, now_ms: u64) -> Option<Claims> {
    let (payload, mac) = text.strip_prefix(PREFIX)?.split_once('.')?;
    if !constant_time_eq(mac.as_bytes(), compute_mac(key, audience, payload).as_bytes()) {
        return None;
    }

    let payload = String::from_utf8(BASE64.decode(payload).ok()?).ok()?;
    let mut fields = payload.splitn(3, ' ');
    let expires_ms = fields.next()?.parse().ok().filter(|expires_ms| now_ms < *expires_ms)?;
    let token_id = fields.next().filter(|id| !id.is_empty()).map(str::to_owned);
    Some(Claims { principal: fields.next()?.to_owned(), token_id, expires_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_is_valid_only_unchanged_for_its_audience_and_until_it_expires() {
        let (key, agent) = (SealingKey::generate(), Audience::Agent("a"));
        let claims = Claims { principal: "ana b.".into(), token_id: Some("1f".into()), expires_ms: 10 };
        let ticket = sign(&key, agent, &claims);
        assert_eq!(verify(&key, agent, &ticket, 9), Some(claims));
        assert_eq!(verify(&key, agent, &ticket, 10), None);
        assert_eq!(verify(&key, Audience::Agent("b"), &ticket, 9), None);
        assert_eq!(verify(&key, Audience::Dashboard, &ticket, 9), None);
        assert_eq!(verify(&SealingKey::generate(), agent, &ticket, 9), None);
        for index in 0..ticket.len() {
            let mut changed = ticket.clone().into_bytes();
            changed[index] ^= 1;
            assert_eq!(verify(&key, agent, str::from_utf8(&changed).unwrap(), 9), None, "{index}");
        }
    }
}
