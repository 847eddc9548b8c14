//! Expiry of postdated tokens: those that were created at a time that the masters have since taken back.
//!
//! Their dates stay, because it may be the present time that is wrong. Elapsed time bounds their life in either case.

use std::collections::BTreeMap;

use tepui_scheduler_core::registry::TokenRecord;
use tepui_std_ext::clock::{unix_time_ms, uptime_ms};

use super::change::commit;
use super::tokens::delete_tokens;
use crate::node::Node;

#[derive(Default)]
pub(super) struct PostdatedTokens {
    /// By token ID, the uptime by which its whole lifetime has passed.
    deadlines_ms: BTreeMap<String, i64>,
}

impl PostdatedTokens {
    /// Every master counts the time, and the one that is serving deletes.
    pub(super) async fn expire(&mut self, node: &Node, is_serving: bool) {
        let state = node.applied_state.latest().registry.security.clone();
        self.deadlines_ms.retain(|id, _| state.tokens.contains_key(id.as_str()));

        let now_ms = unix_time_ms();
        let mut due = Vec::new();
        for token in state.tokens.values() {
            if self.is_due(token, now_ms, uptime_ms()) {
                due.push(token.id.clone());
            }
        }

        if is_serving && !due.is_empty() {
            let deleted =
                commit(node, &|state| Ok(Some(delete_tokens(state, &|token| due.contains(&token.id))))).await;
            if deleted.is_ok() {
                tracing::info!(tokens = ?due, "deleted tokens whose lifetime has passed before their date of expiry");
            }
        }
    }

    fn is_due(&mut self, token: &TokenRecord, now_ms: u64, uptime_ms: i64) -> bool {
        if token.expires_ms != 0 && token.created_ms > now_ms {
            let lifetime_ms = token.expires_ms.saturating_sub(token.created_ms);
            self.deadlines_ms
                .entry(token.id.clone())
                .or_insert(uptime_ms.saturating_add_unsigned(lifetime_ms));
        }
        self.deadlines_ms.get(&token.id).is_some_and(|deadline_ms| *deadline_ms <= uptime_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_postdated_token_lasts_for_its_lifetime_and_others_are_left_alone() {
        for (created_ms, expires_ms, is_due) in [(9_000, 9_100, true), (9_000, 0, false), (500, 600, false)] {
            let token = TokenRecord { created_ms, expires_ms, ..TokenRecord::default() };
            let mut tokens = PostdatedTokens::default();
            assert!(!tokens.is_due(&token, 500, 0));
            assert!(!tokens.is_due(&token, 599, 99));
            assert_eq!(tokens.is_due(&token, 600, 100), is_due);
        }
    }
}
