//! Translation of a `WHERE` clause to the expression of a `filter` operator: comparisons of a column with a literal,
//! null tests, `AND`, `OR` and `NOT`.

use datafusion_common::ScalarValue;
use datafusion_common::arrow::datatypes::{DataType, Decimal128Type, DecimalType};
use datafusion_expr::expr::InList;
use datafusion_expr::{Between, BinaryExpr, Expr, Operator};
use tepui_streaming::job::JobError;

use crate::refused;
use crate::rows::Rows;

/// Operator precedence, lowest first. An expression of lower precedence than its context needs parentheses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Hold {
    Or,
    And,
    Test,
}

pub(crate) fn text(predicate: &Expr, rows: &Rows) -> Result<String, JobError> {
    Ok(condition(predicate, rows)?.0)
}

fn condition(expr: &Expr, rows: &Rows) -> Result<(String, Hold), JobError> {
    Ok(match expr {
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::And, right }) => {
            let (left, right) = (within(left, Hold::And, rows)?, within(right, Hold::And, rows)?);
            (format!("{left} and {right}"), Hold::And)
        }
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Or, right }) => {
            let (left, right) = (within(left, Hold::Or, rows)?, within(right, Hold::Or, rows)?);
            (format!("{left} or {right}"), Hold::Or)
        }
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => (compared(left, *op, right, rows)?, Hold::Test),
        Expr::Not(inner) => (format!("not {}", within(inner, Hold::Test, rows)?), Hold::Test),
        Expr::IsNull(inner) => (format!("{} is null", column(inner, rows)?), Hold::Test),
        Expr::IsNotNull(inner) => (format!("{} is not null", column(inner, rows)?), Hold::Test),
        Expr::Column(_) => (format!("{} == true", column(expr, rows)?), Hold::Test),
        Expr::Between(Between { expr, negated, low, high }) => {
            let low = compared(expr, Operator::GtEq, low, rows)?;
            let high = compared(expr, Operator::LtEq, high, rows)?;
            perhaps_not(*negated, format!("{low} and {high}"), Hold::And)
        }
        Expr::InList(InList { expr, list, negated }) => {
            let each = list.iter().map(|value| compared(expr, Operator::Eq, value, rows));
            perhaps_not(*negated, each.collect::<Result<Vec<_>, _>>()?.join(" or "), Hold::Or)
        }
        other => return Err(refused(other.human_display(), "this expression is not supported in WHERE")),
    })
}

fn within(expr: &Expr, surroundings: Hold, rows: &Rows) -> Result<String, JobError> {
    let (text, hold) = condition(expr, rows)?;
    Ok(if hold < surroundings { format!("({text})") } else { text })
}

fn perhaps_not(negated: bool, text: String, hold: Hold) -> (String, Hold) {
    if negated { (format!("not ({text})"), Hold::Test) } else { (text, hold) }
}

fn compared(left: &Expr, operator: Operator, right: &Expr, rows: &Rows) -> Result<String, JobError> {
    let is_turned = !matches!(left, Expr::Column(_)) && matches!(right, Expr::Column(_));
    let (tested, operator, value) =
        if is_turned { (right, operator.swap(), left) } else { (left, Some(operator), right) };
    let sign = match operator {
        Some(Operator::Eq) => "==",
        Some(Operator::NotEq) => "!=",
        Some(Operator::Lt) => "<",
        Some(Operator::LtEq) => "<=",
        Some(Operator::Gt) => ">",
        Some(Operator::GtEq) => ">=",
        _ => return Err(refused(tested.human_display(), "WHERE supports only =, <>, <, <=, > and >=")),
    };
    Ok(format!("{} {sign} {}", column(tested, rows)?, literal(value)?))
}

fn column<'a>(expr: &Expr, rows: &'a Rows) -> Result<&'a str, JobError> {
    let Expr::Column(column) = expr else {
        return Err(refused(expr.human_display(), "WHERE can test only columns, not computed expressions"));
    };
    let name = rows.carrier(column)?.name.as_str();
    let is_word = name.starts_with(|first: char| first.is_alphabetic() || first == '_')
        && name.chars().all(|c| c.is_alphanumeric() || c == '_')
        && !name.eq_ignore_ascii_case("not");
    if is_word {
        Ok(name)
    } else {
        Err(refused(name, "this column name cannot be used in WHERE; rename it in a subquery"))
    }
}

fn literal(expr: &Expr) -> Result<String, JobError> {
    match expr {
        Expr::Literal(value, _) => match value {
            ScalarValue::Utf8(Some(text)) | ScalarValue::Utf8View(Some(text)) => quoted(text),
            ScalarValue::Int64(Some(number)) => Ok(number.to_string()),
            ScalarValue::UInt64(Some(number)) => Ok(number.to_string()),
            ScalarValue::Decimal128(Some(number), precision, scale) => {
                Ok(Decimal128Type::format_decimal(*number, *precision, *scale))
            }
            ScalarValue::Boolean(Some(value)) => Ok(value.to_string()),
            value if value.is_null() => {
                Err(refused("NULL", "a comparison with NULL is never true; use IS NULL"))
            }
            _ => Err(refused(expr.human_display(), "this type of literal is not supported in WHERE")),
        },
        // A `TIMESTAMP '…'` literal.
        Expr::Cast(cast) if matches!(cast.field.data_type(), DataType::Timestamp(_, None)) => {
            match cast.expr.as_ref() {
                Expr::Literal(ScalarValue::Utf8(Some(text)), _) => quoted(&in_utc(text)),
                other => Err(refused(other.human_display(), "TIMESTAMP requires a string literal")),
            }
        }
        other => Err(refused(other.human_display(), "WHERE can compare a column only with a literal")),
    }
}

/// Quotes a string literal. Filter expressions have no escapes, so the string cannot contain its own quote character.
fn quoted(text: &str) -> Result<String, JobError> {
    match (text.contains('\''), text.contains('"')) {
        (false, _) => Ok(format!("'{text}'")),
        (true, false) => Ok(format!("\"{text}\"")),
        (true, true) => Err(refused(text, "a string in WHERE cannot contain both single and double quotes")),
    }
}

/// Adds midnight and the UTC offset where they are missing: filter timestamps require both, SQL timestamps do not.
fn in_utc(text: &str) -> String {
    match text.get(10..) {
        None | Some("") => format!("{text} 00:00Z"),
        Some(time) if time.contains(['Z', 'z', '+', '-']) => text.to_owned(),
        Some(_) => format!("{text}Z"),
    }
}
