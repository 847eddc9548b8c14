//! Binder: resolves the names in a SQL expression, and reduces its syntax to a [`Scalar`].

use sqlparser::ast::{
    self, BinaryOperator, CastKind, CeilFloorKind, DataType, DateTimeField, DuplicateTreatment, Expr,
    FunctionArg, FunctionArgExpr, FunctionArguments, Ident, ObjectName, ObjectNamePart, TimezoneInfo,
    TrimWhereField,
};

use super::bind_aggregate::AGGREGATES;
use super::bind_operator::{compare, like};
use super::bound_expr::{Node, Precedence, Scalar};
use super::literal::{bind_interval, parse_interval, read_cast_target, read_string};
use super::relation::{Item, Relation};
use super::{invalid, unsupported, window};
use crate::language::job::expr::cast::CastTarget;
use crate::language::job::{JobError, STREAM_JOIN_HINT};
use crate::language::time::to_utc_timestamp;
use crate::language::value::Type;

/// The functions that need no parentheses.
const CLOCK_FUNCTIONS: [&str; 3] = ["current_date", "current_timestamp", "localtimestamp"];
/// The functions that take `text::bytea` as the text itself.
const BYTE_FUNCTIONS: [&str; 5] = ["md5", "sha256", "sha512", "encode", "octet_length"];
const INTERVAL_PARAMETERS: [&str; 7] = ["years", "months", "weeks", "days", "hours", "mins", "secs"];
/// More than any job file expression can have.
const MAX_DEPTH: usize = 128;
/// An `IN` list becomes a chain of `or`, as in release 0.1.0, if it fits in an expression of that release.
const MAX_EXPANDED_LIST_BYTES: usize = 4096;

/// Folds an unquoted identifier to lower case.
pub(super) fn normalize(ident: &Ident) -> String {
    if ident.quote_style.is_some() { ident.value.clone() } else { ident.value.to_ascii_lowercase() }
}

pub(super) fn normalize_object(name: &ObjectName) -> Result<String, JobError> {
    match name.0.as_slice() {
        [ObjectNamePart::Identifier(ident)] => Ok(normalize(ident)),
        _ => Err(unsupported(name, "expected a name without a schema")),
    }
}

#[derive(Clone, Copy)]
pub(super) struct Binder<'a> {
    pub(super) input: &'a Relation,
    /// Items of the `SELECT` list that can be used by name. An input column of the same name wins.
    aliases: &'a [Item],
    depth: usize,
}

impl<'a> Binder<'a> {
    pub(super) fn new(input: &'a Relation, aliases: &'a [Item]) -> Self {
        Self { input, aliases, depth: 0 }
    }

    /// Binds an item of `GROUP BY`, in which an integer is a position in the `SELECT` list.
    pub(super) fn bind_group_key(self, expr: &Expr) -> Result<Scalar, JobError> {
        if let Expr::Value(value) = strip_parentheses(expr)
            && let ast::Value::Number(number, _) = &value.value
        {
            let item =
                number.parse::<usize>().ok().and_then(|position| self.aliases.get(position.checked_sub(1)?));
            return item
                .map(|item| item.value.clone())
                .ok_or_else(|| unsupported(expr, "not a position in the SELECT list"));
        }
        self.bind(expr)
    }

    /// Binds an item of `ORDER BY` or `DISTINCT ON`, in which a bare name prefers the `SELECT` list.
    pub(super) fn bind_sort_key(self, expr: &Expr) -> Result<Scalar, JobError> {
        if let Expr::Identifier(ident) = strip_parentheses(expr)
            && let Some(value) = self.find_alias(&normalize(ident))
        {
            return Ok(value);
        }
        self.bind_group_key(expr)
    }

