//! Query planner: translates `WITH` and the clauses of a `SELECT` in evaluation order.
//!
//! Syntax nodes are destructured in full, so that a clause which a new parser version adds is a compile error.

use sqlparser::ast::{
    Cte, Distinct, GroupByExpr, LimitClause, OrderBy, OrderByKind, Query, Select, SelectItem,
    SelectItemQualifiedWildcardKind, SetExpr, WildcardAdditionalOptions, With,
};
use toml::Table;

use super::bind::{Binder, normalize, normalize_object};
use super::bound_expr::Node;
use super::from::{STREAM, apply_alias};
use super::relation::{Deduplication, Item, Relation};
use super::{build_table, grouping, reject_clauses, unsupported, window};
use crate::language::job::{Inputs, JobError};

/// More than the source and all lookup tables can have together.
const MAX_SELECTED_COLUMNS: usize = 5000;
const TOP_HINT: &str = "for the top rows of each window, use QUALIFY row_number() OVER (…) <= n";

pub(super) struct Planner<'a> {
    pub(super) inputs: &'a Inputs,
    /// The `WITH` queries in scope, innermost last. One that cannot be translated is an error only if it is used.
    named_queries: Vec<(String, Result<Relation, JobError>)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Outermost,
    Subquery,
}

impl<'a> Planner<'a> {
    pub(super) fn new(inputs: &'a Inputs) -> Result<Self, JobError> {
        if inputs.tables.iter().any(|table| table.name == STREAM) {
            return Err(JobError::single(
                "tables.source",
                "this name is reserved for the stream in SQL jobs",
            ));
        }
        Ok(Self { inputs, named_queries: Vec::new() })
    }

    pub(super) fn plan_statement(mut self, query: &Query) -> Result<Table, JobError> {
        Ok(self.plan_query(query, Level::Outermost, None)?.into_job_keys())
    }

    pub(super) fn plan_subquery(&mut self, query: &Query) -> Result<Relation, JobError> {
        let outer_queries = self.named_queries.len();
        let relation = self.plan_query(query, Level::Subquery, None);
        self.named_queries.truncate(outer_queries);
        relation
    }

    pub(super) fn find_named_query(&self, name: &str) -> Option<&Result<Relation, JobError>> {
        self.named_queries.iter().rfind(|(known, _)| known == name).map(|(_, relation)| relation)
    }

    /// `outer_order` is the `ORDER BY` that follows a query in parentheses.
    fn plan_query(
        &mut self,
        query: &Query,
        level: Level,
        outer_order: Option<&OrderBy>,
    ) -> Result<Relation, JobError> {
        // Records are immutable, so locks have no effect.
        let Query {
            with,
            body,
            order_by,
            limit_clause,
            fetch,
            locks: _,
            for_clause,
            settings,
            format_clause,
            pipe_operators,
        } = query;
        reject_clauses(&[
            ("FETCH", fetch.is_some()),
            ("FOR", for_clause.is_some()),
            ("SETTINGS", settings.is_some()),
            ("FORMAT", format_clause.is_some()),
            ("|>", !pipe_operators.is_empty()),
        ])?;
        match limit_clause {
            None => {}
            Some(LimitClause::LimitOffset { limit: None, offset: None, limit_by }) if limit_by.is_empty() => {
            }
            Some(LimitClause::LimitOffset { limit: None, .. }) => {
                return Err(unsupported("OFFSET", "not supported on a stream"));
            }
            Some(_) => return Err(unsupported("LIMIT", format!("not supported on a stream; {TOP_HINT}"))),
        }
        if order_by.is_some() && level == Level::Outermost {
            return Err(unsupported("ORDER BY", format!("a stream cannot be sorted; {TOP_HINT}")));
        }

        if let Some(with) = with {
            self.declare_named_queries(with)?;
        }
        let order_by = order_by.as_ref().or(outer_order);
        match &**body {
            SetExpr::Select(select) => self.plan_select(select, level, order_by),
            SetExpr::Query(inner) => self.plan_query(inner, level, order_by),
            SetExpr::SetOperation { op, .. } => Err(unsupported(op, "a job has only one source")),
            other => Err(unsupported(other, "expected SELECT … FROM source")),
        }
    }

