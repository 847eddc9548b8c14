//! The part of the binder that binds operators.

use sqlparser::ast::{AccessExpr, BinaryOperator, Expr, Subscript, UnaryOperator};

use super::bind::Binder;
use super::bound_expr::{Node, Precedence, Scalar};
use super::literal::{Interval, spell_days_apart, to_plain_number};
use super::unsupported;
use crate::language::job::JobError;
use crate::language::value::{self, Type};

/// A job file expression has at most this many bytes, and so no more nodes.
pub(super) const MAX_EXPANDED_NODES: usize = 4096;

impl Binder<'_> {
    pub(super) fn bind_prefix(self, operator: &UnaryOperator, operand: &Expr) -> Result<Scalar, JobError> {
        let function = match operator {
            UnaryOperator::Plus => return self.bind(operand),
            UnaryOperator::Minus => return Ok(negate_base(self.bind(operand)?, operand)),
            UnaryOperator::Not => return Ok(self.bind(operand)?.negate_if(true)),
            UnaryOperator::BitwiseNot => "~",
            UnaryOperator::PGAbs => "abs",
            UnaryOperator::PGSquareRoot => "sqrt",
            UnaryOperator::PGCubeRoot => "cbrt",
            other => return Err(unsupported(other, "this operator is not supported")),
        };
        Ok(Scalar::call(function, vec![self.bind(operand)?]))
    }

    pub(super) fn bind_operator(
        self,
        left: Scalar,
        operator: &BinaryOperator,
        right: Scalar,
    ) -> Result<Scalar, JobError> {
        use BinaryOperator as Op;
        let other = |symbol| Node::Infix(symbol, Precedence::Concat);
        let node = match operator {
            Op::Eq => return compare(left, "==", right),
            Op::NotEq => return compare(left, "!=", right),
            Op::Lt => return compare(left, "<", right),
            Op::LtEq => return compare(left, "<=", right),
            Op::Gt => return compare(left, ">", right),
            Op::GtEq => return compare(left, ">=", right),
            Op::Plus => return Ok(self.bind_sum(left, "+", right)),
            Op::Minus => return Ok(self.bind_sum(left, "-", right)),
            Op::PGLikeMatch | Op::PGNotLikeMatch => {
                return Ok(like("like", left, right, None).negate_if(matches!(operator, Op::PGNotLikeMatch)));
            }
            Op::PGILikeMatch | Op::PGNotILikeMatch => {
                return Ok(
                    like("ilike", left, right, None).negate_if(matches!(operator, Op::PGNotILikeMatch))
                );
            }
            Op::Multiply => Node::Infix("*", Precedence::Product),
            Op::Divide => Node::Infix("/", Precedence::Product),
            Op::Modulo => Node::Infix("%", Precedence::Product),
            Op::PGExp => Node::Function("power".to_owned()),
            Op::StringConcat => other("||"),
            Op::BitwiseAnd => other("&"),
            Op::BitwiseOr => other("|"),
            Op::PGBitwiseXor => other("#"),
            Op::PGBitwiseShiftLeft => other("<<"),
            Op::PGBitwiseShiftRight => other(">>"),
            Op::PGRegexMatch => other("~"),
            Op::PGRegexIMatch => other("~*"),
            Op::PGRegexNotMatch => other("!~"),
            Op::PGRegexNotIMatch => other("!~*"),
            Op::PGStartsWith => other("^@"),
            Op::Arrow => other("->"),
            Op::LongArrow => other("->>"),
            Op::HashArrow => other("#>"),
            Op::HashLongArrow => other("#>>"),
            Op::AtArrow => other("@>"),
            Op::ArrowAt => other("<@"),
            Op::Question => other("?"),
            Op::QuestionPipe => other("?|"),
            Op::QuestionAnd => other("?&"),
            unknown => return Err(unsupported(unknown, "this operator is not supported")),
        };
        Ok(Scalar::new(node, vec![left, right]))
    }

    fn bind_sum(self, left: Scalar, symbol: &'static str, mut right: Scalar) -> Scalar {
        if matches!(right.node, Node::Span { fixed: Some(Interval::Milliseconds(_)), .. })
            && self.input.infer_type(&left) == Ok(Type::Time)
        {
            let duration = match right.node {
                Node::Span { value, .. } if self.input.has_zone => spell_days_apart(value),
                _ => None,
            };
            right = duration.map_or_else(|| right.into_released(), |text| Node::Duration(text).into());
        }
        Scalar::new(Node::Infix(symbol, Precedence::Sum), vec![left, right])
    }

    /// Binds `left operator ANY(array)`, or the same with `ALL`.
    pub(super) fn bind_array_test(
        self,
        left: &Expr,
        operator: &BinaryOperator,
        array: &Expr,
        is_any: bool,
    ) -> Result<Scalar, JobError> {
        let tested = self.bind(left)?;
        let bound = self.bind(array)?;
        let is_membership =
            matches!((operator, is_any), (BinaryOperator::Eq, true) | (BinaryOperator::NotEq, false));
        let elements = bound.operands.iter().cloned();

        match bound.node {
            Node::Array if bound.operands.is_empty() => Ok(Node::Bool(!is_any).into()),
            Node::Array if is_membership => {
                Ok(Scalar::new(Node::In, [tested].into_iter().chain(elements).collect()).negate_if(!is_any))
            }
            Node::Array => {
                // The left side is repeated for each element, so nested tests would grow exponentially.
                let mut nodes = 0;
                let is_too_large = tested.contains(&mut |_| {
                    nodes += bound.operands.len();
                    nodes > MAX_EXPANDED_NODES
                });
                if is_too_large {
                    return Err(unsupported(
                        array,
                        "this test is too large; compute its left side in a subquery",
                    ));
                }

                let tests = elements.map(|element| self.bind_operator(tested.clone(), operator, element));
                Ok(Scalar::new(if is_any { Node::Or } else { Node::And }, tests.collect::<Result<_, _>>()?))
            }
            _ if is_membership => {
                Ok(Scalar::call("array_contains", vec![bound.clone(), tested]).negate_if(!is_any))
            }
            _ => Err(unsupported(array, "tests other than = ANY and <> ALL need ARRAY[…]")),
        }
    }

    /// Binds `root[key]…`, where the root may be `table.column`.
    pub(super) fn bind_access(
        self,
        expr: &Expr,
        root: &Expr,
        chain: &[AccessExpr],
    ) -> Result<Scalar, JobError> {
        let (mut value, steps) = match (root, chain) {
            (Expr::Identifier(table), [AccessExpr::Dot(Expr::Identifier(name)), steps @ ..]) => {
                (self.bind_qualified(table, name)?, steps)
            }
            _ => (self.bind(root)?, chain),
        };

        // Each step adds a level to the tree.
        self.check_depth(steps.len())?;
        for step in steps {
            let AccessExpr::Subscript(Subscript::Index { index }) = step else {
                return Err(unsupported(expr, "expected one key or index in brackets, or `->`"));
            };
            value = self.input.bind_subscript(value, self.bind(index)?);
        }
        Ok(value)
    }
}

