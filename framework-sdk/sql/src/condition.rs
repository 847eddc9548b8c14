//! Translation of a `WHERE` clause to the expression of a `filter` operator: comparisons of a column with a literal,
//! null tests, `AND`, `OR` and `NOT`.

use datafusion_common::ScalarValue;
use datafusion_common::arrow::datatypes::{DataType, Decimal128Type, DecimalType};
use datafusion_expr::expr::InList;
use datafusion_expr::{Between, BinaryExpr, Expr, Operator};
use tepui_streaming::job::JobError;

use crate::rows::Rows;
use crate::unsupported;

/// Operator precedence, lowest first. An expression of lower precedence than its context needs parentheses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Or,
    And,
    Test,
}

pub(crate) fn translate(predicate: &Expr, rows: &Rows) -> Result<String, JobError> {
    Ok(translate_expr(predicate, rows)?.0)
}

fn translate_expr(expr: &Expr, rows: &Rows) -> Result<(String, Precedence), JobError> {
    Ok(match expr {
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::And, right }) => {
            let (left, right) = (
                translate_operand(left, Precedence::And, rows)?,
                translate_operand(right, Precedence::And, rows)?,
            );
            (format!("{left} and {right}"), Precedence::And)
        }
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Or, right }) => {
            let (left, right) = (
                translate_operand(left, Precedence::Or, rows)?,
                translate_operand(right, Precedence::Or, rows)?,
            );
            (format!("{left} or {right}"), Precedence::Or)
        }
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
            (translate_comparison(left, *op, right, rows)?, Precedence::Test)
        }
        Expr::Not(inner) => {
            (format!("not {}", translate_operand(inner, Precedence::Test, rows)?), Precedence::Test)
        }
        Expr::IsNull(inner) => (format!("{} is null", column(inner, rows)?), Precedence::Test),
        Expr::IsNotNull(inner) => (format!("{} is not null", column(inner, rows)?), Precedence::Test),
        Expr::Column(_) => (format!("{} == true", column(expr, rows)?), Precedence::Test),
        Expr::Between(Between { expr, negated, low, high }) => {
            let low = translate_comparison(expr, Operator::GtEq, low, rows)?;
            let high = translate_comparison(expr, Operator::LtEq, high, rows)?;
            negate_if(*negated, format!("{low} and {high}"), Precedence::And)
        }
        Expr::InList(InList { expr, list, negated }) => {
            let comparisons = list.iter().map(|value| translate_comparison(expr, Operator::Eq, value, rows));
            negate_if(*negated, comparisons.collect::<Result<Vec<_>, _>>()?.join(" or "), Precedence::Or)
        }
        other => return Err(unsupported(other.human_display(), "this expression is not supported in WHERE")),
    })
}

fn translate_operand(expr: &Expr, context: Precedence, rows: &Rows) -> Result<String, JobError> {
    let (text, precedence) = translate_expr(expr, rows)?;
    Ok(if precedence < context { format!("({text})") } else { text })
}

fn negate_if(negated: bool, text: String, precedence: Precedence) -> (String, Precedence) {
    if negated { (format!("not ({text})"), Precedence::Test) } else { (text, precedence) }
}

fn translate_comparison(
    left: &Expr,
    operator: Operator,
    right: &Expr,
    rows: &Rows,
) -> Result<String, JobError> {
    let is_swapped = !matches!(left, Expr::Column(_)) && matches!(right, Expr::Column(_));
    let (tested, operator, value) =
        if is_swapped { (right, operator.swap(), left) } else { (left, Some(operator), right) };
    let sign = match operator {
        Some(Operator::Eq) => "==",
        Some(Operator::NotEq) => "!=",
        Some(Operator::Lt) => "<",
        Some(Operator::LtEq) => "<=",
        Some(Operator::Gt) => ">",
        Some(Operator::GtEq) => ">=",
        _ => return Err(unsupported(tested.human_display(), "WHERE supports only =, <>, <, <=, > and >=")),
    };
    Ok(format!("{} {sign} {}", column(tested, rows)?, literal(value)?))
}

fn column<'a>(expr: &Expr, rows: &'a Rows) -> Result<&'a str, JobError> {
    let Expr::Column(column) = expr else {
        return Err(unsupported(
            expr.human_display(),
            "WHERE can test only columns, not computed expressions",
        ));
    };
    let name = rows.job_column(column)?.name.as_str();
    let is_identifier = name.starts_with(|first: char| first.is_alphabetic() || first == '_')
        && name.chars().all(|c| c.is_alphanumeric() || c == '_')
        && !name.eq_ignore_ascii_case("not");
    if is_identifier {
        Ok(name)
    } else {
        Err(unsupported(name, "this column name cannot be used in WHERE; rename it in a subquery"))
    }
}

fn literal(expr: &Expr) -> Result<String, JobError> {
    match expr {
        Expr::Literal(value, _) => match value {
            ScalarValue::Utf8(Some(text)) | ScalarValue::Utf8View(Some(text)) => quote(text),
            ScalarValue::Int64(Some(number)) => Ok(number.to_string()),
            ScalarValue::UInt64(Some(number)) => Ok(number.to_string()),
            ScalarValue::Decimal128(Some(number), precision, scale) => {
                Ok(Decimal128Type::format_decimal(*number, *precision, *scale))
            }
            ScalarValue::Boolean(Some(value)) => Ok(value.to_string()),
            value if value.is_null() => {
                Err(unsupported("NULL", "a comparison with NULL is never true; use IS NULL"))
            }
            _ => Err(unsupported(expr.human_display(), "this type of literal is not supported in WHERE")),
        },
        // A `TIMESTAMP '…'` literal.
        Expr::Cast(cast) if matches!(cast.field.data_type(), DataType::Timestamp(_, None)) => {
            match cast.expr.as_ref() {
                Expr::Literal(ScalarValue::Utf8(Some(text)), _) => quote(&to_utc_timestamp(text)),
                other => Err(unsupported(other.human_display(), "TIMESTAMP requires a string literal")),
            }
        }
        other => Err(unsupported(other.human_display(), "WHERE can compare a column only with a literal")),
    }
}

/// Quotes a string literal. Filter expressions have no escapes, so the string cannot contain its own quote character.
fn quote(text: &str) -> Result<String, JobError> {
    match (text.contains('\''), text.contains('"')) {
        (false, _) => Ok(format!("'{text}'")),
        (true, false) => Ok(format!("\"{text}\"")),
        (true, true) => {
            Err(unsupported(text, "a string in WHERE cannot contain both single and double quotes"))
        }
    }
}

/// Adds midnight and the UTC offset where they are missing: filter timestamps require both, SQL timestamps do not.
fn to_utc_timestamp(text: &str) -> String {
    match text.get(10..) {
        None | Some("") => format!("{text} 00:00Z"),
        Some(time) if time.contains(['Z', 'z', '+', '-']) => text.to_owned(),
        Some(_) => format!("{text}Z"),
    }
}
