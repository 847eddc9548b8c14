//! Tests of rows, such as `(a, b) < (1, 2)` and `(a, b) IN (…)`, as tests of their fields. Nulls count as in
//! PostgreSQL: a comparison is null only if the other fields do not decide it.

use sqlparser::ast::{BinaryOperator, Expr, FunctionArg, FunctionArgExpr};

use super::values::read_values;
use crate::language::job::JobError;
use crate::language::sql::bind::{Binder, normalize_object, read_arguments, strip_parentheses};
use crate::language::sql::bind_operator::{MAX_EXPANDED_NODES, compare};
use crate::language::sql::bound_expr::{Node, Precedence, Scalar};
use crate::language::sql::unsupported;
use crate::language::value::Type;

impl Binder<'_> {
    /// Returns `None` unless `expr` tests a row, or has `IN (VALUES …)`.
    pub(in crate::language::sql) fn try_bind_row_test(self, expr: &Expr) -> Result<Option<Scalar>, JobError> {
        let test = match expr {
            Expr::BinaryOp { left, op, right } if read_row(left).is_some() => {
                let symbol = match op {
                    BinaryOperator::Eq => "==",
                    BinaryOperator::NotEq => "!=",
                    BinaryOperator::Lt => "<",
                    BinaryOperator::LtEq => "<=",
                    BinaryOperator::Gt => ">",
                    BinaryOperator::GtEq => ">=",
                    other => return Err(unsupported(other, "this operator does not take rows")),
                };
                compare_rows(&self.bind_pairs(left, list_fields(right))?, symbol)?
            }
            Expr::Between { expr: row, negated, low, high } if read_row(row).is_some() => {
                let low = compare_rows(&self.bind_pairs(row, list_fields(low))?, ">=")?;
                let high = compare_rows(&self.bind_pairs(row, list_fields(high))?, "<=")?;
                Scalar::new(Node::And, vec![low, high]).negate_if(*negated)
            }
            Expr::InList { expr: row, list, negated } if read_row(row).is_some() => {
                self.bind_membership(row, list.iter().map(list_fields))?.negate_if(*negated)
            }
            Expr::InSubquery { expr: row, subquery, negated } => {
                let Some(values) = read_values(subquery) else { return Ok(None) };
                let rows = values.rows.iter().map(|row| row.content.iter().collect());
                self.bind_membership(row, rows)?.negate_if(*negated)
            }
            Expr::IsDistinctFrom(left, right) | Expr::IsNotDistinctFrom(left, right)
                if read_row(left).is_some() =>
            {
                let pairs = self.bind_pairs(left, list_fields(right))?.into_iter();
                let differs = Node::Infix("is distinct from", Precedence::Test);
                let tests = pairs.map(|pair| Scalar::new(differs.clone(), pair.into())).collect();
                Scalar::new(Node::Or, tests).negate_if(matches!(expr, Expr::IsNotDistinctFrom(..)))
            }
            // A row with some nulls passes neither test.
            Expr::IsNull(row) | Expr::IsNotNull(row) if read_row(row).is_some() => {
                let node = Node::IsNull { negated: matches!(expr, Expr::IsNotNull(_)) };
                let test = |field| Ok(Scalar::new(node.clone(), vec![self.bind(field)?]));
                Scalar::new(
                    Node::And,
                    list_fields(row).into_iter().map(test).collect::<Result<_, JobError>>()?,
                )
            }
            _ => return Ok(None),
        };

        // Fields are repeated, so nested tests would grow exponentially.
        let mut nodes = 0;
        let is_too_large = test.contains(&mut |_| {
            nodes += 1;
            nodes > MAX_EXPANDED_NODES
        });
        if is_too_large {
            return Err(unsupported(expr, "this test is too large; JOIN a VALUES list or a lookup table"));
        }
        Ok(Some(test))
    }

    fn bind_membership<'e>(
        self,
        row: &Expr,
        list: impl Iterator<Item = Vec<&'e Expr>>,
    ) -> Result<Scalar, JobError> {
        let fields = self.bind_fields(list_fields(row))?;
        let tests =
            list.map(|other| compare_rows(&pair_fields(row, &fields, self.bind_fields(other)?)?, "=="));
        Ok(Scalar::new(Node::Or, tests.collect::<Result<_, _>>()?))
    }

    fn bind_pairs(self, row: &Expr, other: Vec<&Expr>) -> Result<Vec<[Scalar; 2]>, JobError> {
        pair_fields(row, &self.bind_fields(list_fields(row))?, self.bind_fields(other)?)
    }

    fn bind_fields(self, fields: Vec<&Expr>) -> Result<Vec<Scalar>, JobError> {
        fields.into_iter().map(|field| self.bind(field)).collect()
    }
}

/// Returns the fields of `(a, b, …)` or `ROW(a, …)`. There is at least one.
fn read_row(expr: &Expr) -> Option<Vec<&Expr>> {
    let fields: Vec<&Expr> = match strip_parentheses(expr) {
        Expr::Tuple(fields) => fields.iter().collect(),
        Expr::Function(call) if normalize_object(&call.name).is_ok_and(|name| name == "row") => {
            let list = read_arguments(call).ok()?;
            let is_plain = call.filter.is_none() && call.over.is_none() && list.duplicate_treatment.is_none();
            let fields = list.args.iter().map(|argument| match argument {
                FunctionArg::Unnamed(FunctionArgExpr::Expr(field)) if is_plain => Some(field),
                _ => None,
            });
            fields.collect::<Option<_>>()?
        }
        _ => return None,
    };
    (!fields.is_empty()).then_some(fields)
}

/// Like [`read_row`], but takes any other expression as a row of one field.
fn list_fields(expr: &Expr) -> Vec<&Expr> {
    read_row(expr).unwrap_or_else(|| vec![expr])
}

/// Pairs the `fields` of `row` with those of another row.
fn pair_fields(row: &Expr, fields: &[Scalar], others: Vec<Scalar>) -> Result<Vec<[Scalar; 2]>, JobError> {
    if fields.len() != others.len() {
        let reason =
            format!("expected a row of {} values to compare with, found {}", fields.len(), others.len());
        return Err(unsupported(row, reason));
    }
    Ok(fields.iter().cloned().zip(others).map(Into::into).collect())
}

fn compare_rows(pairs: &[[Scalar; 2]], symbol: &'static str) -> Result<Scalar, JobError> {
    if matches!(symbol, "==" | "!=") {
        let tests = pairs.iter().map(|pair| compare_fields(pair, symbol)).collect::<Result<_, _>>()?;
        return Ok(Scalar::new(if symbol == "==" { Node::And } else { Node::Or }, tests));
    }

    // The first pair that differs or has a null decides, and otherwise the last.
    let mut branches = Vec::new();
    for (index, pair) in pairs.iter().enumerate() {
        if index + 1 < pairs.len() {
            branches
                .push(Scalar::call("coalesce", vec![compare_fields(pair, "!=")?, Node::Bool(true).into()]));
        }
        branches.push(compare_fields(pair, symbol)?);
    }
    Ok(if pairs.len() == 1 {
        branches.remove(0)
    } else {
        Scalar::new(Node::Case { has_subject: false }, branches)
    })
}

fn compare_fields([left, right]: &[Scalar; 2], symbol: &'static str) -> Result<Scalar, JobError> {
    if left.node == Node::Null || right.node == Node::Null {
        return Ok(Scalar::from(Node::Null).cast(Type::Bool));
    }
    compare(left.clone(), symbol, right.clone())
}
