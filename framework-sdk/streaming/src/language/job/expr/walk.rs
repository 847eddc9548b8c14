//! Questions about the tree of an expression, and the changes that a pipeline makes to its own copy.

use super::Expr;
use super::calendar::TimePart;
use super::cast::CastSize;
use super::scalar_functions::ScalarFunction;
use super::term::{Arithmetic, Term};
use crate::language::value::{DECIMAL_DIGITS, Type, Value};

/// How the places of a quotient are counted.
#[derive(Clone, Copy)]
pub(crate) enum Quotients {
    /// No quotient has a bound. The form of stored sums depends on this count.
    Endless,
    /// A division by a power of ten moves the point.
    ShiftByTens,
}

impl Expr {
    /// Calls `visit` with each term that has no operands. A test of a column that `visit` changes becomes a test of
    /// the new term.
    pub(crate) fn visit_leaves(&mut self, visit: &mut dyn FnMut(&mut Term)) {
        let mut change = |column: usize| {
            let mut term = Term::Column(column);
            visit(&mut term);
            (term != Term::Column(column)).then_some(term)
        };

        match self {
            Self::Or(parts) | Self::And(parts) => parts.iter_mut().for_each(|part| part.visit_leaves(visit)),
            Self::Not(inner) => inner.visit_leaves(visit),
            Self::IsNull { column, negated } => {
                if let Some(term) = change(*column) {
                    let test = Self::TermIsNull(term);
                    *self = if *negated { Self::Not(Box::new(test)) } else { test };
                }
            }
            Self::Compare { column, operator, literal } => {
                if let Some(left) = change(*column) {
                    *self = Self::CompareTerms {
                        left,
                        operator: *operator,
                        right: Term::Literal(literal.clone()),
                    };
                }
            }
            Self::CompareTerms { left, right, .. } => {
                [left, right].into_iter().for_each(|term| term.visit_leaves(visit));
            }
            Self::TermIsNull(term) => term.visit_leaves(visit),
            Self::In { value, list } => {
                list.iter_mut().chain([value]).for_each(|term| term.visit_leaves(visit))
            }
            Self::Between { value, low, high } => {
                [value, low, high].into_iter().for_each(|term| term.visit_leaves(visit));
            }
        }
    }

    /// Sets the value of `now()`.
    pub(crate) fn set_batch_time(&mut self, ms: i64) {
        self.visit_leaves(&mut |leaf| leaf.set_batch_time(ms));
    }
}

impl Term {
    /// Calls `visit` with each term that has no operands.
    pub(crate) fn visit_leaves(&mut self, visit: &mut dyn FnMut(&mut Self)) {
        match self {
            Self::Column(_) | Self::Literal(_) | Self::Number(_) | Self::Carried(_) | Self::BatchTime(_) => {
                visit(self)
            }
            Self::Compute { left, right, .. } | Self::Exact { left, right, .. } => {
                left.visit_leaves(visit);
                right.visit_leaves(visit);
            }
            Self::Predicate(expr) => expr.visit_leaves(visit),
            Self::Call { arguments, .. } => arguments.iter_mut().for_each(|term| term.visit_leaves(visit)),
            Self::Case { operand, branches, otherwise } => {
                operand.visit_leaves(visit);
                for (when, then) in branches {
                    when.visit_leaves(visit);
                    then.visit_leaves(visit);
                }
                otherwise.visit_leaves(visit);
            }
        }
    }

    /// Sets the value of `now()`.
    pub(crate) fn set_batch_time(&mut self, ms: i64) {
        self.visit_leaves(&mut |leaf| {
            if let Self::BatchTime(time) = leaf {
                *time = Some(ms);
            }
        });
    }

    /// Returns whether it reads `now()`.
    pub(crate) fn reads_clock(&self) -> bool {
        let mut found = false;
        self.clone().visit_leaves(&mut |leaf| found |= matches!(leaf, Self::BatchTime(_)));
        found
    }

