//! Expression parser: predicates for `filter` and `having`, and value expressions for predicates and `map`.
//!
//! ```text
//! or      := and ("or" and)*
//! and     := unary ("and" unary)*
//! unary   := "not" unary | "(" or ")" | compare
//! compare := sum ("==" | "=" | "!=" | "<" | "<=" | ">" | ">=") (literal | sum) | column "is" ["not"] "null"
//! sum     := product (("+" | "-") product)*
//! product := factor (("*" | "/" | "%") factor)*
//! factor  := column | number | 'text' | "(" sum ")"
//! literal := number | 'text' | "text" | true | false
//! ```
//!
//! Columns are resolved and types are checked here, so only arithmetic can fail at run time.

use super::term::{Arithmetic, Term};
use super::{Expr, Operator, available_columns};
use crate::value::{Column, Type, Value};

const MAX_TEXT_BYTES: usize = 4096;
const MAX_DEPTH: usize = 32;
/// Maximum number of arithmetic operators. Each can add a level to the evaluated tree.
const MAX_OPERATIONS: usize = 64;

/// A syntax or type error in an expression. Describes what was expected and where.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ParseError(String);

/// Parses a predicate over `columns`.
pub(crate) fn parse_predicate(text: &str, columns: &[Column]) -> Result<Expr, ParseError> {
    parse(text, columns, |parser| parser.or(0))
}

/// Parses a value expression over `columns` and returns it with its type.
pub(crate) fn parse_term(text: &str, columns: &[Column]) -> Result<(Term, Type), ParseError> {
    parse(text, columns, |parser| parser.sum(0))
}

