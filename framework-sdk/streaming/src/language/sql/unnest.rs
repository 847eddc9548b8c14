//! Functions that return a row for each element of an array, in `FROM` and in the `SELECT` list.
//!
//! All bind to `unnest(array, 'type')`, which becomes an `unnest` operator. `unnest(split(…))` is a `split` instead.

use sqlparser::ast::{
    self, Expr, FunctionArg, FunctionArgExpr, Join, JoinConstraint, JoinOperator, TableAlias,
    TableAliasColumnDef, TableFactor,
};

use super::bind::{Binder, normalize, normalize_object, strip_parentheses};
use super::bound_expr::{CONSTANTS, Node, Precedence, Scalar};
use super::literal::read_cast_target;
use super::relation::{Field, Item, Relation, make_unique};
use super::sql_type::SqlType;
use super::{build_table, unsupported};
use crate::language::job::JobError;
use crate::language::job::expr::Context;
use crate::language::job::expr::parser::parse_array;
use crate::language::value::{Column, Type};

/// The functions, each with the one that computes its array. Each `json_` function is also known as `jsonb_`.
const FUNCTIONS: [(&str, Option<&str>); 8] = [
    ("unnest", None),
    ("json_array_elements", None),
    ("json_array_elements_text", None),
    ("json_each", Some("json_entries")),
    ("json_each_text", Some("json_entries")),
    ("json_object_keys", Some("json_keys")),
    ("string_to_table", Some("string_to_array")),
    ("regexp_split_to_table", Some("regexp_split_to_array")),
];

fn find_function(name: &str) -> Option<(&'static str, Option<&'static str>)> {
    FUNCTIONS.into_iter().find(|(known, _)| *known == name.replacen("jsonb", "json", 1))
}

/// Returns the array and the type of its elements, if `value` is a call that [`Relation::bind_unnest`] has bound.
/// The type is `None` if nothing declares one.
fn read_unnest(value: &Scalar) -> Option<(&Scalar, Option<Type>)> {
    let [array, Scalar { node: Node::Text(kind), .. }] = value.as_call("unnest")? else { return None };
    Some((array, Type::from_name(kind)))
}

/// A function in `FROM`.
pub(super) struct TableCall<'a> {
    name: String,
    arguments: Vec<&'a Expr>,
    with_ordinality: bool,
    alias: Option<&'a TableAlias>,
}

impl<'a> TableCall<'a> {
    /// Returns `None` if `table` is none of the functions.
    pub(super) fn read(table: &'a TableFactor) -> Option<Self> {
        let (name, arguments, with_ordinality, alias) = match table {
            TableFactor::UNNEST { alias, array_exprs, with_offset: false, with_ordinality, .. } => {
                let arguments = array_exprs.iter().collect();
                let name = "unnest".to_owned();
                return Some(Self {
                    name,
                    arguments,
                    with_ordinality: *with_ordinality,
                    alias: alias.as_ref(),
                });
            }
            TableFactor::Function { name, args, with_ordinality, alias, lateral: _ } => {
                (name, args, with_ordinality, alias)
            }
            TableFactor::Table { name, args: Some(list), with_ordinality, alias, sample: None, .. } => {
                (name, &list.args, with_ordinality, alias)
            }
            _ => return None,
        };

        let name = normalize_object(name).ok().filter(|name| find_function(name).is_some())?;
        let arguments = arguments.iter().map(|argument| match argument {
            FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => Some(expr),
            _ => None,
        });
        let arguments = arguments.collect::<Option<_>>()?;
        Some(Self { name, arguments, with_ordinality: *with_ordinality, alias: alias.as_ref() })
    }
}

