//! Translation of `GROUP BY`, `HAVING` and `QUALIFY` to a job's window and aggregation.
//!
//! These come last in a job, and their output has a fixed column order: the window's bounds, the keys, the values. A
//! `SELECT` list in another order is rejected, because the output would not match it.

use sqlparser::ast::{
    BinaryOperator, Distinct, Expr, GroupByExpr, OrderByExpr, OrderByOptions, OrderBySort, Select,
    WindowSpec, WindowType,
};
use toml::{Table, Value};

use super::bind::{Binder, normalize_object, read_arguments, strip_parentheses};
use super::bound_expr::{Node, Scalar};
use super::literal::Interval;
use super::relation::{Field, Item, Relation, make_unique};
use super::{build_table, unsupported, window};
use crate::language::job::JobError;

/// The bound items of `GROUP BY`.
#[derive(Default)]
struct Grouping {
    keys: Vec<Scalar>,
    /// The call of the window function, and the job's `window` section.
    window: Option<(Scalar, Table)>,
    expire_after: Option<Interval>,
}

/// Adds the aggregation of `select`, whose `SELECT` list is `items`.
pub(super) fn plan(select: &Select, items: &[Item], mut relation: Relation) -> Result<Relation, JobError> {
    if !matches!(select.distinct, None | Some(Distinct::All)) {
        return Err(unsupported("DISTINCT", "cannot be combined with GROUP BY; move it to a subquery"));
    }

    let grouping = Grouping::bind(&select.group_by, items, &relation)?;
    let (keys, aggregates) = grouping.partition(items)?;
    let mut inputs = keys.to_vec();
    let values = aggregates.iter().map(|item| translate_aggregate(item, &relation, &mut inputs));
    let values = values.collect::<Result<Vec<_>, _>>()?;

    let names: Vec<&str> = keys.iter().map(|key| key.name.as_str()).collect();
    let mut section = build_table([("keys", names.into()), ("values", values.into())]);
    section
        .extend(grouping.expire_after.map(|length| ("expire_after".to_owned(), length.to_string().into())));

    let outputs = [grouping.list_bounds().as_slice(), keys, aggregates].concat();
    let binder = Binder::new(&relation, items);
    if let Some(condition) = &select.having {
        let fields: Vec<Field> = outputs.iter().map(|item| Field::new(None, &item.name)).collect();
        let Some(predicate) = rebase(&binder.bind(condition)?, &outputs, &relation) else {
            let reason = "HAVING can use only the keys and aggregates of the SELECT list";
            return Err(unsupported(condition, reason));
        };
        section.insert("having".to_owned(), predicate.render_predicate(&fields)?.into());
    }
    if let Some(condition) = &select.qualify {
        section.insert("top".to_owned(), translate_top(condition, binder, &outputs, &grouping)?.into());
    }
    if inputs.iter().any(|item| item.value.as_call("unnest").is_some()) {
        return Err(unsupported("unnest", "cannot be combined with GROUP BY; move it to a subquery"));
    }

    // A job deduplicates after its operators. Computing the inputs first gives the same rows if the keys are kept.
    let mut distinct = relation.distinct.take();
    for key in distinct.iter_mut().flat_map(|distinct| &mut distinct.keys) {
        let value = Node::Field(relation.resolve(None, key)?).into();
        *key = add_input(&value, key, &relation, &mut inputs);
    }
    relation.provide(&inputs)?;
    relation.distinct = distinct;

    relation.aggregation = build_table([("aggregate", section.into())]);
    relation.aggregation.extend(grouping.window.map(|(_, section)| ("window".to_owned(), section.into())));
    Ok(relation)
}

impl Grouping {
    fn bind(group_by: &GroupByExpr, items: &[Item], input: &Relation) -> Result<Self, JobError> {
        let mut grouping = Self::default();
        let GroupByExpr::Expressions(exprs, _) = group_by else {
            for item in items.iter().filter(|item| !item.value.has_aggregate()) {
                grouping.add(item.value.clone(), input)?;
            }
            return Ok(grouping);
        };

        for expr in exprs {
            grouping.add(Binder::new(input, items).bind_group_key(expr)?, input)?;
            if grouping.keys.last().is_some_and(|key| items.iter().all(|item| item.value != *key)) {
                return Err(unsupported(expr, "every GROUP BY column is in the output and must be selected"));
            }
        }
        Ok(grouping)
    }

