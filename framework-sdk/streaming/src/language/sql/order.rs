//! `ORDER BY`, `LIMIT`, `OFFSET` and `FETCH`, and their translation to the `order` section of a job.

use sqlparser::ast::{
    self, Expr, Fetch, LimitClause, OrderBy, OrderByExpr, OrderByKind, OrderByOptions, OrderBySort,
};
use toml::{Table, Value};

use super::bind::{Binder, strip_parentheses};
use super::bound_expr::Scalar;
use super::relation::{Item, Relation, make_unique};
use super::{build_table, reject_clauses, unsupported};
use crate::language::job::JobError;

/// The rows that `LIMIT` and `OFFSET` keep.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RowRange {
    pub(super) offset: i64,
    pub(super) limit: Option<i64>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct SortKey {
    pub(super) value: Scalar,
    pub(super) descending: bool,
    pub(super) nulls_first: bool,
}

/// The bound `ORDER BY`, `LIMIT` and `OFFSET` of a query. The default keeps all rows in their order.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Ordering {
    pub(super) keys: Vec<SortKey>,
    pub(super) range: RowRange,
}

impl RowRange {
    pub(super) fn read(clause: Option<&LimitClause>, fetch: Option<&Fetch>) -> Result<Self, JobError> {
        let (limit, offset) = match clause {
            None => (None, None),
            Some(LimitClause::OffsetCommaLimit { offset, limit }) => (Some(limit), Some(offset)),
            Some(LimitClause::LimitOffset { limit, offset, limit_by }) => {
                reject_clauses(&[("LIMIT … BY", !limit_by.is_empty())])?;
                (limit.as_ref(), offset.as_ref().map(|offset| &offset.value))
            }
        };

        let mut limit = limit.map(read_count).transpose()?.flatten();
        if let Some(Fetch { with_ties, percent, quantity }) = fetch {
            reject_clauses(&[
                ("FETCH … WITH TIES", *with_ties),
                ("FETCH … PERCENT", *percent),
                ("FETCH after LIMIT", limit.is_some()),
            ])?;
            limit = quantity.as_ref().map_or(Ok(Some(1)), read_count)?;
        }
        Ok(Self { offset: offset.map(read_count).transpose()?.flatten().unwrap_or(0), limit })
    }

    pub(super) fn keeps_all(self) -> bool {
        self == Self::default()
    }

    /// Returns the rows that `outer` keeps of those that this range keeps.
    pub(super) fn then(self, outer: Self) -> Self {
        let rest = self.limit.map(|limit| (limit - outer.offset).max(0));
        Self {
            offset: self.offset.saturating_add(outer.offset),
            limit: rest.into_iter().chain(outer.limit).min(),
        }
    }
}

/// Reads a number of rows. `NULL` is no limit.
fn read_count(expr: &Expr) -> Result<Option<i64>, JobError> {
    let count = match strip_parentheses(expr) {
        Expr::Value(value) => match &value.value {
            ast::Value::Null => return Ok(None),
            ast::Value::Number(number, _) => number.replace('_', "").parse().ok(),
            _ => None,
        },
        _ => None,
    };
    count.map(Some).ok_or_else(|| unsupported(expr, "expected a whole number of rows, 0 or more"))
}

/// Returns whether a sort key is descending, and whether its nulls come first.
pub(super) fn read_direction(options: &OrderByOptions) -> Result<(bool, bool), JobError> {
    let descending = match options.sort {
        None | Some(OrderBySort::Asc) => false,
        Some(OrderBySort::Desc) => true,
        Some(OrderBySort::Using(_)) => return Err(unsupported("ORDER BY … USING", "write ASC or DESC")),
    };
    Ok((descending, options.nulls_first.unwrap_or(descending)))
}

impl Ordering {
    /// Binds the keys over `input`, and over `items`, the `SELECT` list.
    pub(super) fn bind(
        order_by: Option<&OrderBy>,
        range: RowRange,
        input: &Relation,
        items: &[Item],
    ) -> Result<Self, JobError> {
        let mut ordering = Self { keys: Vec::new(), range };
        let Some(OrderBy { kind, interpolate }) = order_by else { return Ok(ordering) };
        reject_clauses(&[("INTERPOLATE", interpolate.is_some())])?;

        let mut add = |value: Scalar, options: &OrderByOptions| -> Result<(), JobError> {
            let (descending, nulls_first) = read_direction(options)?;
            ordering.keys.push(SortKey { value, descending, nulls_first });
            Ok(())
        };
        match kind {
            OrderByKind::All(options) => {
                items.iter().try_for_each(|item| add(item.value.clone(), options))?
            }
            OrderByKind::Expressions(keys) => {
                for OrderByExpr { expr, options, with_fill } in keys {
                    reject_clauses(&[("WITH FILL", with_fill.is_some())])?;
                    add(Binder::new(input, items).bind_sort_key(expr)?, options)?;
                }
            }
        }
        Ok(ordering)
    }

    /// Replaces the expression of each key.
    pub(super) fn rewrite(
        mut self,
        rewrite: &mut dyn FnMut(&Scalar) -> Result<Scalar, JobError>,
    ) -> Result<Self, JobError> {
        for key in &mut self.keys {
            key.value = rewrite(&key.value)?;
        }
        Ok(self)
    }

    /// Appends the keys that are not among `items`, whose expressions are over `input`.
    pub(super) fn add_missing_keys(&self, items: &mut Vec<Item>, input: &Relation) {
        for SortKey { value, .. } in &self.keys {
            if items.iter().all(|item| item.value != *value) {
                let name = value.as_field().map_or("sort_key", |index| &input.fields[index].name);
                let name = make_unique(name, |name| items.iter().any(|item| item.name == name));
                items.push(Item { name, value: value.clone() });
            }
        }
    }

    /// Returns the `order` section, if the job needs one, and adds the columns that only it needs to `items`.
    pub(super) fn translate(&self, items: &mut Vec<Item>, input: &Relation) -> Option<Table> {
        if *self == Self::default() {
            return None;
        }
        let selected = items.len();
        self.add_missing_keys(items, input);

        let translate_key = |key: &SortKey| {
            let item = items.iter().find(|item| item.value == key.value)?;
            let mut entry = build_table([("column", item.name.as_str().into())]);
            if key.descending {
                entry.insert("descending".to_owned(), true.into());
            }
            if key.nulls_first != key.descending {
                entry.insert("nulls".to_owned(), if key.nulls_first { "first" } else { "last" }.into());
            }
            Some(Value::Table(entry))
        };
        let by: Vec<Value> = self.keys.iter().filter_map(translate_key).collect();
        let dropped: Vec<Value> = items[selected..].iter().map(|item| item.name.as_str().into()).collect();

        let mut section = Table::new();
        for (key, list) in [("by", by), ("drop", dropped)].into_iter().filter(|(_, list)| !list.is_empty()) {
            section.insert(key.to_owned(), list.into());
        }
        section.extend(self.range.limit.map(|limit| ("limit".to_owned(), limit.into())));
        if self.range.offset > 0 {
            section.insert("offset".to_owned(), self.range.offset.into());
        }
        Some(section)
    }
}
