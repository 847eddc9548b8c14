//! The grammar rules for the operators that bind more tightly than a comparison.

use super::{ParseError, ParseResult, Parser, check_depth};
use crate::language::job::Correction;
use crate::language::job::expr::lexer::Token;
use crate::language::job::expr::scalar_functions::ScalarFunction;
use crate::language::job::expr::term::{Arithmetic, Term};
use crate::language::job::expr::typed::TypedTerm;
use crate::language::job::expr::warnings::Difference;
use crate::language::job::parse::units::parse_signed_duration_ms;
use crate::language::value::{Interval, Type, Value};

/// Maximum number of operators. Each can add a level to the evaluated tree.
const MAX_OPERATIONS: usize = 64;
/// As in PostgreSQL, these have the precedence of `||`.
pub(super) const OTHER_OPERATORS: [&str; 19] = [
    "->", "->>", "#>", "#>>", "?", "?|", "?&", "@>", "<@", "~", "~*", "!~", "!~*", "^@", "&", "|", "#", "<<",
    ">>",
];

impl Parser<'_> {
    fn take_any(&mut self, symbols: &[&'static str]) -> Option<&'static str> {
        symbols.iter().copied().find(|symbol| self.take(symbol))
    }

    pub(super) fn concat(&mut self, depth: usize) -> ParseResult {
        let mut parts = vec![self.sum(depth)?];
        loop {
            if self.take("||") {
                parts.push(self.sum(depth)?);
                continue;
            }

            let left = self.join(parts)?;
            let Some(symbol) = self.take_any(&OTHER_OPERATORS) else { return Ok(left) };
            let right = self.sum(depth)?;
            parts = vec![self.build_operation(symbol, vec![left, right])?];
        }
    }

    /// Builds a chain of `||`.
    fn join(&mut self, mut parts: Vec<TypedTerm>) -> ParseResult {
        let is_json = |part: &TypedTerm| {
            part.kind == Some(Type::Json)
                || part.as_text_literal().is_some_and(|text| Value::parse_json(text).is_some())
        };
        while parts.len() > 1
            && parts[..2].iter().all(is_json)
            && parts[..2].iter().any(|part| part.fits(Type::Json))
        {
            let merged = self.build_operation("||", parts.drain(..2).collect())?;
            parts.insert(0, merged);
        }

        if parts.len() == 1 {
            return Ok(parts.remove(0));
        }
        if parts.iter().all(|part| part.kind == Some(Type::Bool)) {
            return Err(ParseError("`||` joins text; use `or` for conditions".to_owned()));
        }
        Ok(TypedTerm::call(ScalarFunction::Concat { skips_nulls: false }, parts, Some(Type::Text)))
    }

    fn sum(&mut self, depth: usize) -> ParseResult {
        let mut left = self.product(depth)?;
        while let Some(symbol) = self.take_any(&["+", "-"]) {
            left = match self.take_duration(&left) {
                Some(ms) => {
                    self.count_operation()?;
                    let function = ScalarFunction::AddMillis(if symbol == "-" { -ms } else { ms });
                    TypedTerm::call(function, vec![left], Some(Type::Time))
                }
                None => {
                    let right = self.product(depth)?;
                    self.build_arithmetic(left, symbol, right)?
                }
            };
        }
        Ok(left)
    }

    /// Takes an interval of fixed length, if that is all that is added to a `time`.
    fn take_duration(&mut self, left: &TypedTerm) -> Option<i64> {
        let Token::Text(text, _) = self.peek(1)? else { return None };
        if left.kind != Some(Type::Time)
            || !self.is_ahead(0, &["interval"])
            || self.is_ahead(2, &["*", "/", "::"])
        {
            return None;
        }

        let ms = parse_signed_duration_ms(text)?;
        // Outside UTC, a day has no fixed length.
        if Interval::parse(text).is_some_and(|interval| interval.days != 0) && self.zone_of(left).is_some() {
            return None;
        }

        self.position += 2;
        Some(ms)
    }

    fn product(&mut self, depth: usize) -> ParseResult {
        let mut left = self.power(depth)?;
        while let Some(symbol) = self.take_any(&["*", "/", "%"]) {
            let right = self.power(depth)?;
            left = self.build_arithmetic(left, symbol, right)?;
        }
        Ok(left)
    }

    fn power(&mut self, depth: usize) -> ParseResult {
        let mut left = self.factor(depth)?;
        while self.take("^") {
            let right = self.factor(depth)?;
            left = self.build_operation("^", vec![left, right])?;
        }
        Ok(left)
    }

    /// Parses an operand with its prefixes and suffixes.
    fn factor(&mut self, depth: usize) -> ParseResult {
        check_depth(depth)?;
        let mut value = if let Some(number) = self.take_number() {
            TypedTerm::number(&number, self.rules)?
        } else if let Some(symbol) = self.take_any(&["+", "-", "~"]) {
            let operand = self.factor(depth + 1)?;
            if symbol == "~" || symbol == "-" && operand.kind == Some(Type::Interval) {
                return self.build_operation(symbol, vec![operand]);
            }
            return self.build_arithmetic(TypedTerm::literal(Value::Int(0), Type::Int), symbol, operand);
        } else {
            self.operand(depth)?
        };

        loop {
            value = if self.take("::") {
                self.count_operation()?;
                self.cast_target(&value).and_then(|target| self.cast(value, target))?
            } else if self.take("[") {
                let key = self.or(depth + 1)?;
                self.expect("]")?;
                self.build_operation("->", vec![value, key])?
            } else if self.take_words(&["at", "time", "zone"]) {
                let zone = self.operand(depth + 1)?;
                self.build_operation("timezone", vec![zone, value])?
            } else {
                return Ok(value);
            };
        }
    }

    fn count_operation(&mut self) -> ParseResult<()> {
        self.operations += 1;
        if self.operations > MAX_OPERATIONS {
            return Err(ParseError(format!(
                "expression has more than {MAX_OPERATIONS} arithmetic operators"
            )));
        }
        Ok(())
    }

    fn build_operation(&mut self, symbol: &str, operands: Vec<TypedTerm>) -> ParseResult {
        self.count_operation()?;
        self.resolve_in_zone(symbol, operands)
    }

    fn build_arithmetic(&mut self, left: TypedTerm, symbol: &str, right: TypedTerm) -> ParseResult {
        let [left_type, right_type] = [left.kind, right.kind].map(|kind| kind.unwrap_or(Type::Int));
        let is_in_table = |kind: Type| kind.is_time_or_date() || matches!(kind, Type::Interval | Type::Json);
        if symbol != "%" && (is_in_table(left_type) || is_in_table(right_type)) {
            return self.build_operation(symbol, vec![left, right]);
        }

        self.count_operation()?;
        let Some((function, kind)) =
            Arithmetic::from_symbol(symbol).zip(Arithmetic::result_type(left_type, right_type))
        else {
            return Err(ParseError(format!(
                "`{symbol}` needs numeric operands, not {left_type} and {right_type}"
            )));
        };
        let is_extracted =
            [&left, &right].iter().any(|side| self.context.is_extracted(&side.term, self.columns));
        if kind == Type::Int && function == Arithmetic::Divide && is_extracted {
            self.differences.insert(Difference::ExtractedQuotient);
        }

        let left = Box::new(left.term);
        let right = Box::new(right.term);
        let term = if self.rules.applies(Correction::ExactExpressions) {
            Term::Exact { function, left, right, kind }
        } else {
            Term::Compute { function, left, right }
        };
        Ok(TypedTerm { term, kind: Some(kind) })
    }
}
