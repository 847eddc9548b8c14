//! The names of the `SELECT` items that have no `AS`, by the rules of PostgreSQL.

use std::collections::{BTreeMap, BTreeSet};

use sqlparser::ast::{DataType, Expr, ObjectNamePart, TrimWhereField};

use super::bind::normalize;
use super::relation::Item;

/// The name of an expression that suggests none.
const UNNAMED: &str = "?column?";

pub(super) fn choose_name(expr: &Expr) -> String {
    find_own_name(expr).unwrap_or_else(|| describe_syntax(expr))
}

/// Appends `_1`, `_2` and so on to the names of the items at `indices` that an earlier one or any other item has
/// too. A sink needs distinct names, and some ignore their case.
pub(super) fn number_duplicates(items: &mut [Item], indices: &BTreeSet<usize>) {
    let named = items.iter().enumerate().filter(|(index, _)| !indices.contains(index));
    let mut taken: BTreeSet<String> = named.map(|(_, item)| item.name.to_lowercase()).collect();
    let mut last_numbers = BTreeMap::<String, usize>::new();

    for index in indices {
        let name = items[*index].name.clone();
        while !taken.insert(items[*index].name.to_lowercase()) {
            let number = last_numbers.entry(name.clone()).or_default();
            *number += 1;
            items[*index].name = format!("{name}_{number}");
        }
    }
}

/// Returns the name of a column or a function, which also names the casts around it.
fn find_own_name(expr: &Expr) -> Option<String> {
    let name = match expr {
        Expr::Identifier(ident) => return Some(normalize(ident)),
        Expr::CompoundIdentifier(parts) => return parts.last().map(normalize),
        Expr::Function(function) => {
            return function.name.0.last().and_then(ObjectNamePart::as_ident).map(normalize);
        }
        Expr::Nested(inner) | Expr::Cast { expr: inner, .. } => return find_own_name(inner),
        Expr::Case { else_result, .. } => return find_own_name(else_result.as_deref()?),
        Expr::Extract { .. } => "extract",
        Expr::Ceil { .. } => "ceil",
        Expr::Floor { .. } => "floor",
        Expr::Position { .. } => "position",
        Expr::Overlay { .. } => "overlay",
        Expr::AtTimeZone { .. } => "timezone",
        Expr::Substring { shorthand: true, .. } => "substr",
        Expr::Substring { .. } => "substring",
        Expr::Trim { trim_where: Some(TrimWhereField::Leading), .. } => "ltrim",
        Expr::Trim { trim_where: Some(TrimWhereField::Trailing), .. } => "rtrim",
        Expr::Trim { .. } => "btrim",
        _ => return None,
    };
    Some(name.to_owned())
}

fn describe_syntax(expr: &Expr) -> String {
    match expr {
        Expr::Nested(inner) => describe_syntax(inner),
        Expr::Cast { data_type, .. } => describe_type(data_type),
        Expr::TypedString(typed) => describe_type(&typed.data_type),
        Expr::Interval(_) => "interval".to_owned(),
        Expr::Case { .. } => "case".to_owned(),
        _ => UNNAMED.to_owned(),
    }
}

/// Returns the name that a type has in PostgreSQL's catalog.
fn describe_type(data_type: &DataType) -> String {
    let text = data_type.to_string().to_lowercase();
    let name = match text.split([' ', '(']).next().unwrap_or_default() {
        "timestamp" if text.ends_with("with time zone") => "timestamptz",
        "char" | "character" if text.contains("varying") => "varchar",
        "char" | "character" => "bpchar",
        "smallint" => "int2",
        "int" | "integer" => "int4",
        "bigint" => "int8",
        "real" => "float4",
        "double" | "float" => "float8",
        "decimal" => "numeric",
        "boolean" => "bool",
        other => other,
    };
    name.to_owned()
}