/// Negates `value`, which is `expr`. As in PostgreSQL and unlike in the parser, the sign belongs to the base of `^`.
fn negate_base(value: Scalar, expr: &Expr) -> Scalar {
    match (expr, &*value.operands) {
        (Expr::BinaryOp { op: BinaryOperator::PGExp, left, .. }, [base, exponent]) => {
            Scalar::call("power", vec![negate_base(base.clone(), left), exponent.clone()])
        }
        _ => negate(value),
    }
}

fn negate(operand: Scalar) -> Scalar {
    match &operand.node {
        Node::Number(number) if !number.starts_with('-') => Node::Number(format!("-{number}")).into(),
        Node::Span { value, fixed } => {
            let value = value::Interval::new(
                value.months.saturating_neg(),
                value.days.saturating_neg(),
                value.micros.saturating_neg(),
            );
            Node::Span { value, fixed: fixed.map(Interval::negate) }.into()
        }
        _ => Scalar::new(Node::Negate, vec![operand]),
    }
}

/// Builds a test with `like` or `ilike`.
pub(super) fn like(word: &'static str, text: Scalar, pattern: Scalar, escape: Option<Scalar>) -> Scalar {
    Scalar::new(Node::Like(word), [text, pattern].into_iter().chain(escape).collect())
}

/// Builds a comparison. A literal that is compared with a column goes to the right, where it takes the column's type.
pub(super) fn compare(left: Scalar, symbol: &'static str, right: Scalar) -> Result<Scalar, JobError> {
    if left.node == Node::Null || right.node == Node::Null {
        return Err(unsupported("NULL", "a comparison with NULL is never true; use IS NULL"));
    }

    if left.is_literal() && right.as_field().is_some() {
        let flipped = match symbol {
            "<" => ">",
            "<=" => ">=",
            ">" => "<",
            ">=" => "<=",
            symmetric => symmetric,
        };
        return compare(right, flipped, left);
    }

    let right = if matches!(right.node, Node::Span { .. }) { right } else { right.into_released() };
    let literal = match (&left.node, &right.node) {
        (Node::Field(_), Node::Number(number)) => to_plain_number(number).map(Node::Number),
        (Node::Field(_), Node::Timestamp(text)) => Some(Node::TimeText(text.clone())),
        _ => None,
    };
    Ok(Scalar::new(Node::Infix(symbol, Precedence::Test), vec![left, literal.map_or(right, Scalar::from)]))
}
