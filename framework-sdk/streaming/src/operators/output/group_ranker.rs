//! The compiled `aggregate.rank`: holds the best groups of each partition until their window has no more.

use std::collections::BTreeMap;

use super::Scope;
use crate::language::job::expr::EvalError;
use crate::language::job::{SortKey, Term, Ties, TopGroups};
use crate::language::value::Value;
use crate::operators::sort::{TopRows, write_normalized};

#[derive(Clone)]
pub(super) struct GroupRanker {
    pub(super) count: u64,
    partition: Vec<Operand>,
    by: Vec<(Operand, SortKey)>,
    /// The number of a group's first columns that identify its window.
    bounds: usize,
    /// The index of the row's number.
    number: usize,
    window: Vec<Value>,
    best: BTreeMap<Vec<Value>, TopRows>,
}

/// An expression, and the same with more places if it is a decimal that has them.
#[derive(Clone)]
struct Operand {
    rounded: Term,
    precise: Option<Term>,
}

impl Operand {
    fn parse(text: &str, scope: &Scope<'_>) -> Self {
        Self { rounded: scope.parse_term(text), precise: scope.parse_unrounded(text) }
    }

    fn evaluate(&self, group: &[Value]) -> Result<[Value; 2], EvalError> {
        // A number that is too large for more places is ranked by those that it has.
        let precise = self.precise.as_ref().and_then(|term| term.evaluate_precisely(group).ok());
        Ok([self.rounded.evaluate_total(group)?.into_owned(), precise.unwrap_or(Value::Null)])
    }
}

impl GroupRanker {
    pub(super) fn new(spec: &TopGroups, scope: &Scope<'_>, bounds: usize) -> Self {
        Self {
            count: spec.ranking.count,
            partition: spec.partition.iter().map(|text| Operand::parse(text, scope)).collect(),
            by: spec.ranking.by.iter().map(|key| (Operand::parse(&key.column, scope), key.clone())).collect(),
            bounds,
            number: scope.columns.len() - 1,
            window: Vec::new(),
            best: BTreeMap::new(),
        }
    }

    pub(super) fn set_batch_time(&mut self, ms: i64) {
        for operand in self.by.iter_mut().map(|(operand, _)| operand).chain(&mut self.partition) {
            operand.rounded.set_batch_time(ms);
            if let Some(term) = &mut operand.precise {
                term.set_batch_time(ms);
            }
        }
    }

    pub(super) fn is_in_window(&self, group: &[Value]) -> bool {
        group.starts_with(&self.window)
    }

    pub(super) fn find_partition(&self, group: &[Value]) -> Result<Vec<Value>, EvalError> {
        let mut partition = Vec::new();
        for operand in &self.partition {
            partition.extend(operand.evaluate(group)?.map(|value| value.to_match_key().into_owned()));
        }
        Ok(partition)
    }

    /// Returns the normalized sort key of a group. The least ranks first.
    pub(super) fn find_sort_key(&self, group: &[Value]) -> Result<Vec<u8>, EvalError> {
        let mut key = Vec::new();
        for (operand, sort_key) in &self.by {
            for value in operand.evaluate(group)? {
                write_normalized(&value, sort_key, &mut key);
            }
        }
        Ok(key)
    }

    /// Adds a group. Before one of another window, call [`Self::take_rows`].
    pub(super) fn add(&mut self, group: &[Value]) -> Result<(), EvalError> {
        let partition = self.find_partition(group)?;
        let key = self.find_sort_key(group)?;

        group[..self.bounds].clone_into(&mut self.window);
        let top = self.best.entry(partition).or_insert_with(|| TopRows::new(self.count, Ties::First));
        top.add(&key, group.iter());
        Ok(())
    }

    /// Removes the groups of the window, and returns them with their numbers, by partition and number.
    pub(super) fn take_rows(&mut self) -> impl Iterator<Item = Vec<Value>> + use<> {
        let column = self.number;
        std::mem::take(&mut self.best).into_values().flat_map(move |top| {
            let mut groups = Vec::new();
            for (group, number) in top.list_rows().zip(1..) {
                let mut group = group.expect("the row was encoded by this process");
                group[column] = Value::Int(number);
                groups.push(group);
            }
            groups
        })
    }
}
