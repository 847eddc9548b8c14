//! Comparisons, logic, casts, and the functions that choose among values.

use std::cmp::Ordering;

use super::Implementation::{Lenient, Resolved, Syntax};
use super::{Apply, Arguments, Call, Function, Outcome, int};
use crate::language::job::expr::datum::Datum;
use crate::language::job::expr::parser::ParseError;
use crate::language::job::expr::scalar_functions::ScalarFunction;
use crate::language::job::expr::term::Term;
use crate::language::job::expr::typed::{TypedTerm, equate, order, unify, widen};
use crate::language::value::{Type, Value};

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        names: &["=", "<>", "!=", "<", "<=", ">", ">="],
        signatures: &["a = b", "a <> b", "a != b", "a < b", "a <= b", "a > b", "a >= b"],
        description: "Null if a side is null. Text is ordered by code point.",
        example: ("1.0 / 3 * 3 = 1", "true"),
        implementation: Syntax,
    },
    Function {
        names: &["AND", "OR", "NOT"],
        signatures: &["a AND b", "a OR b", "NOT a"],
        description: "Three-valued logic, from left to right, until the result is known.",
        example: ("false AND 1 / 0 = 1", "false"),
        implementation: Syntax,
    },
    Function {
        names: &["IS NULL", "IS TRUE", "IS FALSE", "IS UNKNOWN"],
        signatures: &["a IS [NOT] NULL", "a IS [NOT] TRUE", "a IS [NOT] FALSE", "a IS [NOT] UNKNOWN"],
        description: "Never null.",
        example: ("NULL IS NOT TRUE", "true"),
        implementation: Syntax,
    },
    Function {
        names: &["IS DISTINCT FROM"],
        signatures: &["value, value -> bool"],
        description: "Like `<>`, but null equals null. Also `IS NOT DISTINCT FROM`.",
        example: ("1 IS DISTINCT FROM NULL", "true"),
        implementation: Resolved(resolve_distinct),
    },
    Function {
        names: &["BETWEEN"],
        signatures: &["a [NOT] BETWEEN low AND high"],
        description: "Includes both bounds.",
        example: ("2 BETWEEN 1 AND 2", "true"),
        implementation: Syntax,
    },
    Function {
        names: &["IN"],
        signatures: &["a [NOT] IN (b, …)"],
        description: "Null if there is no match and a value is null.",
        example: ("2 IN (1, 2)", "true"),
        implementation: Syntax,
    },
    Function {
        names: &["ANY", "ALL"],
        signatures: &["a = ANY(array)", "a <> ALL(array)", "a < ANY(ARRAY[b, …])", "a LIKE ANY(ARRAY[b, …])"],
        description: "Whether the test holds for one element, or for all. Tests other than the first two \
                      need SQL and `ARRAY[…]`.",
        example: ("'b' = ANY(ARRAY['a', 'b'])", "true"),
        implementation: Syntax,
    },
    Function {
        names: &["CASE"],
        signatures: &["CASE [a] WHEN b THEN c … [ELSE d] END"],
        description: "The result of the first branch that applies. The others are not evaluated.",
        example: ("CASE WHEN 1 > 2 THEN 'a' ELSE 'b' END", "b"),
        implementation: Syntax,
    },
    Function {
        names: &["if"],
        signatures: &["bool, value, value -> value"],
        description: "`CASE WHEN a THEN b ELSE c END`.",
        example: ("if(1 > 2, 1 / 0, 2.5)", "2.5"),
        implementation: Resolved(resolve_if),
    },
    Function {
        names: &["CAST", "::"],
        signatures: &["CAST(a AS type)", "a::type"],
        description: "Converts [a value](expressions.md#casts), or makes the record bad.",
        example: ("CAST(2.675 AS DECIMAL(10,2))", "2.68"),
        implementation: Syntax,
    },
    Function {
        names: &["TRY_CAST"],
        signatures: &["TRY_CAST(a AS type)"],
        description: "Like `CAST`, but null if the value does not convert, or has a fraction that an `int` would lose.",
        example: ("TRY_CAST('n/a' AS BIGINT)", "null"),
        implementation: Syntax,
    },
    Function {
        names: &["coalesce"],
        signatures: &["value[, …] -> value"],
        description: "The first argument that is not null.",
        example: ("coalesce(NULL, 'b')", "b"),
        implementation: Resolved(resolve_coalesce),
    },
    Function {
        names: &["nullif"],
        signatures: &["value, value -> value"],
        description: "Null if both are equal, and otherwise the first.",
        example: ("nullif(0, 0)", "null"),
        implementation: Resolved(resolve_nullif),
    },
    Function {
        names: &["greatest"],
        signatures: &["value[, …] -> value"],
        description: "The largest argument. Nulls are skipped.",
        example: ("greatest(1, NULL, 2.5)", "2.5"),
        implementation: Resolved(|call| resolve_extreme(call, |args| pick(args, Ordering::Greater))),
    },
    Function {
        names: &["least"],
        signatures: &["value[, …] -> value"],
        description: "The smallest argument. Nulls are skipped.",
        example: ("least('b', 'a')", "a"),
        implementation: Resolved(|call| resolve_extreme(call, |args| pick(args, Ordering::Less))),
    },
    Function {
        names: &["num_nulls"],
        signatures: &["value[, …] -> int"],
        description: "The number of null arguments.",
        example: ("num_nulls(1, NULL)", "1"),
        implementation: Lenient(|args| int(args.values.iter().filter(|value| value.is_null()).count())),
    },
    Function {
        names: &["num_nonnulls"],
        signatures: &["value[, …] -> int"],
        description: "The number of other arguments.",
        example: ("num_nonnulls(1, NULL, 2)", "2"),
        implementation: Lenient(|args| int(args.values.iter().filter(|value| !value.is_null()).count())),
    },
];