    pub(super) fn bind(mut self, expr: &Expr) -> Result<Scalar, JobError> {
        self.depth += 1;
        self.check_depth(0)?;
        if let Some(test) = self.try_bind_row_test(expr)? {
            return Ok(test);
        }

        match expr {
            Expr::Nested(inner) => self.bind(inner),
            Expr::Identifier(ident) => self.bind_name(&normalize(ident)),
            Expr::CompoundIdentifier(parts) => match parts.as_slice() {
                [table, name] => self.bind_qualified(table, name),
                _ => Err(unsupported(expr, "expected table.column; put a name with dots in double quotes")),
            },
            Expr::CompoundFieldAccess { root, access_chain } => self.bind_access(expr, root, access_chain),
            Expr::Value(value) => bind_literal(&value.value),
            Expr::Interval(interval) => bind_interval(interval).map(Scalar::from),
            Expr::Array(array) => self.bind_node(Node::Array, &array.elem),
            Expr::TypedString(typed) => {
                self.bind_cast(bind_literal(&typed.value.value)?, &typed.data_type, false)
            }
            Expr::Cast { kind, expr, data_type, format: None } => self.bind_cast(
                self.bind(expr)?,
                data_type,
                matches!(kind, CastKind::TryCast | CastKind::SafeCast),
            ),
            Expr::UnaryOp { op, expr } => self.bind_prefix(op, expr),
            Expr::BinaryOp { op: BinaryOperator::And, .. } => self.bind_chain(Node::And, expr),
            Expr::BinaryOp { op: BinaryOperator::Or, .. } => self.bind_chain(Node::Or, expr),
            Expr::BinaryOp { left, op, right } => self.bind_operator(self.bind(left)?, op, self.bind(right)?),
            Expr::AtTimeZone { timestamp, time_zone } => {
                Ok(self.input.bind_time_zone(self.bind(timestamp)?, self.bind(time_zone)?))
            }
            Expr::Case { operand, conditions, else_result, .. } => {
                let branches = conditions.iter().flat_map(|branch| [&branch.condition, &branch.result]);
                let operands = operand.as_deref().into_iter().chain(branches).chain(else_result.as_deref());
                self.bind_node(Node::Case { has_subject: operand.is_some() }, operands)
            }
            Expr::Function(function) => self.bind_function(function),
            Expr::Subquery(_) | Expr::InSubquery { .. } | Expr::Exists { .. } => {
                let reason = format!(
                    "a subquery is supported only in FROM; test for a key of a lookup table with JOIN, or with LEFT \
                     JOIN … WHERE key IS NULL; {STREAM_JOIN_HINT}"
                );
                Err(unsupported(expr, reason))
            }
            _ => self.bind_test(expr),
        }
    }

    fn bind_test(self, expr: &Expr) -> Result<Scalar, JobError> {
        match expr {
            Expr::IsNull(inner) | Expr::IsUnknown(inner) => {
                self.bind_node(Node::IsNull { negated: false }, [&**inner])
            }
            Expr::IsNotNull(inner) | Expr::IsNotUnknown(inner) => {
                self.bind_node(Node::IsNull { negated: true }, [&**inner])
            }
            Expr::IsTrue(inner) | Expr::IsNotTrue(inner) | Expr::IsFalse(inner) | Expr::IsNotFalse(inner) => {
                let if_null = Node::Bool(matches!(expr, Expr::IsFalse(_) | Expr::IsNotFalse(_)));
                let value = Scalar::call("coalesce", vec![self.bind(inner)?, if_null.into()]);
                Ok(value.negate_if(matches!(expr, Expr::IsNotTrue(_) | Expr::IsFalse(_))))
            }
            Expr::Between { expr, negated, low, high } => {
                let tested = self.bind(expr)?;
                let low = self.bind(low)?;
                let high = self.bind(high)?;
                let test = if tested.operands.is_empty() {
                    Scalar::new(
                        Node::And,
                        vec![compare(tested.clone(), ">=", low)?, compare(tested, "<=", high)?],
                    )
                } else {
                    Scalar::new(Node::Between, vec![tested, low, high])
                };
                Ok(test.negate_if(*negated))
            }
            Expr::InList { expr, list, negated } => {
                let test = self.bind_node(Node::In, [&**expr].into_iter().chain(list))?;
                Ok(self.expand_list(&test).unwrap_or(test).negate_if(*negated))
            }
            Expr::IsDistinctFrom(left, right) | Expr::IsNotDistinctFrom(left, right) => {
                let test =
                    self.bind_node(Node::Infix("is distinct from", Precedence::Test), [&**left, &**right])?;
                Ok(test.negate_if(matches!(expr, Expr::IsNotDistinctFrom(..))))
            }
            Expr::AnyOp { left, compare_op, right, is_some: _ } => {
                self.bind_array_test(left, compare_op, right, true)
            }
            Expr::AllOp { left, compare_op, right } => self.bind_array_test(left, compare_op, right, false),
            Expr::Like { negated, any: true, expr: text, pattern, escape_char: None }
            | Expr::ILike { negated, any: true, expr: text, pattern, escape_char: None } => {
                let operator = match (matches!(expr, Expr::Like { .. }), negated) {
                    (true, false) => BinaryOperator::PGLikeMatch,
                    (true, true) => BinaryOperator::PGNotLikeMatch,
                    (false, false) => BinaryOperator::PGILikeMatch,
                    (false, true) => BinaryOperator::PGNotILikeMatch,
                };
                self.bind_array_test(text, &operator, pattern, true)
            }
            Expr::Like { negated, any: false, expr: text, pattern, escape_char }
            | Expr::ILike { negated, any: false, expr: text, pattern, escape_char } => {
                let word = if matches!(expr, Expr::Like { .. }) { "like" } else { "ilike" };
                let escape = escape_char.as_deref().map(|escape| self.bind(escape)).transpose()?;
                Ok(like(word, self.bind(text)?, self.bind(pattern)?, escape).negate_if(*negated))
            }
            Expr::SimilarTo { negated, expr: text, pattern, escape_char } => {
                let operands = [&**text, &**pattern].into_iter().chain(escape_char.as_deref());
                Ok(self.bind_node(Node::Like("similar to"), operands)?.negate_if(*negated))
            }
            _ => self.bind_keyword_function(expr),
        }
    }

