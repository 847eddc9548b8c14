//! Type checking of expressions: terms with their types, and the implicit conversions between them.

use super::parser::ParseError;
use super::scalar_functions::ScalarFunction;
use super::term::{Arithmetic, Term};
use super::{Expr, Operator};
use crate::language::time::{self, Zone};
use crate::language::value::{Type, Value};

/// A term and its type.
pub(super) struct TypedTerm {
    pub(super) term: Term,
    /// `None` for the literal `null`, which fits every type.
    pub(super) kind: Option<Type>,
}

impl TypedTerm {
    pub(super) const NULL: Self = Self { term: Term::Literal(Value::Null), kind: None };

    pub(super) fn literal(value: Value, kind: Type) -> Self {
        Self { term: Term::Literal(value), kind: Some(kind) }
    }

    /// Parses a numeric literal. It is a float if it has an exponent, or a fraction and too many digits for a decimal.
    pub(super) fn number(text: &str) -> Result<Self, ParseError> {
        let kinds: &[Type] = match (text.contains(['e', 'E']), text.contains('.')) {
            (true, _) => &[Type::Float],
            (false, true) => &[Type::Decimal, Type::Float],
            (false, false) => &[Type::Int],
        };
        let number = kinds.iter().find_map(|kind| Some(Self::literal(kind.parse(text)?, *kind)));
        number.ok_or_else(|| ParseError(format!("`{text}` is not a valid number")))
    }

    /// Parses a time literal. Without an offset, it is in UTC.
    pub(super) fn time(text: &str) -> Result<Self, ParseError> {
        let ms = time::parse_timestamp(text, Some(&Zone::utc()));
        let ms =
            ms.ok_or_else(|| ParseError(format!("`{text}` is not a time such as '2024-03-01T10:00:00Z'")))?;
        Ok(Self::literal(Value::Time(ms), Type::Time))
    }

    pub(super) fn call(function: ScalarFunction, arguments: Vec<Self>, kind: Option<Type>) -> Self {
        let arguments = arguments.into_iter().map(|argument| argument.term).collect();
        Self { term: Term::Call { function: Box::new(function), arguments }, kind }
    }

    pub(super) fn predicate(expr: Expr) -> Self {
        Self { term: Term::Predicate(Box::new(expr)), kind: Some(Type::Bool) }
    }

    /// Returns the predicate that this term is true, or `None` if it is not a bool.
    pub(super) fn into_predicate(self) -> Option<Expr> {
        let operator = Operator::Equal;
        let literal = Value::Bool(true);
        self.fits(Type::Bool).then(|| match self.term {
            Term::Predicate(expr) => *expr,
            Term::Column(column) => Expr::Compare { column, operator, literal },
            left => Expr::CompareTerms { left, operator, right: Term::Literal(literal) },
        })
    }

    pub(super) fn fits(&self, kind: Type) -> bool {
        self.kind.is_none_or(|own| own == kind)
    }

    pub(super) fn as_text_literal(&self) -> Option<&str> {
        match &self.term {
            Term::Literal(Value::Text(text)) => Some(text),
            _ => None,
        }
    }

    /// Reads a text literal as a time. Other terms are unchanged.
    pub(super) fn coerce_to_time(&mut self) -> Result<(), ParseError> {
        if let Some(text) = self.as_text_literal() {
            *self = Self::time(text)?;
        }
        Ok(())
    }

    pub(super) fn cast(self, to: Type) -> Self {
        match self.kind {
            Some(from) if from != to => Self::call(ScalarFunction::Cast { from, to }, vec![self], Some(to)),
            _ => Self { kind: Some(to), ..self },
        }
    }
}

/// Returns the common type of `terms`. `verb` says what is done with them, for the error message.
pub(super) fn unify(terms: &mut [TypedTerm], verb: &str) -> Result<Option<Type>, ParseError> {
    if terms.iter().any(|term| term.kind == Some(Type::Time)) {
        terms.iter_mut().try_for_each(TypedTerm::coerce_to_time)?;
    }
    terms.iter().filter_map(|term| term.kind).try_fold(None, |common, kind| match common {
        Some(common) if common != kind => Arithmetic::result_type(common, kind)
            .map(Some)
            .ok_or_else(|| ParseError(format!("{common} cannot be {verb} with {kind}"))),
        _ => Ok(Some(kind)),
    })
}

/// Converts the alternative results of an expression to their common type.
pub(super) fn widen(mut terms: Vec<TypedTerm>) -> Result<(Vec<Term>, Option<Type>), ParseError> {
    let kind = unify(&mut terms, "mixed")?;
    Ok((terms.into_iter().map(|term| term.cast(kind.unwrap_or(Type::Text)).term).collect(), kind))
}
