//! Python functions in expressions. Each call becomes a `call` operator before the one that reads its result.
//!
//! A call that `CASE`, `AND`, `OR`, `if` or `coalesce` would skip gets a condition, so that it cannot fail there.

use std::collections::BTreeMap;

use sqlparser::ast::{self, FunctionArg, FunctionArgExpr};

use super::{Relation, make_unique};
use crate::language::job::JobError;
use crate::language::sql::bind::{Binder, read_arguments};
use crate::language::sql::bound_expr::{Node, Precedence, Scalar};
use crate::language::sql::{build_table, unsupported};
use crate::language::value::{Column, Type};

/// The result type of each Python function.
pub(in crate::language::sql) type ResultTypes = BTreeMap<String, Type>;

/// A call whose result is in a column, so that it need not be repeated.
#[derive(Clone)]
pub(super) struct KnownCall {
    text: String,
    condition: Option<String>,
    column: String,
}

impl Binder<'_> {
    /// Returns `None` unless `name` is in `python.functions`. These hide built-in functions, so that a new one of the
    /// latter changes no statement.
    pub(in crate::language::sql) fn try_bind_python_call(
        self,
        function: &ast::Function,
        name: &str,
    ) -> Result<Option<Scalar>, JobError> {
        let types = &self.input.result_types;
        let folded = || types.iter().find(|(known, _)| known.to_ascii_lowercase() == name);
        let Some((name, kind)) = types.get_key_value(name).or_else(folded) else { return Ok(None) };

        let usage = || unsupported(function, "a Python function takes only expressions, without names");
        let list = read_arguments(function)?;
        if list.duplicate_treatment.is_some() || function.filter.is_some() {
            return Err(usage());
        }

        let arguments = list.args.iter().map(|argument| match argument {
            FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => self.bind(expr),
            _ => Err(usage()),
        });
        Ok(Some(Scalar::new(Node::Python(name.clone(), *kind), arguments.collect::<Result<_, _>>()?)))
    }
}

impl Scalar {
    pub(super) fn calls_python(&self) -> bool {
        self.contains(&mut |node| matches!(node, Node::Python(..)))
    }
}

impl Relation {
    /// Adds the operators for the calls in `value`, which is needed only where all `conditions` hold. Returns it with
    /// their results in place of the calls.
    pub(in crate::language::sql) fn expand_calls(
        &mut self,
        value: &Scalar,
        conditions: &[Scalar],
    ) -> Result<Scalar, JobError> {
        let mut operands = Vec::new();
        for operand in value.operands.iter() {
            if operand.calls_python() {
                let conditions = [conditions, &list_conditions(&value.node, &operands)].concat();
                operands.push(self.expand_calls(operand, &conditions)?);
            } else {
                operands.push(operand.clone());
            }
        }

        let Node::Python(function, kind) = &value.node else {
            return Ok(Scalar::new(value.node.clone(), operands));
        };
        let column =
            self.push_call(function, *kind, &operands, Scalar::conjoin(conditions.to_vec()).as_ref())?;
        Ok(Node::Column(column).into())
    }

    /// Returns the column of the result.
    fn push_call(
        &mut self,
        function: &str,
        kind: Type,
        arguments: &[Scalar],
        condition: Option<&Scalar>,
    ) -> Result<String, JobError> {
        let text = Scalar::call(function, arguments.to_vec()).render_value(&self.fields)?;
        let condition_text = condition.map(|condition| condition.render_value(&self.fields)).transpose()?;
        let is_same = |known: &&KnownCall| {
            known.text == text && (known.condition.is_none() || known.condition == condition_text)
        };
        if let Some(known) = self.known_calls.iter().find(is_same) {
            return Ok(known.column.clone());
        }

        let condition_name = format!("condition of {function}");
        let condition =
            condition.map(|value| self.provide_column(&condition_name, value, None)).transpose()?;
        let mut inputs = Vec::new();
        for (argument, number) in arguments.iter().zip(1..) {
            let name = format!("argument {number} of {function}");
            inputs.push(self.provide_column(&name, argument, condition.as_deref())?);
        }

        let column = make_unique(&format!("{function}()"), |name| self.has_column(name));
        let mut operator = build_table([
            ("call", function.into()),
            ("arguments", inputs.into()),
            ("columns", build_table([(column.as_str(), kind.to_string().into())]).into()),
        ]);
        operator.extend(condition.map(|condition| ("only_if".to_owned(), condition.into())));
        self.push_operator(operator)?;

        self.columns.push(Column { name: column.clone(), kind });
        self.known_calls.push(KnownCall { text, condition: condition_text, column: column.clone() });
        Ok(column)
    }

    /// Returns a column that has `value`, at least where the column `condition` is true.
    fn provide_column(
        &mut self,
        name: &str,
        value: &Scalar,
        condition: Option<&str>,
    ) -> Result<String, JobError> {
        let is_field = value.as_field().is_some();
        let value = match (&value.node, condition) {
            // A call rounds a computed decimal in its column, so it gets a copy.
            (Node::Field(index), _) if self.infer_type(value)? != Type::Decimal => {
                return self.fields[*index].job_column().map(str::to_owned);
            }
            (Node::Column(column), _) => return Ok(column.clone()),
            (_, Some(condition)) if is_field || !value.operands.is_empty() => {
                let condition = Node::Column(condition.to_owned()).into();
                Scalar::new(Node::Case { has_subject: false }, vec![condition, value.clone()])
            }
            _ => value.clone(),
        };

        let name = make_unique(name, |name| self.has_column(name));
        self.push_map(&name, &value)?;
        Ok(name)
    }
}

/// Returns the conditions under which `node` needs the operand that follows `earlier`. None of them is ever null.
fn list_conditions(node: &Node, earlier: &[Scalar]) -> Vec<Scalar> {
    let or_else =
        |test: &Scalar, value| Scalar::call("coalesce", vec![test.clone(), Node::Bool(value).into()]);
    match node {
        Node::And => earlier.iter().map(|test| or_else(test, true)).collect(),
        Node::Or => earlier.iter().map(|test| or_else(test, false).negate_if(true)).collect(),
        Node::Function(name) if name == "coalesce" => {
            let is_null = |value: &Scalar| Scalar::new(Node::IsNull { negated: false }, vec![value.clone()]);
            earlier.iter().map(is_null).collect()
        }
        Node::Function(name) if name == "if" => list_conditions(&Node::Case { has_subject: false }, earlier),
        Node::Case { has_subject } if !earlier.is_empty() => {
            let (subject, branches) = earlier.split_at(usize::from(*has_subject));
            let to_condition = |branch: &[Scalar]| {
                let test = match subject {
                    [] => branch[0].clone(),
                    _ => Scalar::new(Node::Infix("==", Precedence::Test), [subject, &branch[..1]].concat()),
                };
                // The operand is the result of the last branch, if that has none yet.
                or_else(&test, false).negate_if(branch.len() == 2)
            };
            branches.chunks(2).map(to_condition).collect()
        }
        _ => Vec::new(),
    }
}