    fn add(&mut self, key: Scalar, input: &Relation) -> Result<(), JobError> {
        match (&key.node, key.as_call("expire_after")) {
            _ if self.is_window(&key) => {}
            (Node::Window(name), _) if self.window.is_some() => {
                return Err(unsupported(name, "only one window is allowed"));
            }
            (Node::Window(name), _) => {
                let section = window::translate(name, &key.operands, &input.fields)?;
                self.window = Some((key, section));
            }
            (_, Some([length])) if self.expire_after.is_none() => {
                self.expire_after = Some(window::read_length("expire_after", length)?);
            }
            (_, Some(_)) => return Err(unsupported("GROUP BY", "expected one expire_after(INTERVAL '…')")),
            _ => self.keys.push(key),
        }
        Ok(())
    }

    /// Returns whether `value` is the window or one of its bounds.
    fn is_window(&self, value: &Scalar) -> bool {
        self.window
            .as_ref()
            .is_some_and(|(call, _)| call == value || matches!(value.node, Node::WindowBound(_)))
    }

    /// Returns the expressions for the window's bounds, in output order.
    fn list_bounds(&self) -> Vec<Item> {
        let Some((call, _)) = &self.window else { return Vec::new() };
        let [start, end] =
            window::BOUNDS.map(|name| Item { name: name.to_owned(), value: Node::WindowBound(name).into() });
        vec![Item { name: start.name.clone(), value: call.clone() }, start, end]
    }

    /// Checks the order of the `SELECT` list, and returns its keys and its aggregates.
    fn partition<'a>(&self, mut items: &'a [Item]) -> Result<(&'a [Item], &'a [Item]), JobError> {
        for bound in self.list_bounds() {
            if items.first().is_some_and(|item| item.name == bound.name && item.value == bound.value) {
                items = &items[1..];
            }
        }

        let is_aggregate = |item: &Item| matches!(item.value.node, Node::Aggregate(_));
        let first_aggregate = items.iter().position(is_aggregate).unwrap_or(items.len());
        for (index, item) in items.iter().enumerate().filter(|(_, item)| !is_aggregate(item)) {
            let reason = if self.is_window(&item.value) {
                "the window must be selected first, AS window_start, or omitted"
            } else if item.value.has_aggregate() {
                "expressions over aggregates are not supported"
            } else if !self.keys.contains(&item.value) {
                "must be in GROUP BY, or be one of count, sum, min, max, avg, first and last"
            } else if index > first_aggregate {
                "keys must be selected before the aggregates"
            } else {
                continue;
            };
            return Err(unsupported(&item.name, reason));
        }

        if first_aggregate == items.len() {
            return Err(unsupported("GROUP BY", "select at least one aggregate, or use DISTINCT"));
        }
        Ok(items.split_at(first_aggregate))
    }
}

/// Translates one aggregate function, and adds its argument to `inputs`.
fn translate_aggregate(item: &Item, relation: &Relation, inputs: &mut Vec<Item>) -> Result<Value, JobError> {
    let Node::Aggregate(function) = item.value.node else {
        return Err(unsupported(&item.name, "expected an aggregate"));
    };
    if relation.has_order_by && matches!(function, "first" | "last") {
        return Err(unsupported(
            "ORDER BY",
            format!("a stream cannot be sorted; {function} goes by event time"),
        ));
    }

    let mut entry = build_table([("function", function.into()), ("as", item.name.as_str().into())]);
    if let Some(argument) = item.value.operands.first() {
        entry.insert("column".to_owned(), add_input(argument, &item.name, relation, inputs).into());
    }
    Ok(entry.into())
}