    /// Returns whether a `decimal` that this term computes has a long literal among its operands. Its column is then
    /// a float, as in versions before 0.3.0.
    pub(super) fn has_long_literal(&self) -> bool {
        match self {
            Self::Number(_) => true,
            Self::Exact { left, right, kind: Type::Decimal, .. } => {
                left.has_long_literal() || right.has_long_literal()
            }
            Self::Case { branches, otherwise, .. } => {
                otherwise.has_long_literal() || branches.iter().any(|(_, then)| then.has_long_literal())
            }
            Self::Call { function, arguments } => match &**function {
                ScalarFunction::Convert(_) | ScalarFunction::TryConvert(_) | ScalarFunction::TryCast(_) => {
                    false
                }
                ScalarFunction::NullIf => arguments[0].has_long_literal(),
                _ => arguments.iter().any(Self::has_long_literal),
            },
            _ => false,
        }
    }

    /// Returns the places to which its last step rounds or casts.
    pub(super) fn find_requested_places(&self) -> Option<i64> {
        let Self::Call { function, arguments } = self else { return None };
        match (&**function, arguments.as_slice()) {
            (ScalarFunction::Convert(cast) | ScalarFunction::TryConvert(cast), _) => match cast.size {
                Some(CastSize::Digits(_, scale)) => Some(scale.into()),
                _ => None,
            },
            (ScalarFunction::Builtin(builtin), [_, Self::Literal(Value::Int(places))]) => {
                builtin.is_rounding().then_some(*places)
            }
            _ => None,
        }
    }

    /// Returns whether its last step needs more places than a plain `decimal` has. A division by a million leaves that
    /// type none of the dividend's places.
    pub(super) fn asks_for_more_places(&self) -> bool {
        self.find_requested_places() > Some(DECIMAL_DIGITS.into())
            || self.find_shift() >= Some(DECIMAL_DIGITS.unsigned_abs())
    }

    /// Returns `n` if this is a division by the literal `10^n`.
    fn find_shift(&self) -> Option<u32> {
        let Self::Exact { function: Arithmetic::Divide, right, kind: Type::Decimal, .. } = self else {
            return None;
        };
        let Self::Literal(divisor) = &**right else { return None };

        let millionths = divisor.millionths()?;
        let digits = millionths.checked_ilog10().filter(|digits| 10_i128.pow(*digits) == millionths)?;
        digits.checked_sub(DECIMAL_DIGITS.unsigned_abs())
    }

    /// Returns whether `test` holds for this decimal, or for one from which it gets its digits.
    pub(super) fn has_decimal_operand(&self, test: &dyn Fn(&Self) -> bool) -> bool {
        let holds = |operand: &Self| operand.has_decimal_operand(test);
        test(self)
            || match self {
                Self::Exact { left, right, kind: Type::Decimal, .. } => holds(left) || holds(right),
                Self::Case { branches, otherwise, .. } => {
                    holds(otherwise) || branches.iter().any(|(_, then)| holds(then))
                }
                Self::Call { function, arguments } => match &**function {
                    ScalarFunction::Convert(cast)
                        if cast.from != Type::Decimal || cast.to != Type::Decimal =>
                    {
                        false
                    }
                    _ => arguments.iter().any(holds),
                },
                _ => false,
            }
    }

