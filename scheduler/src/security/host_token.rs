//! IDs of host tokens: the administrator's tokens that `tepui cluster` leaves on the masters' hosts.
//!
//! An ID is a marker, a digest of the master's API address and random digits, so it can be found when the host is gone.

use tepui_scheduler_core::Registry;

pub(crate) const MARKER: &str = "ad00";
const DIGEST_DIGITS: usize = 5;

/// Returns how the IDs of the tokens of the master at this API address begin.
pub fn id_prefix(master: &str) -> String {
    let mut digest = hex::encode(tepui_tls::digest(master.as_bytes()));
    digest.truncate(DIGEST_DIGITS);
    format!("{MARKER}{digest}")
}

/// Returns how a session or ticket names its token.
///
/// A host token has few random digits, so a later one may get its ID. The creation time tells them apart. Other tokens
/// are named by the ID alone, which is what masters of earlier releases expect.
pub(crate) fn format_reference(registry: &Registry, id: &str) -> String {
    match registry.security.tokens.get(id) {
        Some(token) if id.starts_with(MARKER) => format!("{id}@{}", token.created_ms),
        _ => id.to_owned(),
    }
}

/// Returns the ID in a reference, unless another token has it now.
pub(crate) fn resolve_reference(registry: &Registry, reference: &str) -> Option<String> {
    let id = reference.split_once('@').map_or(reference, |(id, _)| id);
    (format_reference(registry, id) == reference).then(|| id.to_owned())
}

#[cfg(test)]
mod tests {
    use tepui_scheduler_core::registry::TokenRecord;

    use super::*;

    fn create_registry(id: &str, created_ms: u64) -> Registry {
        let token = TokenRecord { id: id.to_owned(), created_ms, ..TokenRecord::default() };
        let mut registry = Registry::default();
        registry.security.tokens.insert(id.into(), token.into());
        registry
    }

    #[test]
    fn a_later_host_token_with_the_same_id_does_not_revive_a_session() {
        let id = id_prefix("192.0.2.1:5050") + "123";
        let registry = create_registry(&id, 1);
        let reference = format_reference(&registry, &id);

        assert_eq!(resolve_reference(&registry, &reference).as_ref(), Some(&id));
        assert_eq!(resolve_reference(&create_registry(&id, 2), &reference), None);
    }

    #[test]
    fn other_tokens_are_named_by_their_id() {
        let id = "0123456789ab";
        let registry = create_registry(id, 1);

        assert_eq!(format_reference(&registry, id), id);
        assert_eq!(resolve_reference(&registry, id).as_deref(), Some(id));
    }
}
