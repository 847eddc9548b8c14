//! Boolean expressions (predicates) over rows, produced by `expr/parser.rs`.
//!
//! Logic is three-valued as in SQL: a comparison with null is unknown, and a row passes only if the result is true.
//! Evaluation runs left to right and short-circuits. Only value expressions can fail; see `expr/term.rs`.
//!
//! The parser applies the job's rules and time zone, so that a tree has only one meaning.
//!
//! ```text
//! lexer.rs, parser.rs   text → tree
//! context.rs            the rules, the zone, and what is known about columns besides their types
//! zoned.rs              the steps that apply a zone, and the zone that a time is read in
//! typed.rs              types, and implicit conversions
//! term.rs, walk.rs      value expressions: their evaluation, and changes to a tree
//! datum.rs, exact.rs    results within an expression, and numbers that keep their digits
//! fraction.rs           the fast path of their arithmetic
//! functions/            the table of functions and operators
//! scalar_functions.rs   the calls whose serialized form is released
//! cast.rs               type names and conversions
//! calendar.rs           units and fields of times
//! template.rs           the templates of `to_char` and `to_date`
//! json.rs               the parts of JSON values
//! match_key.rs          what equal values are grouped and looked up by
//! ```

mod calendar;
pub(crate) mod cast;
mod context;
mod datum;
mod exact;
mod fraction;
mod functions;
mod json;
#[cfg(test)]
mod language_tests;
mod lexer;
mod match_key;
pub(crate) mod parser;
mod scalar_functions;
mod template;
pub(crate) mod term;
mod typed;
mod walk;
mod warnings;
mod zoned;

use std::cmp::Ordering;

use serde::Serialize;

pub(crate) use self::context::{Context, Usage};
use self::datum::Datum;
pub(crate) use self::functions::is_function;
pub(crate) use self::lexer::{quote_name, quote_text};
use self::term::{Term, Uncomputable};
pub(crate) use self::walk::Quotients;
use crate::language::value::{Column, Type, Value};

const OUT_OF_RANGE: EvalError = EvalError::Arithmetic(Uncomputable::OutOfRange);

/// A type-checked predicate over the columns it was parsed for.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Expr {
    Or(Vec<Expr>),
    And(Vec<Expr>),
    Not(Box<Expr>),
    IsNull {
        column: usize,
        negated: bool,
    },
    Compare {
        column: usize,
        operator: Operator,
        literal: Value,
    },
    /// Any comparison other than one of a column with a literal of its type.
    CompareTerms {
        left: Term,
        operator: Operator,
        right: Term,
    },
    /// The null test of anything other than a column.
    TermIsNull(Term),
    In {
        value: Term,
        list: Vec<Term>,
    },
    Between {
        value: Term,
        low: Term,
        high: Term,
    },
}