    fn declare_named_queries(&mut self, with: &With) -> Result<(), JobError> {
        // Recursion needs a `UNION`, which is rejected.
        let With { cte_tables, recursive: _, with_token: _ } = with;
        let first = self.named_queries.len();
        for Cte { alias, query, from, materialized: _, closing_paren_token: _ } in cte_tables {
            let modifies_data = matches!(
                *query.body,
                SetExpr::Insert(_) | SetExpr::Update(_) | SetExpr::Delete(_) | SetExpr::Merge(_)
            );
            reject_clauses(&[("WITH … FROM", from.is_some()), ("WITH that modifies data", modifies_data)])?;

            let name = normalize(&alias.name);
            if self.named_queries[first..].iter().any(|(known, _)| *known == name) {
                return Err(unsupported(format!("WITH {name}"), "this name is defined twice"));
            }
            let relation = self.plan_subquery(query).and_then(|relation| apply_alias(relation, Some(alias)));
            self.named_queries.push((name, relation));
        }
        Ok(())
    }

    fn plan_select(
        &mut self,
        select: &Select,
        level: Level,
        order_by: Option<&OrderBy>,
    ) -> Result<Relation, JobError> {
        reject_other_clauses(select)?;
        let mut relation = self.plan_from(&select.from)?;
        if let Some(condition) = &select.selection {
            let text = Binder::new(&relation, &[]).bind(condition)?.render_predicate(&relation.fields)?;
            relation.push_operator(build_table([("filter", text.into())]))?;
        }

        let items = bind_select_list(&select.projection, &relation)?;
        let has_group_by = !matches!(&select.group_by, GroupByExpr::Expressions(keys, _) if keys.is_empty());
        if has_group_by || items.iter().any(|item| item.value.has_aggregate()) {
            if level == Level::Subquery {
                return Err(unsupported(
                    "GROUP BY",
                    "only supported in the outermost SELECT; filter groups with HAVING",
                ));
            }
            return grouping::plan(select, &items, relation);
        }

        if select.having.is_some() {
            return Err(unsupported("HAVING", "requires GROUP BY; filter records with WHERE"));
        }
        if select.qualify.is_some() {
            return Err(unsupported("QUALIFY", "requires GROUP BY; remove duplicates with DISTINCT ON (…)"));
        }

        relation.has_order_by |= order_by.is_some();
        let distinct = self.plan_distinct(select.distinct.as_ref(), &items, &relation)?;
        match order_by {
            Some(order_by) => select_with_sort_keys(&mut relation, items, order_by)?,
            None => relation.select(&items)?,
        }
        relation.distinct = distinct.or(relation.distinct);
        Ok(relation)
    }

    fn plan_distinct(
        &self,
        distinct: Option<&Distinct>,
        items: &[Item],
        input: &Relation,
    ) -> Result<Option<Deduplication>, JobError> {
        let exprs = match distinct {
            None | Some(Distinct::All) => return Ok(None),
            Some(Distinct::Distinct) => &[][..],
            Some(Distinct::On(exprs)) => exprs.as_slice(),
        };
        if input.distinct.is_some() {
            return Err(unsupported("DISTINCT", "a job can remove duplicates only once"));
        }
        if input.has_order_by {
            return Err(unsupported(
                "ORDER BY",
                "a stream cannot be sorted; DISTINCT keeps the first record of the input",
            ));
        }

        let mut keys = Vec::new();
        let mut within = None;
        for expr in exprs {
            let key = Binder::new(input, items).bind_sort_key(expr)?;
            match (key.as_call("within"), items.iter().find(|item| item.value == key)) {
                (Some([length]), _) if within.is_none() => {
                    within = Some(window::read_length("within", length)?)
                }
                (Some(_), _) => return Err(unsupported(expr, "expected one within(INTERVAL '…')")),
                (None, Some(item)) => keys.push(item.name.clone()),
                (None, None) => return Err(unsupported(expr, "every DISTINCT ON key must be selected")),
            }
        }

        if within.is_none() && !self.inputs.source.finite {
            let reason =
                "an unbounded stream requires a time limit: DISTINCT ON (key, within(INTERVAL '1 hour'))";
            return Err(unsupported("DISTINCT", reason));
        }
        if keys.is_empty() {
            keys = items.iter().map(|item| item.name.clone()).collect();
        }
        Ok(Some(Deduplication { keys, within }))
    }
}

