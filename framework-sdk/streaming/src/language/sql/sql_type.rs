//! The distinctions of SQL's types that a job's types lack, and the operators whose meaning depends on them.

use super::bound_expr::{Node, Precedence, Scalar};
use super::relation::Relation;
use crate::language::value::Type;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum SqlType {
    /// The job's type says it all. A time is a `TIMESTAMPTZ`.
    #[default]
    Plain,
    /// A `TIMESTAMP` without a time zone.
    LocalTime,
    /// An array of SQL, whose elements count from 1 and have this type. A job holds it as JSON.
    Array(Type),
}

impl Relation {
    pub(super) fn find_sql_type(&self, value: &Scalar) -> SqlType {
        let of_operand =
            |index: usize| value.operands.get(index).map_or(SqlType::Plain, |own| self.find_sql_type(own));
        match &value.node {
            Node::Field(index) => self.fields[*index].sql_type,
            Node::Timestamp(_) | Node::Cast { is_local: true, .. } => SqlType::LocalTime,
            Node::Array => {
                let elements = Scalar::call("coalesce", value.operands.to_vec());
                SqlType::Array(self.infer_type(&elements).unwrap_or(Type::Text))
            }
            Node::Infix("+" | "-", _) => match of_operand(0) {
                SqlType::Plain if self.infer_type(&value.operands[0]) == Ok(Type::Date) => SqlType::LocalTime,
                SqlType::Plain => of_operand(1),
                other => other,
            },
            Node::Case { has_subject } => of_operand(1 + usize::from(*has_subject)),
            Node::Window("date_bin") => of_operand(1),
            Node::Aggregate("min" | "max" | "first" | "last" | "min_by" | "max_by" | "mode")
            | Node::Aggregate("percentile_cont" | "percentile_disc" | "approx_percentile") => of_operand(0),
            Node::Aggregate("array_agg" | "array_agg_distinct") => {
                SqlType::Array(self.infer_type(&value.operands[0]).unwrap_or(Type::Text))
            }
            Node::Function(name) => match name.as_str() {
                "timezone" | "make_timestamp" | "localtimestamp" => SqlType::LocalTime,
                "string_to_array" | "regexp_split_to_array" | "regexp_match" => SqlType::Array(Type::Text),
                "coalesce" | "nullif" | "greatest" | "least" => of_operand(0),
                "date_trunc" | "time_bucket" if value.operands.len() == 2 => of_operand(1),
                _ => SqlType::Plain,
            },
            _ => SqlType::Plain,
        }
    }

    /// Returns `time AT TIME ZONE zone`, which converts an instant to a local time, and a local time to an instant.
    pub(super) fn bind_time_zone(&self, time: Scalar, zone: Scalar) -> Scalar {
        if self.find_sql_type(&time) == SqlType::LocalTime {
            return Scalar::call("to_utc", vec![time, zone]);
        }
        Scalar::call("timezone", vec![zone, time])
    }

    /// Returns `value[key]`.
    pub(super) fn bind_subscript(&self, value: Scalar, key: Scalar) -> Scalar {
        let SqlType::Array(kind) = self.find_sql_type(&value) else {
            let node = match (&value.node, &key.node) {
                (Node::Field(_), Node::Number(_)) => Node::Subscript,
                _ => Node::Infix("->", Precedence::Concat),
            };
            return Scalar::new(node, vec![value, key]);
        };

        let element = Scalar::call("array_element", vec![value, key]);
        if kind == Type::Text {
            return Scalar::new(
                Node::Infix("#>>", Precedence::Concat),
                vec![element, Node::Text("{}".to_owned()).into()],
            );
        }
        element.cast(kind)
    }
}