    /// Binds the functions that have a syntax of their own.
    fn bind_keyword_function(self, expr: &Expr) -> Result<Scalar, JobError> {
        let function = |name: &str| Node::Function(name.to_owned());
        match expr {
            Expr::Extract { field, expr, .. } => {
                let part = Node::Text(field.to_string().trim_matches('\'').to_lowercase());
                Ok(Scalar::call("date_part", vec![part.into(), self.bind(expr)?]))
            }
            Expr::Ceil { expr, field: CeilFloorKind::DateTimeField(DateTimeField::NoDateTime) } => {
                self.bind_node(function("ceil"), [&**expr])
            }
            Expr::Floor { expr, field: CeilFloorKind::DateTimeField(DateTimeField::NoDateTime) } => {
                self.bind_node(function("floor"), [&**expr])
            }
            Expr::Substring { expr, substring_from: Some(start), substring_for, .. } => self.bind_node(
                function("substring"),
                [&**expr, &**start].into_iter().chain(substring_for.as_deref()),
            ),
            Expr::Substring { expr, substring_from: None, substring_for: Some(length), .. } => {
                let start = Node::Number("1".to_owned()).into();
                Ok(Scalar::call("substring", vec![self.bind(expr)?, start, self.bind(length)?]))
            }
            Expr::Position { expr, r#in } => self.bind_node(function("strpos"), [&**r#in, &**expr]),
            Expr::Overlay { expr, overlay_what, overlay_from, overlay_for } => self.bind_node(
                function("overlay"),
                [&**expr, &**overlay_what, &**overlay_from].into_iter().chain(overlay_for.as_deref()),
            ),
            Expr::Trim { trim_where, trim_what, expr, trim_characters } => {
                let name = match trim_where {
                    None | Some(TrimWhereField::Both) => "trim",
                    Some(TrimWhereField::Leading) => "ltrim",
                    Some(TrimWhereField::Trailing) => "rtrim",
                };
                let characters = trim_characters.iter().flatten().chain(trim_what.as_deref());
                self.bind_node(function(name), [&**expr].into_iter().chain(characters))
            }
            _ => Err(unsupported(expr, "this expression is not supported")),
        }
    }

    fn bind_node<'e>(
        self,
        node: Node,
        operands: impl IntoIterator<Item = &'e Expr>,
    ) -> Result<Scalar, JobError> {
        Ok(Scalar::new(
            node,
            operands.into_iter().map(|operand| self.bind(operand)).collect::<Result<_, _>>()?,
        ))
    }

    /// Binds a chain of `AND` or of `OR` without recursion, so that its length does not count as depth.
    fn bind_chain(self, node: Node, mut expr: &Expr) -> Result<Scalar, JobError> {
        let mut operands = Vec::new();
        while let Expr::BinaryOp { left, op, right } = expr
            && matches!((op, &node), (BinaryOperator::And, Node::And) | (BinaryOperator::Or, Node::Or))
        {
            operands.push(&**right);
            expr = left;
        }

        operands.push(expr);
        self.bind_node(node, operands.into_iter().rev())
    }

    fn expand_list(self, test: &Scalar) -> Option<Scalar> {
        let (tested, list) = test.operands.split_first().filter(|(tested, _)| tested.operands.is_empty())?;
        let mut comparisons = Vec::new();
        let mut bytes = 0;
        for value in list {
            let comparison = compare(tested.clone(), "==", value.clone()).ok()?;
            bytes += comparison.render_value(&self.input.fields).ok()?.len();
            if bytes + comparisons.len() * " or ".len() > MAX_EXPANDED_LIST_BYTES {
                return None;
            }
            comparisons.push(comparison);
        }
        Some(Scalar::new(Node::Or, comparisons))
    }