/// Adds `value` to `inputs` unless it is there, and returns its name: that of its column, or `name` if it is computed.
fn add_input(value: &Scalar, name: &str, relation: &Relation, inputs: &mut Vec<Item>) -> String {
    let projected = relation.as_projected(value);
    let is_same = |item: &&Item| {
        item.value == *value || projected.is_some() && relation.as_projected(&item.value) == projected
    };
    if let Some(existing) = inputs.iter().find(is_same) {
        return existing.name.clone();
    }

    let name = projected.map_or(name, |(column, _)| column);
    let name = make_unique(name, |name| inputs.iter().any(|item| item.name == name));
    inputs.push(Item { name: name.clone(), value: value.clone() });
    name
}

/// Rewrites an expression over `input` as one over `outputs`, if these determine it.
fn rebase(value: &Scalar, outputs: &[Item], input: &Relation) -> Option<Scalar> {
    let index = match (outputs.iter().position(|item| item.value == *value), &value.node) {
        _ if value.is_literal() => return Some(value.clone()),
        (Some(index), _) => index,
        // A column that is no key has no value here, so its name means the output column: `sum(fare) AS fare`.
        (None, Node::Field(index)) => {
            outputs.iter().position(|item| item.name == input.fields[*index].name)?
        }
        (None, Node::Aggregate(_) | Node::Window(_) | Node::WindowBound(_)) => return None,
        (None, node) => {
            let operands = value.operands.iter().map(|operand| rebase(operand, outputs, input));
            return Some(Scalar::new(node.clone(), operands.collect::<Option<_>>()?));
        }
    };
    Some(Node::Field(index).into())
}

fn translate_top(
    condition: &Expr,
    binder: Binder<'_>,
    outputs: &[Item],
    grouping: &Grouping,
) -> Result<Table, JobError> {
    let usage = || {
        let form = "row_number() OVER (PARTITION BY window_start ORDER BY <selected column> DESC) <= n";
        unsupported("QUALIFY", format!("requires a window in GROUP BY, and the form {form}"))
    };

    let Expr::BinaryOp { left, op, right } = strip_parentheses(condition) else { return Err(usage()) };
    let (partition, order) = read_row_number(left).ok_or_else(usage)?;
    let Node::Number(limit) = binder.bind(right)?.node else { return Err(usage()) };
    let count = match (op, limit.parse::<i64>()) {
        (BinaryOperator::LtEq, Ok(count)) | (BinaryOperator::Eq, Ok(count @ 1)) => count,
        (BinaryOperator::Lt, Ok(limit)) => limit.saturating_sub(1),
        _ => return Err(usage()),
    };

    // A number in `OVER` is a constant, not a position.
    let bind = |expr: &Expr| {
        if matches!(strip_parentheses(expr), Expr::Value(_)) {
            Err(usage())
        } else {
            binder.bind_sort_key(expr)
        }
    };
    for expr in partition {
        if !grouping.is_window(&bind(expr)?) {
            return Err(usage());
        }
    }

    let order = bind(order)?;
    let by = outputs.iter().find(|item| item.value == order).ok_or_else(usage)?;
    Ok(build_table([("by", by.name.as_str().into()), ("n", count.into())]))
}

/// Returns the partition and the sort key of `row_number() OVER (PARTITION BY … ORDER BY key DESC)`.
fn read_row_number(expr: &Expr) -> Option<(&[Expr], &Expr)> {
    let Expr::Function(function) = strip_parentheses(expr) else { return None };
    let WindowType::WindowSpec(spec) = function.over.as_ref()? else { return None };
    let WindowSpec { window_name: None, partition_by, order_by, window_frame: None } = spec else {
        return None;
    };
    let [OrderByExpr { expr: key, options, with_fill: None }] = order_by.as_slice() else { return None };

    let is_supported = normalize_object(&function.name).ok()? == "row_number"
        && read_arguments(function).ok()?.args.is_empty()
        && function.filter.is_none()
        && !partition_by.is_empty()
        && matches!(
            options,
            OrderByOptions { sort: Some(OrderBySort::Desc), nulls_first: None | Some(false) }
        );
    is_supported.then_some((partition_by.as_slice(), key))
}