fn parse<T>(
    text: &str,
    columns: &[Column],
    rule: impl FnOnce(&mut Parser<'_>) -> Result<T, ParseError>,
) -> Result<T, ParseError> {
    if text.len() > MAX_TEXT_BYTES {
        return Err(ParseError(format!("expression is longer than {MAX_TEXT_BYTES} bytes")));
    }
    let tokens = lex(text)?;
    let mut parser = Parser { tokens: &tokens, position: 0, columns, operations: 0 };
    let parsed = rule(&mut parser)?;
    match parser.peek() {
        None => Ok(parsed),
        Some(token) => Err(ParseError(format!("unexpected `{}`", token.as_str()))),
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Token {
    Word(String),
    Number(String),
    Text(String),
    Symbol(&'static str),
}

impl Token {
    fn as_str(&self) -> &str {
        match self {
            Self::Word(text) | Self::Number(text) | Self::Text(text) => text,
            Self::Symbol(symbol) => symbol,
        }
    }

    /// Returns whether this token can end a value, in which case a following `-` is an operator and not a sign.
    fn ends_value(&self) -> bool {
        match self {
            Self::Number(_) | Self::Text(_) => true,
            Self::Symbol(symbol) => *symbol == ")",
            Self::Word(word) => !["and", "or", "not"].iter().any(|other| word.eq_ignore_ascii_case(other)),
        }
    }
}

fn lex(text: &str) -> Result<Vec<Token>, ParseError> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let sign = matches!(first, '-' | '+') && !tokens.last().is_some_and(Token::ends_value);
        let length = match first {
            '\'' | '"' => {
                let body = &rest[1..];
                let end = body
                    .find(first)
                    .ok_or_else(|| ParseError(format!("unterminated string starting at `{rest}`")))?;
                tokens.push(Token::Text(body[..end].to_owned()));
                end + 2
            }
            c if c.is_ascii_digit() || c == '.' || sign => {
                let end = 1 + rest[1..].bytes().take_while(|b| b.is_ascii_digit() || *b == b'.').count();
                tokens.push(Token::Number(rest[..end].to_owned()));
                end
            }
            c if c.is_alphabetic() || c == '_' => {
                let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
                tokens.push(Token::Word(rest[..end].to_owned()));
                end
            }
            _ => {
                let symbols = ["==", "!=", "<=", ">=", "=", "<", ">", "(", ")", "+", "-", "*", "/", "%"];
                let symbol = symbols.into_iter().find(|s| rest.starts_with(s));
                let symbol = symbol.ok_or_else(|| ParseError(format!("unexpected character `{first}`")))?;
                tokens.push(Token::Symbol(symbol));
                symbol.len()
            }
        };
        rest = rest[length..].trim_start();
    }
    Ok(tokens)
}

struct Parser<'a> {
    tokens: &'a [Token],
    position: usize,
    columns: &'a [Column],
    /// Number of arithmetic operators parsed so far.
    operations: usize,
}

impl Parser<'_> {
    fn peek(&self) -> Option<&Token> {
        self.tokens.get(self.position)
    }

    fn next(&mut self, expected: &str) -> Result<Token, ParseError> {
        let token = self
            .tokens
            .get(self.position)
            .cloned()
            .ok_or_else(|| ParseError(format!("expected {expected}, found the end of the expression")))?;
        self.position += 1;
        Ok(token)
    }

    fn take_word(&mut self, word: &str) -> bool {
        let found = matches!(self.peek(), Some(Token::Word(w)) if w.eq_ignore_ascii_case(word));
        self.position += usize::from(found);
        found
    }

    fn or(&mut self, depth: usize) -> Result<Expr, ParseError> {
        if depth > MAX_DEPTH {
            return Err(ParseError(format!("expression is nested deeper than {MAX_DEPTH} levels")));
        }
        let mut parts = vec![self.and(depth)?];
        while self.take_word("or") {
            parts.push(self.and(depth)?);
        }
        Ok(single_or(parts, Expr::Or))
    }

    fn and(&mut self, depth: usize) -> Result<Expr, ParseError> {
        let mut parts = vec![self.unary(depth)?];
        while self.take_word("and") {
            parts.push(self.unary(depth)?);
        }
        Ok(single_or(parts, Expr::And))
    }

    fn unary(&mut self, depth: usize) -> Result<Expr, ParseError> {
        if depth > MAX_DEPTH {
            return Err(ParseError(format!("expression is nested deeper than {MAX_DEPTH} levels")));
        }
        if self.take_word("not") {
            return Ok(Expr::Not(Box::new(self.unary(depth + 1)?)));
        }
        if self.peek() == Some(&Token::Symbol("(")) && self.encloses_predicate() {
            self.position += 1;
            let inner = self.or(depth + 1)?;
            self.expect_close()?;
            return Ok(inner);
        }
        self.comparison(depth)
    }

    /// Returns whether the parentheses that open here enclose a predicate rather than a value.
    fn encloses_predicate(&self) -> bool {
        let mut open = 0;
        for token in &self.tokens[self.position..] {
            match token {
                Token::Symbol("(") => open += 1,
                Token::Symbol(")") if open == 1 => return false,
                Token::Symbol(")") => open -= 1,
                Token::Symbol("==" | "=" | "!=" | "<" | "<=" | ">" | ">=") => return true,
                Token::Word(word) if word.eq_ignore_ascii_case("is") => return true,
                _ => {}
            }
        }
        true
    }

    fn expect_close(&mut self) -> Result<(), ParseError> {
        match self.next("`)`")? {
            Token::Symbol(")") => Ok(()),
            other => Err(ParseError(format!("expected `)`, found `{}`", other.as_str()))),
        }
    }

    fn comparison(&mut self, depth: usize) -> Result<Expr, ParseError> {
        let (left, kind) = self.sum(depth)?;
        let columns = self.columns;
        let column = match left {
            Term::Column(column) => Some((column, &columns[column].name)),
            _ => None,
        };
        if let Some((column, name)) = column
            && self.take_word("is")
        {
            let negated = self.take_word("not");
            return if self.take_word("null") {
                Ok(Expr::IsNull { column, negated })
            } else {
                Err(ParseError(format!("expected `null` after `{name} is`")))
            };
        }
        let operator = match self.next("a comparison")? {
            Token::Symbol("=" | "==") => Operator::Equal,
            Token::Symbol("!=") => Operator::NotEqual,
            Token::Symbol("<") => Operator::Less,
            Token::Symbol("<=") => Operator::LessOrEqual,
            Token::Symbol(">") => Operator::Greater,
            Token::Symbol(">=") => Operator::GreaterOrEqual,
            other => return Err(ParseError(format!("expected a comparison, found `{}`", other.as_str()))),
        };
        if let Some((column, name)) = column
            && self.is_lone_literal(kind)
        {
            let token = self.next("a value")?;
            let literal = parse_literal(&token, kind).ok_or_else(|| {
                ParseError(format!(
                    "`{}` is not a valid value for column `{name}` of type {kind}",
                    token.as_str()
                ))
            })?;
            return Ok(Expr::Compare { column, operator, literal });
        }
        let (right, other) = self.sum(depth)?;
        if kind != other && Arithmetic::result_type(kind, other).is_none() {
            return Err(ParseError(format!("{kind} cannot be compared with {other}")));
        }
        Ok(Expr::CompareTerms { left, operator, right })
    }

    /// Returns whether the rest starts with a standalone literal for a column of type `kind`, or is empty.
    fn is_lone_literal(&self, kind: Type) -> bool {
        match self.peek() {
            Some(Token::Word(word)) => kind == Type::Bool && matches!(word.as_str(), "true" | "false"),
            Some(Token::Symbol(_)) => false,
            Some(Token::Number(_) | Token::Text(_)) => match self.tokens.get(self.position + 1) {
                Some(Token::Symbol(symbol)) => Arithmetic::from_symbol(symbol).is_none(),
                _ => true,
            },
            None => true,
        }
    }

    fn sum(&mut self, depth: usize) -> Result<(Term, Type), ParseError> {
        let mut left = self.product(depth)?;
        while let Some(symbol) = self.take_symbol(&["+", "-"]) {
            let right = self.product(depth)?;
            left = self.build_arithmetic(left, symbol, right)?;
        }
        Ok(left)
    }

    fn product(&mut self, depth: usize) -> Result<(Term, Type), ParseError> {
        let mut left = self.factor(depth)?;
        while let Some(symbol) = self.take_symbol(&["*", "/", "%"]) {
            let right = self.factor(depth)?;
            left = self.build_arithmetic(left, symbol, right)?;
        }
        Ok(left)
    }

    fn factor(&mut self, depth: usize) -> Result<(Term, Type), ParseError> {
        if depth > MAX_DEPTH {
            return Err(ParseError(format!("expression is nested deeper than {MAX_DEPTH} levels")));
        }
        match self.next("a column")? {
            Token::Symbol("(") => {
                let inner = self.sum(depth + 1)?;
                self.expect_close()?;
                Ok(inner)
            }
            Token::Word(name) => match self.columns.iter().position(|c| c.name == name) {
                Some(index) => Ok((Term::Column(index), self.columns[index].kind)),
                None => {
                    Err(ParseError(format!("unknown column `{name}`{}", available_columns(self.columns))))
                }
            },
            Token::Text(text) => Ok((Term::Literal(Value::Text(text)), Type::Text)),
            token @ Token::Number(_) => {
                let mut kinds = [Type::Int, Type::Decimal].into_iter();
                let number = kinds.find_map(|kind| Some((Term::Literal(parse_literal(&token, kind)?), kind)));
                number.ok_or_else(|| ParseError(format!("`{}` is not a valid number", token.as_str())))
            }
            other => Err(ParseError(format!("expected a column, found `{}`", other.as_str()))),
        }
    }

    fn take_symbol(&mut self, symbols: &[&str]) -> Option<&'static str> {
        match self.peek() {
            Some(Token::Symbol(symbol)) if symbols.contains(symbol) => {
                let symbol = *symbol;
                self.position += 1;
                Some(symbol)
            }
            _ => None,
        }
    }

    fn build_arithmetic(
        &mut self,
        (left, left_type): (Term, Type),
        symbol: &str,
        (right, right_type): (Term, Type),
    ) -> Result<(Term, Type), ParseError> {
        self.operations += 1;
        if self.operations > MAX_OPERATIONS {
            return Err(ParseError(format!(
                "expression has more than {MAX_OPERATIONS} arithmetic operators"
            )));
        }
        let output = Arithmetic::result_type(left_type, right_type);
        let (Some(function), Some(output)) = (Arithmetic::from_symbol(symbol), output) else {
            return Err(ParseError(format!(
                "`{symbol}` needs int or decimal operands, not {left_type} and {right_type}"
            )));
        };
        Ok((Term::Compute { function, left: Box::new(left), right: Box::new(right) }, output))
    }
}