fn reject_other_clauses(select: &Select) -> Result<(), JobError> {
    let Select {
        // Translated.
        distinct: _,
        projection: _,
        from: _,
        selection: _,
        having: _,
        qualify: _,
        // Without effect on the result. A use of a named window is rejected.
        select_token: _,
        optimizer_hints: _,
        top_before_distinct: _,
        named_window: _,
        window_before_qualify: _,
        flavor: _,
        // Rejected.
        group_by: GroupByExpr::All(group_modifiers) | GroupByExpr::Expressions(_, group_modifiers),
        select_modifiers,
        top,
        exclude,
        into,
        lateral_views,
        prewhere,
        connect_by,
        cluster_by,
        distribute_by,
        sort_by,
        value_table_mode,
    } = select;
    reject_clauses(&[
        ("GROUP BY … WITH", !group_modifiers.is_empty()),
        ("SELECT modifier", select_modifiers.is_some()),
        ("TOP", top.is_some()),
        ("EXCLUDE", exclude.is_some()),
        ("INTO", into.is_some()),
        ("LATERAL VIEW", !lateral_views.is_empty()),
        ("PREWHERE", prewhere.is_some()),
        ("CONNECT BY", !connect_by.is_empty()),
        ("CLUSTER BY", !cluster_by.is_empty()),
        ("DISTRIBUTE BY", !distribute_by.is_empty()),
        ("SORT BY", !sort_by.is_empty()),
        ("SELECT AS", value_table_mode.is_some()),
    ])
}

fn bind_select_list(list: &[SelectItem], input: &Relation) -> Result<Vec<Item>, JobError> {
    let binder = Binder::new(input, &[]);
    let mut items = Vec::new();
    for item in list {
        match item {
            SelectItem::ExprWithAlias { expr, alias } => {
                items.push(Item { name: normalize(alias), value: binder.bind(expr)? })
            }
            SelectItem::UnnamedExpr(expr) => {
                let value = binder.bind(expr)?;
                items.push(match value.node {
                    Node::Field(index) => input.select_field(index),
                    Node::WindowBound(name) => Item { name: name.to_owned(), value },
                    _ => return Err(unsupported(expr, "this expression needs a name; add AS …")),
                });
            }
            SelectItem::Wildcard(options) if is_plain_wildcard(options) => {
                items.extend(input.expand_wildcard(None)?)
            }
            SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(table), options)
                if is_plain_wildcard(options) =>
            {
                items.extend(input.expand_wildcard(Some(&normalize_object(table)?))?);
            }
            other => return Err(unsupported(other, "not supported in the SELECT list")),
        }
        if items.len() > MAX_SELECTED_COLUMNS {
            return Err(unsupported("SELECT", "too many columns"));
        }
    }

    // SQL would pair their elements, whereas two operators would multiply them.
    if items.iter().filter(|item| item.value.as_call("unnest").is_some()).count() > 1 {
        return Err(unsupported("unnest", "only one is allowed per SELECT; move the others to subqueries"));
    }
    Ok(items)
}

fn is_plain_wildcard(options: &WildcardAdditionalOptions) -> bool {
    matches!(
        options,
        WildcardAdditionalOptions {
            wildcard_token: _,
            opt_ilike: None,
            opt_exclude: None,
            opt_except: None,
            opt_replace: None,
            opt_rename: None,
            opt_alias: None,
        }
    )
}

/// Selects the items of a subquery with an `ORDER BY`, which in SQL does not order the outer query. As in release
/// 0.1.0, the sort keys that are not selected are projected along with the items, and then dropped.
fn select_with_sort_keys(
    relation: &mut Relation,
    mut items: Vec<Item>,
    order_by: &OrderBy,
) -> Result<(), JobError> {
    let OrderBy { kind: OrderByKind::Expressions(keys), interpolate: None } = order_by else {
        return Err(unsupported(order_by, "a stream cannot be sorted"));
    };

    let selected = items.len();
    for key in keys {
        let mut pending = vec![Binder::new(relation, &items[..selected]).bind_sort_key(&key.expr)?];
        while let Some(value) = pending.pop() {
            if !items.iter().any(|item| item.value == value) {
                let item = value.as_field().map(|index| relation.select_field(index));
                items.extend(item.filter(|new| items.iter().all(|item| item.name != new.name)));
                pending.extend(value.operands.iter().rev().cloned());
            }
        }
    }

    relation.select(&items)?;
    let items: Vec<Item> = (0..selected).map(|index| relation.select_field(index)).collect();
    relation.select(&items)
}