    fn find_alias(self, name: &str) -> Option<Scalar> {
        self.aliases.iter().find(|item| item.name == name).map(|item| item.value.clone())
    }

    fn bind_name(self, name: &str) -> Result<Scalar, JobError> {
        self.input.resolve(None, name).map(|index| Node::Field(index).into()).or_else(|error| {
            let bound = window::BOUNDS.into_iter().find(|bound| *bound == name);
            self.find_alias(name).or(bound.map(|bound| Node::WindowBound(bound).into())).ok_or(error)
        })
    }

    pub(super) fn bind_qualified(self, table: &Ident, name: &Ident) -> Result<Scalar, JobError> {
        Ok(Node::Field(self.input.resolve(Some(&normalize(table)), &normalize(name))?).into())
    }

    /// Fails unless the tree may have that many levels more.
    pub(super) fn check_depth(self, levels: usize) -> Result<(), JobError> {
        if self.depth + levels > MAX_DEPTH {
            return Err(invalid(format!("an expression is nested deeper than {MAX_DEPTH} levels")));
        }
        Ok(())
    }

    fn bind_cast(self, operand: Scalar, data_type: &DataType, is_try: bool) -> Result<Scalar, JobError> {
        let is_local =
            matches!(data_type, DataType::Timestamp(_, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone));
        let spell_time =
            |text: &str| if self.input.has_zone { text.to_owned() } else { to_utc_timestamp(text) };
        let literal = match (&operand.node, data_type) {
            _ if is_try => None,
            (Node::Text(text), DataType::Timestamp(..)) if is_local => {
                Some(Node::Timestamp(spell_time(text)))
            }
            (Node::Text(text), DataType::Timestamp(..)) => Some(Node::Instant(spell_time(text))),
            (Node::Text(text), DataType::Date) if !text.contains(':') => {
                Some(Node::Date { text: text.clone(), midnight: spell_time(text) })
            }
            (Node::Text(text), DataType::Interval { fields: None, precision: None }) => parse_interval(text),
            (Node::Text(text), DataType::Time(None, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone)) => {
                let time = if text.contains(':') { parse_interval(text) } else { None };
                Some(time.ok_or_else(|| unsupported(text, "expected a time of day such as '09:30'"))?)
            }
            (_, DataType::Time(None, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone)) => {
                return Ok(Scalar::call("time_of_day", vec![operand]));
            }
            (Node::Text(_) | Node::Array, DataType::Array(_)) => return Ok(operand),
            _ => None,
        };
        if let Some(literal) = literal {
            return Ok(literal.into());
        }

        let to = match data_type {
            DataType::Timestamp(digits, _) => self.choose_time_type(&operand, data_type, *digits)?,
            _ => read_cast_target(data_type)?,
        };
        let is_32_bit = matches!(data_type, DataType::Int(_) | DataType::Integer(_) | DataType::Int4(_));
        let node = if is_try { Node::TryCast(to) } else { Node::Cast { to, is_32_bit, is_local } };
        Ok(Scalar::new(node, vec![operand]))
    }

    /// Returns the target of a cast to `TIMESTAMP`, which keeps microseconds unless versions before 0.3.0 accept it.
    fn choose_time_type(
        self,
        value: &Scalar,
        data_type: &DataType,
        digits: Option<u64>,
    ) -> Result<CastTarget, JobError> {
        let is_exempt = value.as_field().is_some_and(|index| self.input.fields[index].casts_as_milliseconds);
        match (self.input.infer_type(value).map(Type::without_scale), digits) {
            (Ok(Type::Int | Type::Decimal), _) if is_exempt || digits == Some(3) => Ok(Type::Time.into()),
            (Ok(Type::Int | Type::Decimal), _) => {
                let reason = "the unit is ambiguous; use TIMESTAMP(3) for milliseconds, or to_timestamp(…) for seconds";
                Err(unsupported(format!("CAST AS {data_type}"), reason))
            }
            (Ok(Type::Json | Type::TimeMicros), None) => CastTarget::parse("timestamp(6)").map_err(invalid),
            _ => read_cast_target(data_type),
        }
    }