fn parse_literal(token: &Token, kind: Type) -> Option<Value> {
    match (token, kind) {
        (Token::Text(text), Type::Text | Type::Time) => kind.parse(text),
        (Token::Number(text), Type::Int | Type::Decimal) => kind.parse(text),
        (Token::Word(word), Type::Bool) => match word.as_str() {
            "true" => Some(Value::Bool(true)),
            "false" => Some(Value::Bool(false)),
            _ => None,
        },
        _ => None,
    }
}

fn single_or(mut parts: Vec<Expr>, combine: impl FnOnce(Vec<Expr>) -> Expr) -> Expr {
    match parts.pop() {
        Some(only) if parts.is_empty() => only,
        Some(last) => {
            parts.push(last);
            combine(parts)
        }
        None => combine(parts),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::job::tests::columns;

    #[test]
    fn comparisons_with_literals_keep_their_serialized_form() {
        let json = |text| serde_json::to_string(&Expr::parse(text, &columns()).unwrap()).unwrap();
        assert_eq!(
            json("delay > -5"),
            r#"{"compare":{"column":1,"operator":"greater","literal":{"Int":-5}}}"#
        );
        assert!(json("delay > -5 + 0").starts_with(r#"{"compare_terms":"#));
    }

    #[test]
    fn values_have_types() {
        let parse = |text| parse_term(text, &columns()).map(|(_, kind)| kind);
        assert_eq!(parse("delay * 908 / 1000"), Ok(Type::Int));
        assert_eq!(parse("delay * 0.908"), Ok(Type::Decimal));
        assert_eq!(parse("(carrier)"), Ok(Type::Text));
        for (text, message) in [
            ("delay * carrier", "`*` needs int or decimal operands, not int and text"),
            ("delay > 1", "unexpected `>`"),
            ("delay - ", "expected a column, found the end"),
            ("- delay", "`-` is not a valid number"),
            ("delay * (1 + 2", "expected `)`, found the end"),
            (&format!("1{}", " + 1".repeat(65)), "has more than 64 arithmetic operators"),
            (&format!("{}1{}", "(".repeat(99), ")".repeat(99)), "nested deeper"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(message), "{text}: {error}");
        }
    }

    #[test]
    fn errors_describe_the_problem() {
        for (text, message) in [
            ("", "expected a column, found the end"),
            ("carier == 'x'", "unknown column `carier`"),
            ("delay == 'x'", "`x` is not a valid value for column `delay` of type int"),
            ("delay == 1.5", "`1.5` is not a valid value"),
            ("delay == 1 1", "unexpected `1`"),
            ("delay", "expected a comparison, found the end"),
            ("delay is 5", "expected `null` after `delay is`"),
            ("(delay == 1", "expected `)`, found the end"),
            ("carrier == 'x", "unterminated string"),
            ("delay ? 1", "unexpected character `?`"),
            ("delay ==", "expected a value, found the end"),
            ("delay == carrier", "int cannot be compared with text"),
            ("delay + 1 is null", "expected a comparison, found `is`"),
            ("(delay + 1)", "expected a comparison, found the end"),
        ] {
            let error = Expr::parse(text, &columns()).unwrap_err().to_string();
            assert!(error.contains(message), "{text}: {error}");
        }
        let deep = format!("{}delay == 1{}", "(".repeat(100), ")".repeat(100));
        assert!(Expr::parse(&deep, &columns()).unwrap_err().to_string().contains("nested deeper"));
        assert!(
            Expr::parse(&"not ".repeat(200), &columns()).unwrap_err().to_string().contains("nested deeper")
        );
    }

    proptest! {
        #[test]
        fn parsing_never_panics(text in "[a-z0-9 '\"()=<>!.é+*/%-]{0,60}") {
            let _ = Expr::parse(&text, &columns());
            let _ = parse_term(&text, &columns());
        }
    }
}