    /// Returns the most places that a number can have after its point, or `None` if there is no bound. `of_column`
    /// returns the same for a column.
    pub(crate) fn count_places(
        &self,
        of_column: &dyn Fn(usize) -> Option<u32>,
        quotients: Quotients,
    ) -> Option<u32> {
        let most = |terms: &mut dyn Iterator<Item = &Self>| {
            terms
                .map(|term| term.count_places(of_column, quotients))
                .try_fold(0, |most, places| Some(places?.max(most)))
        };
        let stored = DECIMAL_DIGITS.unsigned_abs();

        match self {
            Self::Column(index) | Self::Carried(index) => of_column(*index),
            Self::Literal(Value::Decimal(millionths)) => {
                (0..=stored).find(|places| millionths % 10_i128.pow(stored - places) == 0)
            }
            Self::Literal(Value::Float(_)) | Self::Number(_) => None,
            Self::Literal(_)
            | Self::Predicate(_)
            | Self::BatchTime(_)
            | Self::Exact { kind: Type::Int, .. } => Some(0),
            Self::Compute { .. } => Some(stored),
            Self::Exact { function: Arithmetic::Divide, left, .. } => match quotients {
                Quotients::Endless => None,
                Quotients::ShiftByTens => {
                    left.count_places(of_column, quotients)?.checked_add(self.find_shift()?)
                }
            },
            Self::Exact { function: Arithmetic::Multiply, left, right, .. } => left
                .count_places(of_column, quotients)?
                .checked_add(right.count_places(of_column, quotients)?),
            Self::Exact { left, right, .. } => most(&mut [&**left, &**right].into_iter()),
            Self::Case { branches, otherwise, .. } => {
                most(&mut branches.iter().map(|(_, then)| then).chain([&**otherwise]))
            }
            Self::Call { function, arguments } => match (&**function, arguments.as_slice()) {
                (ScalarFunction::Convert(cast) | ScalarFunction::TryConvert(cast), _) => match cast.size {
                    Some(CastSize::Digits(_, scale)) => Some(scale.max(0).unsigned_abs()),
                    _ if cast.to == Type::Int || cast.from == Type::Int => Some(0),
                    _ if cast.from == Type::Decimal => most(&mut arguments.iter()),
                    _ => None,
                },
                (
                    ScalarFunction::Extract(_, _, Type::Time | Type::Date)
                    | ScalarFunction::TryCast(Type::Int),
                    _,
                ) => Some(0),
                (ScalarFunction::Extract(..) | ScalarFunction::TryCast(_), _) => Some(stored),
                (ScalarFunction::Builtin(builtin), [_]) if builtin.is_rounding() => Some(0),
                (ScalarFunction::Builtin(builtin), [_, Self::Literal(Value::Int(places))])
                    if builtin.is_rounding() =>
                {
                    (*places).max(0).try_into().ok()
                }
                _ => most(&mut arguments.iter()),
            },
        }
    }

    /// Returns whether this `int` comes from `extract`, and so is a `numeric` in PostgreSQL, whose division is exact.
    pub(super) fn is_extracted(&self, of_column: &dyn Fn(usize) -> bool) -> bool {
        match self {
            Self::Column(index) => of_column(*index),
            Self::Call { function, .. } => matches!(**function, ScalarFunction::Extract(..)),
            Self::Exact { left, right, .. } => left.is_extracted(of_column) || right.is_extracted(of_column),
            _ => false,
        }
    }

    /// Returns the type of the column for `extract(epoch from t) * 1000` of a `time_us`, and its kin, which are too
    /// large for a decimal.
    pub(super) fn find_epoch_type(&self) -> Option<Type> {
        match self {
            Self::Exact { function: Arithmetic::Multiply, left, right, .. } => {
                let (function, factor) = match (&**left, &**right) {
                    (Self::Call { function, .. }, Self::Literal(Value::Int(factor)))
                    | (Self::Literal(Value::Int(factor)), Self::Call { function, .. }) => (function, factor),
                    _ => return None,
                };
                let is_epoch =
                    matches!(**function, ScalarFunction::Extract(TimePart::Epoch, _, Type::TimeMicros));
                let kind = if factor % 1_000_000 == 0 { Type::Int } else { Type::Float };
                (is_epoch && *factor >= 1000).then_some(kind)
            }
            Self::Call { function, arguments } => match (&**function, arguments.as_slice()) {
                (ScalarFunction::Builtin(builtin), [number]) if builtin.is_rounding() => {
                    number.find_epoch_type().and(Some(Type::Int))
                }
                _ => None,
            },
            _ => None,
        }
    }
}
