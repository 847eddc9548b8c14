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
    let rows = session.send(&select_policies(table)).await?;
    let mut note = None;
    for rows in rows.chunk_by(|one, other| (one.get(0), one.get(1)) == (other.get(0), other.get(1))) {
        let guarded = rows[0].get(0).unwrap_or_default();
        let role = rows[0].get(1).unwrap_or_default();
        let policies = rows.iter().filter_map(|row| {
            Some(Policy { command: row.get(2)?, is_permissive: row.get(3)? == "t", condition: row.get(4)? })
        });

        match find_deletable(&Vec::from_iter(policies)) {
            Deletable::All => {}
            Deletable::Visible => {
                note = Some(format!(
                    "row-level security hides some rows of {guarded}, which `sink.delete_when` cannot delete; if the \
                     job must delete those too, give the role {role} BYPASSRLS"
                ));
            }
            Deletable::Fewer => {
                let message = format!(
                    "row-level security would hide deletions from {guarded}; give the role {role} a policy for DELETE \
                     with the same condition as each policy for SELECT, or BYPASSRLS"
                );
                return Err(PublishError::denied("sink.table", message));
            }
        }
    }
    Ok(note)
}

/// Selects each table whose row security a deletion from `table` must pass, the role that counts there, and its
/// policies. A table without any has one row of nulls.
///
/// A view acts as its owner, unless it has `security_invoker`. A table from which the role may not delete is at most
/// read by the view. In `polroles`, 0 is `PUBLIC`.
fn select_policies(table: &str) -> String {
    format!(
        "WITH RECURSIVE reached (relation, actor) AS (SELECT {}::regclass::oid, current_user::name UNION \
             SELECT refobjid, CASE WHEN EXISTS (SELECT FROM pg_options_to_table(reloptions) \
                 WHERE CASE option_name WHEN 'security_invoker' THEN option_value::boolean END) \
                 THEN current_user ELSE pg_get_userbyid(relowner) END \
             FROM reached JOIN pg_class ON pg_class.oid = relation AND relkind = 'v' \
             JOIN pg_rewrite ON ev_class = relation \
             JOIN pg_depend ON classid = 'pg_rewrite'::regclass AND objid = pg_rewrite.oid \
                 AND refclassid = 'pg_class'::regclass AND refobjid <> relation) \
         SELECT relation::regclass, quote_ident(actor), polcmd, polpermissive, pg_get_expr(polqual, polrelid) \
         FROM reached JOIN pg_class ON pg_class.oid = relation JOIN pg_roles ON rolname = actor \
         LEFT JOIN pg_policy ON polrelid = relation AND EXISTS (SELECT FROM unnest(polroles) AS id \
             WHERE CASE id WHEN 0 THEN true ELSE pg_has_role(actor, id, 'USAGE') END) \
         WHERE relrowsecurity AND NOT rolsuper AND NOT rolbypassrls \
             AND (relforcerowsecurity OR NOT pg_has_role(actor, relowner, 'USAGE')) \
             AND has_table_privilege(actor, relation, 'DELETE') ORDER BY relation, actor",
        literal(table)
    )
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