fn resolve_distinct(mut call: Call) -> Result<TypedTerm, ParseError> {
    equate(&mut call.arguments, call.rules)?;
    call.lenient(|args| {
        let left = &args.values[0];
        let right = &args.values[1];
        super::boolean(left.compare(right).map_or(left.is_null() != right.is_null(), Ordering::is_ne))
    })
}

fn resolve_if(mut call: Call) -> Result<TypedTerm, ParseError> {
    let condition = call.arguments.remove(0).term;
    let (mut results, kind) = widen(call.arguments, call.rules)?;
    let branches = vec![(condition, results.remove(0).term)];
    let otherwise = Box::new(results.remove(0).term);
    let operand = Box::new(Term::Literal(Value::Bool(true)));
    Ok(TypedTerm { term: Term::Case { operand, branches, otherwise }, kind })
}

fn resolve_coalesce(call: Call) -> Result<TypedTerm, ParseError> {
    let (arguments, kind) = widen(call.arguments, call.rules)?;
    Ok(TypedTerm::call(ScalarFunction::Coalesce, arguments, kind))
}

fn resolve_nullif(mut call: Call) -> Result<TypedTerm, ParseError> {
    unify(&mut call.arguments, "compared", call.rules)?;
    let kind = call.type_of(0);
    Ok(TypedTerm::call(ScalarFunction::NullIf, call.arguments, kind))
}

fn resolve_extreme(mut call: Call, apply: Apply) -> Result<TypedTerm, ParseError> {
    order(&mut call.arguments, call.rules)?;
    let (arguments, kind) = widen(call.arguments, call.rules)?;
    Call { arguments, kind: kind.unwrap_or(Type::Text), ..call }.lenient(apply)
}

fn pick(args: &Arguments<'_>, wanted: Ordering) -> Outcome {
    let values = args.values.iter().filter(|value| !value.is_null());
    Ok(match values.reduce(|best, value| if value.compare(best) == Some(wanted) { value } else { best }) {
        None => Datum::NULL,
        Some(Datum::Value(value)) => (**value).clone().into(),
        Some(Datum::Exact(number, kind)) => Datum::Exact(number.clone(), *kind),
    })
}
