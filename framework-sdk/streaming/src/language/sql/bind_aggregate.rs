//! The part of the binder that binds calls of aggregate functions.

use sqlparser::ast::{self, DuplicateTreatment, FunctionArg, FunctionArgExpr};

use super::bind::{Binder, normalize_object, read_arguments};
use super::bound_expr::{Node, Scalar};
use super::unsupported;
use crate::language::job::JobError;

pub(super) const AGGREGATES: [&str; 8] =
    ["count", "count_distinct", "sum", "min", "max", "avg", "first", "last"];

impl Binder<'_> {
    /// Returns `None` if `name` is no aggregate function.
    pub(super) fn try_bind_aggregate(
        self,
        function: &ast::Function,
        name: &str,
    ) -> Result<Option<Scalar>, JobError> {
        let Some(name) = AGGREGATES.into_iter().find(|known| *known == name) else { return Ok(None) };

        let list = read_arguments(function)?;
        let is_distinct = matches!(list.duplicate_treatment, Some(DuplicateTreatment::Distinct));
        let counts_rows = name == "count" && !is_distinct;
        let arguments = list.args.iter().map(|argument| match argument {
            FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => self.bind(expr),
            FunctionArg::Unnamed(FunctionArgExpr::Wildcard) if counts_rows => Ok(Node::Bool(true).into()),
            FunctionArg::Unnamed(FunctionArgExpr::QualifiedWildcard(table)) if counts_rows => {
                self.input.expand_wildcard(Some(&normalize_object(table)?)).map(|_| Node::Bool(true).into())
            }
            _ => Err(unsupported(function, "expected expressions as arguments, without names")),
        });
        let arguments = arguments.collect::<Result<Vec<_>, _>>()?;

        self.bind_aggregate(function, name, is_distinct, &arguments).map(Some)
    }

    fn bind_aggregate(
        self,
        function: &ast::Function,
        name: &'static str,
        is_distinct: bool,
        arguments: &[Scalar],
    ) -> Result<Scalar, JobError> {
        let name = match (name, is_distinct) {
            (_, false) => name,
            ("count", true) => "count_distinct",
            _ => return Err(unsupported(function, "only count takes DISTINCT")),
        };
        let [argument] = arguments else { return Err(unsupported(function, "expected one argument")) };

        let operands = match &function.filter {
            // Every aggregate skips nulls.
            Some(filter) => vec![Scalar::new(
                Node::Case { has_subject: false },
                vec![self.bind(filter)?, argument.clone()],
            )],
            None if name == "count" && argument.is_literal() => Vec::new(),
            None => vec![argument.clone()],
        };
        Ok(Scalar::new(Node::Aggregate(name), operands))
    }
}
