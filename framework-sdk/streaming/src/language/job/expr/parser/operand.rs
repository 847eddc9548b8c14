//! The grammar rules for operands: arithmetic, literals, columns, function calls and `case`.

use super::{ParseError, ParseResult, Parser, check_depth};
use crate::language::job::expr::lexer::Token;
use crate::language::job::expr::scalar_functions::ScalarFunction;
use crate::language::job::expr::term::{Arithmetic, Term};
use crate::language::job::expr::typed::{TypedTerm, unify, widen};
use crate::language::job::expr::{available_columns, signature};
use crate::language::job::parse::units::parse_signed_duration_ms;
use crate::language::value::{Type, Value};

/// Maximum number of arithmetic operators. Each can add a level to the evaluated tree.
const MAX_OPERATIONS: usize = 64;

impl Parser<'_> {
    /// Parses comma-separated expressions and the closing parenthesis.
    pub(super) fn list(&mut self, depth: usize) -> ParseResult<Vec<TypedTerm>> {
        let mut items = vec![self.or(depth)?];
        while self.take(",") {
            items.push(self.or(depth)?);
        }
        self.expect(")")?;
        Ok(items)
    }

    pub(super) fn concat(&mut self, depth: usize) -> ParseResult {
        let mut parts = vec![self.sum(depth)?];
        while self.take("||") {
            parts.push(self.sum(depth)?);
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
        while let Some(symbol) = ["+", "-"].into_iter().find(|symbol| self.take(symbol)) {
            left = if left.kind == Some(Type::Time) && self.take("interval") {
                self.interval(left, symbol)?
            } else {
                let right = self.product(depth)?;
                self.build_arithmetic(left, symbol, right)?
            };
        }
        Ok(left)
    }

    fn interval(&mut self, time: TypedTerm, symbol: &str) -> ParseResult {
        self.count_operation()?;
        let text = self.expect_text("a duration in quotes")?;
        let ms = parse_signed_duration_ms(text)
            .ok_or_else(|| ParseError(format!("`{text}` is not a fixed duration such as '8h' or '1 day'")))?;
        let function = ScalarFunction::AddMillis(if symbol == "-" { -ms } else { ms });
        Ok(TypedTerm::call(function, vec![time], Some(Type::Time)))
    }

    fn product(&mut self, depth: usize) -> ParseResult {
        let mut left = self.factor(depth)?;
        while let Some(symbol) = ["*", "/", "%"].into_iter().find(|symbol| self.take(symbol)) {
            let right = self.factor(depth)?;
            left = self.build_arithmetic(left, symbol, right)?;
        }
        Ok(left)
    }

    /// Takes a number with its sign.
    pub(super) fn take_number(&mut self) -> Option<String> {
        let sign = ["+", "-"].into_iter().find(|sign| self.is_ahead(0, &[sign])).unwrap_or_default();
        let ahead = usize::from(!sign.is_empty());
        let Token::Number(digits) = self.peek(ahead)? else { return None };
        self.position += ahead + 1;
        Some(format!("{sign}{digits}"))
    }

    fn factor(&mut self, depth: usize) -> ParseResult {
        check_depth(depth)?;
        if let Some(number) = self.take_number() {
            return TypedTerm::number(&number);
        }

        match self.next("a column")? {
            Token::Symbol("(") => {
                let inner = self.or(depth + 1)?;
                self.expect(")")?;
                Ok(inner)
            }
            Token::Symbol(sign @ ("+" | "-")) => {
                let operand = self.factor(depth + 1)?;
                self.build_arithmetic(TypedTerm::literal(Value::Int(0), Type::Int), sign, operand)
            }
            Token::Word(word) => self.word(word, depth + 1),
            Token::Name(name) => self.column(name),
            Token::Text(text, _) => Ok(TypedTerm::literal(Value::Text(text.clone()), Type::Text)),
            other => Err(ParseError(format!("expected a column, found `{}`", other.as_str()))),
        }
    }

    /// Parses the operand that begins with `word`. A column takes precedence over a keyword wherever it could stand.
    fn word(&mut self, word: &str, depth: usize) -> ParseResult {
        let is_column = self.find_column(word).is_some();
        match (word.to_ascii_lowercase().as_str(), self.peek(0)) {
            ("case", _) if !is_column || self.is_ahead(0, &["when", "("]) => self.case(depth),
            ("timestamp" | "date", Some(Token::Text(..))) => TypedTerm::time(self.expect_text("a time")?),
            (name, Some(Token::Symbol("("))) => self.call(name, depth),
            ("null", _) if !is_column => Ok(TypedTerm::NULL),
            (name @ ("true" | "false"), _) if !is_column => {
                Ok(TypedTerm::literal(Value::Bool(name == "true"), Type::Bool))
            }
            _ => self.column(word),
        }
    }

    fn column(&mut self, name: &str) -> ParseResult {
        let Some(index) = self.find_column(name) else {
            let is_cut = self
                .columns
                .iter()
                .any(|c| c.name.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '-'])));
            let hint = if is_cut { "; write a name with spaces or hyphens in backticks" } else { "" };
            return Err(ParseError(format!(
                "unknown column `{name}`{}{hint}",
                available_columns(self.columns)
            )));
        };

        self.last_column = Some(self.position - 1);
        Ok(TypedTerm { term: Term::Column(index), kind: Some(self.columns[index].kind) })
    }

    fn call(&mut self, name: &str, depth: usize) -> ParseResult {
        self.expect("(")?;
        match name {
            "cast" | "try_cast" => {
                let value = self.or(depth)?;
                self.expect("as")?;
                let to = self.type_name()?;
                self.expect(")")?;
                Ok(match name {
                    "cast" => value.cast(to),
                    _ => TypedTerm::call(ScalarFunction::TryCast(to), vec![value], Some(to)),
                })
            }
            "extract" => {
                let part = Value::Text(self.next("a part of a time")?.as_str().to_owned());
                self.expect("from")?;
                let mut arguments = vec![TypedTerm::literal(part, Type::Text)];
                arguments.extend(self.list(depth)?);
                signature::resolve("date_part", arguments)
            }
            _ if self.take(")") => signature::resolve(name, Vec::new()),
            _ => signature::resolve(name, self.list(depth)?),
        }
    }

    fn type_name(&mut self) -> ParseResult<Type> {
        let name = self.next("a type")?.as_str().to_ascii_lowercase();
        let kind = Type::from_name(match name.as_str() {
            "varchar" | "string" => "text",
            "integer" | "bigint" => "int",
            "double" => "float",
            "boolean" => "bool",
            "timestamp" => "time",
            other => other,
        });
        kind.ok_or_else(|| {
            ParseError(format!("unknown type `{name}`, expected one of {}", Type::ALL_NAMES.join(", ")))
        })
    }

    fn case(&mut self, depth: usize) -> ParseResult {
        let start = self.position;
        // `case when p` means `case true when p`.
        let mut compared = vec![TypedTerm::literal(Value::Bool(true), Type::Bool)];
        if !self.take("when") {
            compared[0] = self.or(depth)?;
            self.note_constant_test(start);
            self.expect("when")?;
        }

        let mut results = Vec::new();
        while results.is_empty() || self.take("when") {
            compared.push(self.or(depth)?);
            self.expect("then")?;
            results.push(self.or(depth)?);
        }
        results.push(if self.take("else") { self.or(depth)? } else { TypedTerm::NULL });
        self.expect("end")?;

        unify(&mut compared, "compared")?;
        let (mut results, kind) = widen(results)?;
        let operand = Box::new(compared.remove(0).term);
        let otherwise = Box::new(results.remove(compared.len()));
        let branches = compared.into_iter().map(|typed| typed.term).zip(results).collect();
        Ok(TypedTerm { term: Term::Case { operand, branches, otherwise }, kind })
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

    fn build_arithmetic(&mut self, left: TypedTerm, symbol: &str, right: TypedTerm) -> ParseResult {
        self.count_operation()?;
        let [left_type, right_type] = [left.kind, right.kind].map(|kind| kind.unwrap_or(Type::Int));
        let kind = Arithmetic::result_type(left_type, right_type);
        let Some((function, _)) = Arithmetic::from_symbol(symbol).zip(kind) else {
            return Err(ParseError(format!(
                "`{symbol}` needs numeric operands, not {left_type} and {right_type}"
            )));
        };

        Ok(TypedTerm {
            term: Term::Compute { function, left: Box::new(left.term), right: Box::new(right.term) },
            kind,
        })
    }
}