/// Returns whether a join with one of the functions keeps the rows for which it returns nothing.
pub(super) fn is_outer_join(join: &Join) -> Result<bool, JobError> {
    let is_true = |constraint: &JoinConstraint| {
        matches!(constraint, JoinConstraint::On(expr)
            if matches!(strip_parentheses(expr), Expr::Value(value) if matches!(value.value, ast::Value::Boolean(true))))
    };
    match &join.join_operator {
        JoinOperator::CrossJoin(JoinConstraint::None) => Ok(false),
        JoinOperator::Join(constraint) | JoinOperator::Inner(constraint) if is_true(constraint) => Ok(false),
        JoinOperator::Left(constraint) | JoinOperator::LeftOuter(constraint) if is_true(constraint) => {
            Ok(true)
        }
        _ => Err(unsupported(
            join.to_string().trim(),
            "expected CROSS JOIN, or LEFT JOIN … ON true; filter the elements with WHERE",
        )),
    }
}

impl Relation {
    /// Binds a call. Returns `None` if `name` is none of the functions, or if it unnests `split(…)`.
    pub(super) fn bind_unnest(&self, name: &str, arguments: &[Scalar]) -> Result<Option<Scalar>, JobError> {
        let Some((name, source)) = find_function(name) else { return Ok(None) };
        let array = match (source, arguments) {
            (Some(source), _) => Scalar::call(source, arguments.to_vec()),
            (None, [array]) if name == "unnest" && array.as_call("split").is_some() => return Ok(None),
            (None, [array]) => array.clone(),
            (None, _) => return Err(unsupported(name, "expected one array")),
        };

        let kind = match (name, self.find_sql_type(&array)) {
            ("json_array_elements" | "json_each" | "json_each_text", _) => Some(Type::Json),
            ("unnest", SqlType::Array(kind)) => Some(kind),
            ("unnest", _) => None,
            _ => Some(Type::Text),
        };
        let kind = kind.map(|kind| kind.to_string()).unwrap_or_default();
        Ok(Some(Scalar::call("unnest", vec![array, Node::Text(kind).into()])))
    }

    /// Adds the rows and the columns of a function in `FROM`.
    pub(super) fn join_unnest(&mut self, call: &TableCall<'_>, keep_empty: bool) -> Result<(), JobError> {
        let arguments = call.arguments.iter().map(|argument| Binder::new(self, &[]).bind(argument));
        let bound = self.bind_unnest(&call.name, &arguments.collect::<Result<Vec<_>, _>>()?)?;
        let Some((array, mut kind)) = bound.as_ref().and_then(read_unnest) else {
            return Err(unsupported(
                "unnest(split(…))",
                "use it in the SELECT list, or use string_to_table(…) here",
            ));
        };

        let table = call.alias.map_or_else(|| call.name.clone(), |alias| normalize(&alias.name));
        let named = call.alias.map_or(&[][..], |alias| alias.columns.as_slice());
        if call.name.contains("_each") {
            return self.join_members(call, array, &table, named, keep_empty);
        }
        if named.len() > 1 + usize::from(call.with_ordinality) {
            return Err(unsupported(&table, "too many column names; a second one needs WITH ORDINALITY"));
        }
        if let Some(data_type) = named.first().and_then(|column| column.data_type.as_ref()) {
            let target = read_cast_target(data_type)?;
            kind = Some(target.find_finer_type().unwrap_or(target.kind));
        }

        let name = |index: usize, default: &str| {
            named.get(index).map_or(default.to_owned(), |own| normalize(&own.name))
        };
        let element = name(0, if call.name.contains("array_elements") { "value" } else { &table });
        let position = call.with_ordinality.then(|| name(1, "ordinality"));
        let columns = self.push_unnest(array, kind, &element, position.as_deref(), keep_empty)?;

        let field = |name: &str, column: &str| Field {
            column: Some(column.to_owned()),
            ..Field::new(Some(&table), name)
        };
        let names = [Some(&element), position.as_ref()].into_iter().flatten();
        let is_free = self.fields.iter().all(|field| field.name != table);
        self.fields.extend(names.zip(&columns).map(|(name, column)| field(name, column)));
        // The name of the table also stands for its only column.
        if is_free && position.is_none() && element != table {
            self.fields.push(Field { is_hidden: true, ..field(&table, &columns[0]) });
        }
        Ok(())
    }