/// Why an expression has no value for a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EvalError {
    #[error(transparent)]
    Arithmetic(#[from] Uncomputable),
    #[error("a value of type {from} cannot be cast to {to}; `try_cast` gives null instead")]
    Cast { from: Type, to: Type },
    #[error("a value does not match the format of `to_timestamp`")]
    Timestamp,
    #[error("a text result is longer than {} bytes", scalar_functions::MAX_RESULT_BYTES)]
    TextTooLong,
    #[error("a result is out of range: a decimal has 20 digits before the point; cast it to double")]
    DecimalTooLarge,
    #[error("a result is out of range for decimal({precision},{scale})")]
    Precision { precision: u32, scale: i32 },
    /// An argument for which a function is not defined.
    #[error("{0}")]
    Invalid(&'static str),
}

/// Converts to the public error type, which cannot gain variants.
impl From<EvalError> for Uncomputable {
    fn from(error: EvalError) -> Self {
        match error {
            EvalError::Arithmetic(error) => error,
            _ => Self::OutOfRange,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Operator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Operator {
    fn from_symbol(symbol: &str) -> Option<Self> {
        Some(match symbol {
            "=" | "==" => Self::Equal,
            "!=" | "<>" => Self::NotEqual,
            "<" => Self::Less,
            "<=" => Self::LessOrEqual,
            ">" => Self::Greater,
            ">=" => Self::GreaterOrEqual,
            _ => return None,
        })
    }

    /// Compares two values. The result is unknown if one is null.
    #[inline]
    fn apply(self, left: &Datum<'_>, right: &Datum<'_>) -> Option<bool> {
        left.compare(right).map(|ordering| self.holds(ordering))
    }

    fn holds(self, ordering: Ordering) -> bool {
        match self {
            Self::Equal => ordering.is_eq(),
            Self::NotEqual => ordering.is_ne(),
            Self::Less => ordering.is_lt(),
            Self::LessOrEqual => ordering.is_le(),
            Self::Greater => ordering.is_gt(),
            Self::GreaterOrEqual => ordering.is_ge(),
        }
    }
}

impl Expr {
    /// Parses a predicate over `columns`, under the current rules and in UTC.
    #[cfg(test)]
    pub(crate) fn parse(text: &str, columns: &[Column]) -> Result<Self, parser::ParseError> {
        parser::parse_predicate(text, columns, &Context::default())
    }

    /// Returns whether the predicate is true for `row`. Unknown counts as false.
    pub(crate) fn accepts(&self, row: &[Value]) -> Result<bool, EvalError> {
        Ok(self.evaluate(row)? == Some(true))
    }

    fn evaluate(&self, row: &[Value]) -> Result<Option<bool>, EvalError> {
        Ok(match self {
            Self::Or(parts) => {
                let mut unknown = false;
                for part in parts {
                    match part.evaluate(row)? {
                        Some(true) => return Ok(Some(true)),
                        Some(false) => {}
                        None => unknown = true,
                    }
                }
                (!unknown).then_some(false)
            }
            Self::And(parts) => {
                let mut unknown = false;
                for part in parts {
                    match part.evaluate(row)? {
                        Some(false) => return Ok(Some(false)),
                        Some(true) => {}
                        None => unknown = true,
                    }
                }
                (!unknown).then_some(true)
            }
            Self::Not(inner) => inner.evaluate(row)?.map(|v| !v),
            Self::IsNull { column, negated } => Some(row.get(*column).is_none_or(Value::is_null) != *negated),
            Self::Compare { column, operator, literal } => match row.get(*column) {
                None | Some(Value::Null) => None,
                Some(value) => Some(operator.holds(value.compare(literal))),
            },
            Self::CompareTerms { left, operator, right } => {
                operator.apply(&left.compute(row)?, &right.compute(row)?)
            }
            Self::TermIsNull(term) => Some(term.compute(row)?.is_null()),
            Self::In { value, list } => {
                let value = value.compute(row)?;
                let mut unknown = false;
                for item in list {
                    match Operator::Equal.apply(&value, &item.compute(row)?) {
                        Some(true) => return Ok(Some(true)),
                        found => unknown |= found.is_none(),
                    }
                }
                (!unknown).then_some(false)
            }
            Self::Between { value, low, high } => {
                let value = value.compute(row)?;
                let above = Operator::GreaterOrEqual.apply(&value, &low.compute(row)?);
                let below = Operator::LessOrEqual.apply(&value, &high.compute(row)?);
                if [above, below].contains(&Some(false)) { Some(false) } else { above.and(below) }
            }
        })
    }
}

/// Lists the available columns, as a suffix for an error message.
pub(crate) fn available_columns(columns: &[Column]) -> String {
    let names: Vec<&str> = columns.iter().take(30).map(|c| c.name.as_str()).collect();
    if names.is_empty() { String::new() } else { format!("; available columns: {}", names.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::job::tests::columns;

    #[test]
    fn three_valued_logic() {
        let row = [Value::Text("UA".into()), Value::Null, Value::Decimal(2_500_000), Value::Bool(true)];
        for (text, passes) in [
            ("carrier == 'UA'", true),
            ("carrier = \"AA\" or fare > 2.4", true),
            ("carrier == 'UA' and fare < 2.5", false),
            ("delay > 0", false),
            ("not delay > 0", false),
            ("delay is null", true),
            ("delay is not null", false),
            ("not (delay is not null) and late == true", true),
            ("delay > 0 or carrier != 'AA'", true),
            ("delay > 0 and carrier == 'UA'", false),
            ("carrier >= 'U' AND NOT late = false", true),
        ] {
            assert_eq!(Expr::parse(text, &columns()).unwrap().accepts(&row), Ok(passes), "{text}");
        }
    }

    #[test]
    fn predicates_can_use_arithmetic() {
        let row = [Value::Text("UA".into()), Value::Int(246), Value::Decimal(2_500_000), Value::Bool(true)];
        for (text, accepted) in [
            ("delay % 123 == 0", Ok(true)),
            ("delay -1 == 245 and delay - -1 > 246", Ok(true)),
            ("1 + 2 * 3 - delay % 10 = 1", Ok(true)),
            ("(1 + 2) * 3 == 9 and ((delay) > (2 + 3))", Ok(true)),
            ("fare * 2 == 5 and fare < delay and delay > fare", Ok(true)),
            ("'UA' == carrier and carrier == carrier", Ok(true)),
            ("delay == 2 * 124", Ok(false)),
            ("delay / 0 == 1", Err(Uncomputable::DivisionByZero)),
            ("delay == 0 and delay / 0 == 1", Ok(false)),
            ("delay == 246 or delay / 0 == 1", Ok(true)),
            ("delay * 9223372036854775807 > 0", Ok(true)),
        ] {
            assert_eq!(
                Expr::parse(text, &columns()).unwrap().accepts(&row),
                accepted.map_err(EvalError::from),
                "{text}"
            );
        }
        let absent = [Value::Null, Value::Null, Value::Null, Value::Null];
        assert_eq!(Expr::parse("not delay + 1 > 0", &columns()).unwrap().accepts(&absent), Ok(false));
    }
}