    fn bind_function(self, function: &ast::Function) -> Result<Scalar, JobError> {
        let name = normalize_object(&function.name)?;
        if function.over.is_some() {
            return self.bind_row_number(function, &name);
        }
        // The parser takes names such as `user` for functions without parentheses.
        if matches!(function.args, FunctionArguments::None) {
            let is_clock = CLOCK_FUNCTIONS.contains(&name.as_str());
            return self
                .bind_name(&name)
                .or_else(|error| is_clock.then(|| Scalar::call(&name, Vec::new())).ok_or(error));
        }

        if let Some(call) = self.try_bind_python_call(function, &name)? {
            return Ok(call);
        }
        if let Some(aggregate) = self.try_bind_aggregate(function, &name)? {
            return Ok(aggregate);
        }

        let list = read_arguments(function)?;
        let mut arguments = Vec::new();
        for argument in &list.args {
            self.bind_argument(&name, argument, &mut arguments)?;
        }

        if matches!(list.duplicate_treatment, Some(DuplicateTreatment::Distinct)) || function.filter.is_some()
        {
            return Err(unsupported(
                function,
                format!("DISTINCT and FILTER require one of {}", AGGREGATES.join(", ")),
            ));
        }
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return Err(unsupported(name, "unknown function"));
        }

        if let Some(unnest) = self.input.bind_unnest(&name, &arguments)? {
            return Ok(unnest);
        }
        if let ("timezone", [zone, time]) = (name.as_str(), arguments.as_slice()) {
            return Ok(self.input.bind_time_zone(time.clone(), zone.clone()));
        }

        window::replace_origin(&name, &mut arguments, self.input);
        let window = window::FUNCTIONS.into_iter().find(|known| *known == name);
        if window.is_some() || matches!(name.as_str(), "within" | "expire_after") {
            arguments = arguments.into_iter().map(Scalar::into_released).collect();
        }
        Ok(Scalar::new(window.map_or(Node::Function(name), Node::Window), arguments))
    }

    /// Adds an argument of the function `name` to `arguments`, at the position of its own name if it has one.
    fn bind_argument(
        self,
        name: &str,
        argument: &FunctionArg,
        arguments: &mut Vec<Scalar>,
    ) -> Result<(), JobError> {
        match argument {
            FunctionArg::Unnamed(FunctionArgExpr::Expr(Expr::Cast {
                expr,
                data_type: DataType::Bytea,
                ..
            })) if BYTE_FUNCTIONS.contains(&name) => {
                arguments.push(self.bind(expr)?);
            }
            FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => arguments.push(self.bind(expr)?),
            FunctionArg::Named { name: parameter, arg: FunctionArgExpr::Expr(expr), .. }
            | FunctionArg::ExprNamed {
                name: Expr::Identifier(parameter),
                arg: FunctionArgExpr::Expr(expr),
                ..
            } if name == "make_interval" => {
                let Some(index) = INTERVAL_PARAMETERS.iter().position(|known| *known == normalize(parameter))
                else {
                    return Err(unsupported(
                        parameter,
                        format!("expected one of {}", INTERVAL_PARAMETERS.join(", ")),
                    ));
                };
                arguments.resize(arguments.len().max(index + 1), Node::Number("0".to_owned()).into());
                arguments[index] = self.bind(expr)?;
            }
            _ => {
                return Err(unsupported(
                    format!("{name}({argument})"),
                    "expected expressions as arguments, without names",
                ));
            }
        }
        Ok(())
    }
}

/// Returns the arguments of a call. `DISTINCT`, `FILTER` and `OVER` are left to the caller.
pub(super) fn read_arguments(function: &ast::Function) -> Result<&ast::FunctionArgumentList, JobError> {
    match function {
        ast::Function {
            args: FunctionArguments::List(list),
            parameters: FunctionArguments::None,
            null_treatment: None,
            within_group,
            name: _,
            uses_odbc_syntax: _,
            filter: _,
            over: _,
        } if list.clauses.is_empty() && within_group.is_empty() => Ok(list),
        _ => Err(unsupported(function, "ORDER BY and other clauses are not supported in a function call")),
    }
}

pub(super) fn strip_parentheses(mut expr: &Expr) -> &Expr {
    while let Expr::Nested(inner) = expr {
        expr = inner;
    }
    expr
}

fn bind_literal(value: &ast::Value) -> Result<Scalar, JobError> {
    let node = match (value, read_string(value)) {
        (_, Some(text)) => Node::Text(text.to_owned()),
        (ast::Value::Number(number, _), _) => Node::Number(number.replace('_', "")),
        (ast::Value::Boolean(value), _) => Node::Bool(*value),
        (ast::Value::Null, _) => Node::Null,
        _ => return Err(unsupported(value, "this type of literal is not supported")),
    };
    Ok(node.into())
}
