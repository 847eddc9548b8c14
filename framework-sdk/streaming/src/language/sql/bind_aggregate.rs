//! The part of the binder that binds calls of aggregate functions.
//!
//! A bound call has the name of the job file's function. Its operands are the aggregated value and, for the functions
//! that have any, its [`Parameters`]. `count(*)` has none.

use sqlparser::ast::{
    self, DuplicateTreatment, FunctionArg, FunctionArgExpr, FunctionArgumentClause, FunctionArguments,
    OrderByExpr,
};

use super::bind::{Binder, normalize_object};
use super::bound_expr::{Node, Scalar};
use super::order::read_direction;
use super::statement::foreign;
use super::unsupported;
use crate::language::job::JobError;
use crate::language::job::expr::is_function;

pub(super) const AGGREGATES: [&str; 35] = [
    "count",
    "count_distinct",
    "sum",
    "min",
    "max",
    "avg",
    "first",
    "last",
    "any_value",
    "stddev",
    "stddev_samp",
    "stddev_pop",
    "variance",
    "var_samp",
    "var_pop",
    "median",
    "percentile_cont",
    "percentile_disc",
    "quantile_cont",
    "quantile_disc",
    "mode",
    "bool_and",
    "bool_or",
    "every",
    "min_by",
    "max_by",
    "arg_min",
    "arg_max",
    "string_agg",
    "array_agg",
    "list",
    "approx_count_distinct",
    "approx_distinct",
    "approx_percentile",
    "approx_quantile",
];

/// What a call has besides the aggregated value.
#[derive(Default)]
pub(super) struct Parameters {
    /// The fraction of a percentile, or the separator of `string_agg`.
    pub(super) constant: Option<Scalar>,
    pub(super) descending: bool,
    /// What orders the records.
    pub(super) by: Option<Scalar>,
    /// The `FILTER` of an array.
    pub(super) filter: Option<Scalar>,
}

impl Parameters {
    /// Reads the parameters of a bound call.
    pub(super) fn of(call: &Scalar) -> Self {
        let [_, constant, descending, filter, by @ ..] = &*call.operands else { return Self::default() };
        Self {
            constant: (constant.node != Node::Null).then(|| constant.clone()),
            descending: descending.node == Node::Bool(true),
            by: by.first().cloned(),
            filter: (filter.node != Node::Bool(true)).then(|| filter.clone()),
        }
    }

    fn into_operands(self) -> Vec<Scalar> {
        if self.constant.is_none() && !self.descending && self.by.is_none() && self.filter.is_none() {
            return Vec::new();
        }
        let constant = self.constant.unwrap_or_else(|| Node::Null.into());
        let filter = self.filter.unwrap_or_else(|| Node::Bool(true).into());
        [constant, Node::Bool(self.descending).into(), filter].into_iter().chain(self.by).collect()
    }
}

/// The one key of `WITHIN GROUP (ORDER BY …)`, or of an `ORDER BY` among the arguments.
struct CallOrder {
    value: Scalar,
    descending: bool,
}

impl Binder<'_> {
    /// Returns `None` if `name` is no aggregate function.
    pub(super) fn try_bind_aggregate(
        self,
        function: &ast::Function,
        name: &str,
    ) -> Result<Option<Scalar>, JobError> {
        foreign::reject_function(name)?;
        let Some(name) = AGGREGATES.into_iter().find(|known| *known == name) else {
            let error =
                if function.within_group.is_empty() { None } else { describe_unknown_aggregate(name) };
            return error.map_or(Ok(None), Err);
        };
        let (list, order) = read_call(function)?;

        let is_distinct = matches!(list.duplicate_treatment, Some(DuplicateTreatment::Distinct));
        let counts_rows = name == "count" && !is_distinct;
        let arguments = list.args.iter().map(|argument| match argument {
            FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => self.bind(expr),
            FunctionArg::Unnamed(FunctionArgExpr::Wildcard) if counts_rows => Ok(Node::Bool(true).into()),
            FunctionArg::Unnamed(FunctionArgExpr::QualifiedWildcard(table)) if counts_rows => {
                self.input.expand_wildcard(Some(&normalize_object(table)?)).map(|_| Node::Bool(true).into())
            }
            _ => Err(unsupported(function, "expected expressions as arguments, without names")),
        });
        let arguments = arguments.collect::<Result<Vec<_>, _>>()?;
        let order = order.map(|key| self.bind_call_order(key)).transpose()?;

        let name = find_job_function(name, is_distinct).ok_or_else(|| {
            unsupported(function, "only count, sum, avg, min, max, string_agg and array_agg take DISTINCT")
        })?;
        let (name, value, mut parameters) =
            match_arguments(name, &arguments, order).map_err(|reason| unsupported(function, reason))?;

        let value = match &function.filter {
            Some(filter) => {
                let filter = self.bind(filter)?;
                // Every other aggregate skips nulls.
                if matches!(name, "array_agg" | "array_agg_distinct") {
                    parameters.filter = Some(filter.clone());
                }
                Scalar::new(Node::Case { has_subject: false }, vec![filter, value])
            }
            None if name == "count" && value.is_literal() => return Ok(Some(Node::Aggregate(name).into())),
            None => value,
        };
        Ok(Some(Scalar::new(Node::Aggregate(name), [vec![value], parameters.into_operands()].concat())))
    }

    fn bind_call_order(self, key: &OrderByExpr) -> Result<CallOrder, JobError> {
        let (descending, nulls_first) = read_direction(&key.options)?;
        if nulls_first != descending || key.with_fill.is_some() {
            return Err(unsupported(key, "within an aggregate, ORDER BY takes only ASC and DESC"));
        }
        Ok(CallOrder { value: self.bind(&key.expr)?, descending })
    }
}

