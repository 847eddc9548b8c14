//! Translation of a `SELECT` that ranks records. Its partition is grouped as by `GROUP BY`, and each group keeps the
//! columns that the `SELECT` reads. The expressions over these are computed only for the rows that are written.

use std::collections::BTreeSet;

use toml::Table;

use super::bound_expr::{Node, Scalar};
use super::grouping::{Grouping, add_input, compute_inputs};
use super::order::Ordering;
use super::output::{Aggregation, Output};
use super::relation::{Item, Relation, make_unique};
use super::row_number::{PendingRanking, Ranked, RowNumber, replace_parts};
use super::{build_table, unsupported};
use crate::language::job::{JobError, Source};

/// A `SELECT` with a call of `row_number`. All its expressions are over the same relation.
pub(super) struct RankedSelect {
    pub(super) number: RowNumber,
    pub(super) items: Vec<Item>,
    pub(super) qualify: Option<Scalar>,
    pub(super) ordering: Ordering,
}

impl RankedSelect {
    /// Applies [`replace_parts`] to all expressions except the call itself.
    pub(super) fn rebase(&mut self, find_field: &mut dyn FnMut(&Scalar) -> Option<usize>) {
        let items = self.items.iter_mut().map(|item| &mut item.value);
        let sort_keys = self.ordering.keys.iter_mut().map(|key| &mut key.value);
        for value in items.chain(&mut self.qualify).chain(sort_keys) {
            *value = replace_parts(value, find_field);
        }
    }

    pub(super) fn plan_records(mut self, input: Relation, source: &Source) -> Result<Relation, JobError> {
        if input.has_order_by && self.number.order.is_empty() {
            return Err(unsupported("row_number", "a subquery is not sorted; put its ORDER BY in OVER (…)"));
        }
        let mut grouping = Grouping::default();
        for key in &self.number.partition {
            grouping.add(key.clone(), &input, source.finite)?;
        }

        let mut columns = grouping.list_bounds();
        let first_key = columns.len();
        for key in &grouping.keys {
            add_column(&mut columns, key, &input);
        }
        let first_kept = columns.len();
        for field in self.list_kept_fields(&grouping) {
            add_column(&mut columns, &Node::Field(field).into(), &input);
        }

        let mut inputs = columns[first_key..].to_vec();
        let mut rows = self.translate_order(&input, &mut inputs, source)?;
        rows.insert("columns".to_owned(), list_names(&columns[first_kept..]).into());
        if inputs.iter().chain(&self.items).any(|item| item.value.as_call("unnest").is_some()) {
            return Err(unsupported("unnest", "cannot be combined with row_number(); move it to a subquery"));
        }

        let mut base = Relation::default();
        for (index, Item { name, value }) in columns.iter().enumerate() {
            base.add_column(name, input.infer_type(value)?);
            base.fields[index].sql_type = input.find_sql_type(value);
        }
        let ranking = PendingRanking::new(Ranked::Records, rows, &self.number.name, &mut base);

        let mut section = build_table([("keys", list_names(&columns[first_key..first_kept]).into())]);
        section.extend(
            grouping.expire_after.map(|length| ("expire_after".to_owned(), length.to_string().into())),
        );
        columns.push(Item { name: String::new(), value: self.number.call.clone() });
        self.rebase(&mut |part| {
            let column = columns.iter().position(|column| column.value == *part && !part.is_literal());
            grouping.find_bound(part).or(column)
        });

        let mut job_keys = compute_inputs(input, inputs)?;
        job_keys.extend(grouping.window.map(|(_, section)| ("window".to_owned(), section.into())));
        let mut aggregation =
            Aggregation { job_keys, section, ranking: Some(ranking), ..Aggregation::default() };
        if let Some(condition) = self.qualify {
            aggregation.add_condition(condition);
        }
        Output::create(base, Some(aggregation), &self.items, self.ordering)
    }

    /// Returns the fields that are read outside the partition and the call. They are in the order of the input, so
    /// that the state does not depend on that of the `SELECT` list.
    fn list_kept_fields(&self, grouping: &Grouping) -> BTreeSet<usize> {
        let sort_keys = self.ordering.keys.iter().map(|key| &key.value);
        let mut pending: Vec<&Scalar> =
            self.items.iter().map(|item| &item.value).chain(&self.qualify).chain(sort_keys).collect();

        let mut fields = BTreeSet::new();
        while let Some(value) = pending.pop() {
            if *value != self.number.call
                && !grouping.keys.contains(value)
                && grouping.find_bound(value).is_none()
            {
                fields.extend(value.as_field());
                pending.extend(value.operands.iter());
            }
        }
        fields
    }

    /// Returns the keys of `aggregate.rows` for the `ORDER BY` of the call, and adds its columns to `inputs`.
    fn translate_order(
        &self,
        input: &Relation,
        inputs: &mut Vec<Item>,
        source: &Source,
    ) -> Result<Table, JobError> {
        let mut rows = Table::new();
        let mut by = Vec::new();
        for (position, (key, direction)) in self.number.order.iter().enumerate() {
            let Some(clock) =
                ["event_time", "proctime"].into_iter().find(|name| matches!(key.as_call(name), Some([])))
            else {
                by.push(direction.translate(add_input(key, "sort_key", input, inputs)));
                continue;
            };

            // The job's clock breaks all ties.
            if (clock == "event_time") != source.event_time.is_some()
                || position + 1 < self.number.order.len()
            {
                let reason = "only the last sort key can be a clock: event_time() with `source.event_time`, and \
                              proctime() without it";
                return Err(unsupported(clock, reason));
            }
            rows.insert("ties".to_owned(), if direction.descending { "last" } else { "first" }.into());
        }

        rows.insert("by".to_owned(), by.into());
        Ok(rows)
    }
}

fn add_column(columns: &mut Vec<Item>, value: &Scalar, input: &Relation) {
    if columns.iter().all(|column| column.value != *value) {
        let name = value.as_field().map_or("key", |index| input.fields[index].name.as_str());
        let name = make_unique(name, |name| columns.iter().any(|column| column.name == name));
        columns.push(Item { name, value: value.clone() });
    }
}

fn list_names(columns: &[Item]) -> Vec<&str> {
    columns.iter().map(|column| column.name.as_str()).collect()
}
