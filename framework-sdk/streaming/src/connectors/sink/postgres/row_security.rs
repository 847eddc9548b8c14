//! Row-level security of a target with `delete_when`. The server skips the rows that a policy hides from a `DELETE`,
//! without an error, so the policies are checked before each batch.

use super::session::Session;
use super::sql::literal;
use crate::connectors::sink::PublishError;

/// A policy that applies to the user.
struct Policy<'a> {
    /// As in `pg_policy`: `r` for `SELECT`, `d` for `DELETE` and `*` for all.
    command: &'a str,
    is_permissive: bool,
    condition: &'a str,
}

/// The rows that the user can delete by key.
#[derive(Debug, PartialEq, Eq)]
enum Deletable {
    All,
    /// Those that the user can see, as with a policy for each tenant.
    Visible,
    Fewer,
}

/// Returns a note if deletions reach only the rows that the user can see.
///
/// # Errors
/// If they may not even reach those.
pub(super) async fn check_deletions(session: &Session, table: &str) -> Result<Option<String>, PublishError> {
    // The role 0 is `PUBLIC`. A table with row security and no policy has one row of nulls.
    let select = format!(
        "SELECT polcmd, polpermissive, pg_get_expr(polqual, polrelid) FROM (SELECT) AS one \
         LEFT JOIN pg_policy ON polrelid = {0}::regclass AND EXISTS (SELECT FROM unnest(polroles) AS id \
         WHERE CASE id WHEN 0 THEN true ELSE pg_has_role(id, 'USAGE') END) WHERE row_security_active({0}::regclass)",
        literal(table)
    );
    let rows = session.send(&select).await?;
    if rows.is_empty() {
        return Ok(None);
    }

    let policies = rows.iter().filter_map(|row| {
        Some(Policy { command: row.get(0)?, is_permissive: row.get(1)? == "t", condition: row.get(2)? })
    });
    match find_deletable(&Vec::from_iter(policies)) {
        Deletable::All => Ok(None),
        Deletable::Visible => Ok(Some(format!(
            "row-level security hides some rows of {table}, which `sink.delete_when` cannot delete; if the job must \
             delete those too, give its user BYPASSRLS"
        ))),
        Deletable::Fewer => Err(PublishError::denied(
            "sink.table",
            format!(
                "row-level security would hide deletions from {table}; give the user in `sink.url` a policy for \
                 DELETE with the same condition as each policy for SELECT, or BYPASSRLS"
            ),
        )),
    }
}

/// A row must pass one permissive policy and all restrictive ones, both for `SELECT` and for `DELETE`.
fn find_deletable(policies: &[Policy<'_>]) -> Deletable {
    let list_conditions = |command: &str, is_permissive: bool| -> Vec<&str> {
        let applying = policies.iter().filter(|policy| [command, "*"].contains(&policy.command));
        applying
            .filter(|policy| policy.is_permissive == is_permissive)
            .map(|policy| policy.condition)
            .collect()
    };
    let shown = list_conditions("r", true);
    let hidden = list_conditions("r", false);
    let allowed = list_conditions("d", true);
    let forbidden = list_conditions("d", false);

    let allows_visible = allowed.contains(&"true") || shown.iter().all(|own| allowed.contains(own));
    let forbids_visible = forbidden.iter().any(|own| *own != "true" && !hidden.contains(own));
    if shown.is_empty() || !allows_visible || forbids_visible {
        Deletable::Fewer
    } else if shown.contains(&"true") && hidden.iter().all(|own| *own == "true") {
        Deletable::All
    } else {
        Deletable::Visible
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletions_must_reach_every_visible_row() {
        for (policies, expected) in [
            ("", Deletable::Fewer),
            ("d+true", Deletable::Fewer),
            ("r+true w+true", Deletable::Fewer),
            ("r+true d+mine", Deletable::Fewer),
            ("*+true d-mine", Deletable::Fewer),
            ("*+mine", Deletable::Visible),
            ("r+mine d+mine", Deletable::Visible),
            ("*+true *-mine", Deletable::Visible),
            ("r+mine r+true d+true", Deletable::All),
        ] {
            let parsed = policies.split_whitespace().map(|text| Policy {
                command: &text[..1],
                is_permissive: &text[1..2] == "+",
                condition: &text[2..],
            });
            assert_eq!(find_deletable(&Vec::from_iter(parsed)), expected, "{policies}");
        }
    }
}