    /// Adds the columns `key` and `value` of `json_each` or `json_each_text`.
    fn join_members(
        &mut self,
        call: &TableCall<'_>,
        entries: &Scalar,
        table: &str,
        named: &[TableAliasColumnDef],
        keep_empty: bool,
    ) -> Result<(), JobError> {
        if call.with_ordinality || named.len() > 2 || named.iter().any(|column| column.data_type.is_some()) {
            return Err(unsupported(&call.name, "returns only a key and a value, whose types are fixed"));
        }

        let columns = self.push_unnest(entries, Some(Type::Json), "entry", None, keep_empty)?;
        let entry = self.fields.len();
        self.fields.push(Field::new(None, &columns[0]));

        let of_value = if call.name.ends_with("_text") { "->>" } else { "->" };
        for (index, (member, symbol)) in [("key", "->>"), ("value", of_value)].into_iter().enumerate() {
            let name = named.get(index).map_or(member.to_owned(), |own| normalize(&own.name));
            let column = make_unique(&name, |name| self.has_column(name) || CONSTANTS.contains(&name));
            let operands = vec![Node::Field(entry).into(), Node::Text(member.to_owned()).into()];
            self.push_map(&column, &Scalar::new(Node::Infix(symbol, Precedence::Concat), operands))?;
            self.fields.push(Field { column: Some(column), ..Field::new(Some(table), &name) });
        }
        self.fields.remove(entry);
        Ok(())
    }

    /// Adds the operator for the array that `items` unnest, if any. Returns the items with its element in place of the
    /// calls.
    pub(super) fn expand_unnest(&mut self, items: &[Item]) -> Result<Vec<Item>, JobError> {
        let mut calls = Vec::new();
        items.iter().for_each(|item| collect_calls(&item.value, &mut calls));
        let Some((call, (array, kind))) = calls.iter().find_map(|call| Some((call, read_unnest(call)?)))
        else {
            return Ok(items.to_vec());
        };
        if calls.iter().any(|other| other != call) {
            return Err(unsupported("unnest", "only one is allowed per SELECT; move the others to FROM"));
        }

        let columns = self.push_unnest(array, kind, "element", None, false)?;
        self.fields.push(Field { is_hidden: true, ..Field::new(None, &columns[0]) });
        let element = Node::Field(self.fields.len() - 1).into();
        Ok(items
            .iter()
            .map(|item| Item { name: item.name.clone(), value: replace(&item.value, call, &element) })
            .collect())
    }

    /// Returns the job columns of the element and of its position.
    pub(super) fn push_unnest(
        &mut self,
        array: &Scalar,
        kind: Option<Type>,
        element: &str,
        position: Option<&str>,
        keep_empty: bool,
    ) -> Result<Vec<String>, JobError> {
        let text = self.expand_calls(array, &[])?.render_value(&self.fields)?;
        parse_array(&text, &self.columns, &Context::default()).map_err(|error| unsupported(&text, error))?;
        let mut operator = build_table([("unnest", text.into())]);
        if let Some(kind) = kind {
            operator.insert("type".to_owned(), kind.to_string().into());
        }
        if keep_empty {
            operator.insert("keep_empty".to_owned(), true.into());
        }

        let kind = kind.unwrap_or(Type::Text);
        let mut columns = Vec::new();
        for (key, name, kind) in [("as", Some(element), kind), ("position", position, Type::Int)] {
            let Some(name) = name else { continue };
            let name = make_unique(name, |name| self.has_column(name) || CONSTANTS.contains(&name));
            operator.insert(key.to_owned(), name.as_str().into());
            self.columns.push(Column { name: name.clone(), kind });
            columns.push(name);
        }

        self.push_operator(operator)?;
        Ok(columns)
    }
}

fn collect_calls(value: &Scalar, calls: &mut Vec<Scalar>) {
    if value.as_call("unnest").is_some() {
        calls.push(value.clone());
    } else {
        value.operands.iter().for_each(|operand| collect_calls(operand, calls));
    }
}

fn replace(value: &Scalar, from: &Scalar, to: &Scalar) -> Scalar {
    if value == from {
        return to.clone();
    }
    Scalar::new(value.node.clone(), value.operands.iter().map(|operand| replace(operand, from, to)).collect())
}