/// Returns the error for a call that stands where an aggregate would, unless it is that of a scalar function.
pub(super) fn describe_unknown_aggregate(name: &str) -> Option<JobError> {
    // `split` exists only in `unnest`.
    (!is_function(name) && name != "split").then(|| {
        unsupported(
            name,
            format!("unknown function or aggregate; available aggregates: {}", AGGREGATES.join(", ")),
        )
    })
}

/// Returns the arguments of a call, and the key that orders its records.
fn read_call(
    function: &ast::Function,
) -> Result<(&ast::FunctionArgumentList, Option<&OrderByExpr>), JobError> {
    let usage =
        || unsupported(function, "an aggregate takes no clause but FILTER and an ORDER BY with one key");
    let ast::Function {
        args: FunctionArguments::List(list),
        parameters: FunctionArguments::None,
        null_treatment: None,
        within_group,
        name: _,
        uses_odbc_syntax: _,
        filter: _,
        over: _,
    } = function
    else {
        return Err(usage());
    };

    match (list.clauses.as_slice(), within_group.as_slice()) {
        ([], []) => Ok((list, None)),
        ([], [key]) => Ok((list, Some(key))),
        ([FunctionArgumentClause::OrderBy(keys)], []) if keys.len() == 1 => Ok((list, keys.first())),
        _ => Err(usage()),
    }
}

/// Resolves synonyms and `DISTINCT`. Returns `None` if the function takes no `DISTINCT`.
fn find_job_function(name: &'static str, is_distinct: bool) -> Option<&'static str> {
    Some(match (name, is_distinct) {
        ("count", true) => "count_distinct",
        ("sum", true) => "sum_distinct",
        ("avg", true) => "avg_distinct",
        ("string_agg", true) => "string_agg_distinct",
        ("array_agg" | "list", true) => "array_agg_distinct",
        ("min" | "max", true) => name,
        (_, true) => return None,
        ("any_value", _) => "first",
        ("stddev", _) => "stddev_samp",
        ("variance", _) => "var_samp",
        ("quantile_cont", _) => "percentile_cont",
        ("quantile_disc", _) => "percentile_disc",
        ("list", _) => "array_agg",
        ("approx_distinct", _) => "approx_count_distinct",
        ("approx_quantile", _) => "approx_percentile",
        ("every", _) => "bool_and",
        ("arg_min", _) => "min_by",
        ("arg_max", _) => "max_by",
        _ => name,
    })
}

/// Returns the function, the aggregated value and the parameters of a call, or what is wrong with it.
fn match_arguments(
    name: &'static str,
    arguments: &[Scalar],
    order: Option<CallOrder>,
) -> Result<(&'static str, Scalar, Parameters), &'static str> {
    let descending = order.as_ref().is_some_and(|order| order.descending);
    let order = order.map(|order| order.value);
    let with_constant = |constant: &Scalar| Parameters {
        constant: Some(constant.clone()),
        descending,
        ..Parameters::default()
    };

    let (value, parameters) = match (name, arguments, &order) {
        ("median", [value], None) => {
            let half = Node::Number("0.5".to_owned()).into();
            return Ok(("percentile_cont", value.clone(), with_constant(&half)));
        }
        ("percentile_cont" | "percentile_disc" | "approx_percentile", [fraction], Some(value))
        | ("percentile_cont" | "percentile_disc" | "approx_percentile", [value, fraction], None)
            if read_fraction(fraction).is_some() =>
        {
            (value, with_constant(fraction))
        }
        ("percentile_cont" | "percentile_disc", ..) => {
            return Err(
                "expected a number from 0 to 1, as in percentile_cont(0.95) WITHIN GROUP (ORDER BY x) or \
                        quantile_cont(x, 0.95)",
            );
        }
        ("approx_percentile", ..) => {
            return Err("expected a value and a number from 0 to 1, as in approx_quantile(x, 0.95)");
        }
        ("array_agg", [value], _) => {
            (value, Parameters { descending, by: order.clone(), ..Parameters::default() })
        }
        ("array_agg_distinct", [value], Some(by)) if by != value => {
            return Err("with DISTINCT, ORDER BY must name the aggregated value");
        }
        ("array_agg_distinct", [value], _) => (value, Parameters { descending, ..Parameters::default() }),
        ("mode", [], Some(value)) => (value, Parameters { descending, ..Parameters::default() }),
        ("min_by" | "max_by", [value, by], None) => {
            (value, Parameters { by: Some(by.clone()), ..Parameters::default() })
        }
        ("min_by" | "max_by", ..) => return Err("expected the value, and what selects its record"),
        (
            "string_agg" | "string_agg_distinct",
            [value, separator @ Scalar { node: Node::Text(_), .. }],
            _,
        ) => {
            if name == "string_agg" {
                (value, Parameters { by: order.clone(), ..with_constant(separator) })
            } else if order.as_ref().is_none_or(|by| by == value) {
                (value, with_constant(separator))
            } else {
                return Err("with DISTINCT, ORDER BY must name the aggregated value");
            }
        }
        ("string_agg" | "string_agg_distinct", ..) => {
            return Err("expected a value and a separator in quotes");
        }
        ("first" | "last", _, Some(_)) => {
            return Err("this function goes by event time and takes no ORDER BY; use min_by or max_by");
        }
        (_, _, Some(_)) => return Err("this function takes no ORDER BY"),
        (_, [value], None) => (value, Parameters::default()),
        _ => return Err("expected one argument"),
    };
    Ok((name, value.clone(), parameters))
}

/// Returns the value of a literal from 0 to 1.
pub(super) fn read_fraction(value: &Scalar) -> Option<f64> {
    let Node::Number(number) = &value.node else { return None };
    number.parse().ok().filter(|fraction| (0.0..=1.0).contains(fraction))
}
