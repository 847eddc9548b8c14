//! Finds the administrator's tokens that are left on the former hosts of masters.

use tepui_scheduler_core::Registry;
use tepui_scheduler_core::authorization::Object;
use tepui_scheduler_core::registry::TokenRecord;

use crate::monitor::object::{Right, Subject, quote};
use crate::monitor::problem::{self, Cause, Problem};
use crate::security::host_token::{MARKER, id_prefix};
use crate::security_admin::users::ADMIN_USER;

/// `masters` are the API addresses of all members.
pub(in crate::monitor) fn find_problems<'a>(
    registry: &Registry,
    masters: impl Iterator<Item = &'a str>,
) -> Vec<Problem> {
    let prefixes: Vec<String> = masters.map(id_prefix).collect();

    let mut problems = Vec::new();
    for token in registry.security.tokens.values() {
        let is_host_token = token.user == ADMIN_USER && token.id.starts_with(MARKER);
        if is_host_token && !prefixes.iter().any(|prefix| token.id.starts_with(prefix.as_str())) {
            problems.push(describe(token));
        }
    }
    problems
}

fn describe(token: &TokenRecord) -> Problem {
    let subject =
        Subject::cluster().requiring(Right::Token, Object { owner: Some(&token.user), ..Object::ANY });
    let cause = Cause::new(
        "`tepui cluster` gave it to the host of a master that has since been removed or moved",
        "Revoke it. If you still use it, first get another one with `tepui security recover-admin`.",
        &format!("tepui token revoke {}", quote(&token.id)),
    );

    let what = format!("The administrator's token {} is left on a master's former host", token.id);
    Problem { key: token.id.clone(), what, ..Problem::new(problem::TOKEN_ORPHANED, subject, "", cause) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_a_host_token_without_a_master_is_a_problem() {
        let mut registry = Registry::default();
        for id in [id_prefix("a:1"), id_prefix("b:1"), "0123456789ab".to_owned()] {
            let token = TokenRecord { id: id.clone(), user: ADMIN_USER.to_owned(), ..Default::default() };
            registry.security.tokens.insert(id.into(), Arc::new(token));
        }

        let problems = find_problems(&registry, ["a:1", "c:1"].into_iter());
        assert_eq!(problems.len(), 1);
        assert_eq!(problems[0].key, id_prefix("b:1"));
    }
}
