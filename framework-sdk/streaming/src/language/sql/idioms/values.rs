//! A `VALUES` list as a table to join.
//!
//! The join's condition is written out for each row of the list. That gives a record the numbers of its matches, which
//! are unnested. Each column is then a `CASE` over the number. So the list needs no key, and may read the record.

use sqlparser::ast::{JoinOperator, Query, SetExpr, TableAlias, TableFactor, Values};

use crate::language::job::JobError;
use crate::language::job::expr::Context;
use crate::language::job::expr::parser::parse_term;
use crate::language::sql::bind::{Binder, normalize, normalize_object};
use crate::language::sql::bound_expr::{CONSTANTS, Node, Precedence, Scalar};
use crate::language::sql::from::reject_table_clauses;
use crate::language::sql::lookup::bind_constraint;
use crate::language::sql::query::{NamedQuery, Planner};
use crate::language::sql::relation::{Field, Relation, make_unique};
use crate::language::sql::{reject_clauses, unsupported};
use crate::language::value::{Column, Type, Value};

pub(in crate::language::sql) const VALUES_HINT: &str =
    "select FROM source, and JOIN (VALUES …) AS t(column, …), or the name of WITH t(column, …) AS (VALUES …)";
/// Each record is tested against all rows.
const MAX_ROWS: usize = 1000;

#[derive(Clone)]
pub(in crate::language::sql) struct ValuesList {
    table: Option<String>,
    /// The name of each column, and its value in each row.
    columns: Vec<(String, Vec<Scalar>)>,
    row_count: usize,
}

/// Returns the list if `query` has nothing else.
pub(in crate::language::sql) fn read_values(query: &Query) -> Option<&Values> {
    match query {
        Query {
            with: None,
            body,
            order_by: None,
            limit_clause: None,
            fetch: None,
            locks: _,
            for_clause: None,
            settings: None,
            format_clause: None,
            pipe_operators,
        } if pipe_operators.is_empty() => match &**body {
            SetExpr::Values(values) => Some(values),
            _ => None,
        },
        _ => None,
    }
}

impl Planner<'_> {
    /// Returns the list that `table` is or names, if any. `input` has the tables before it.
    pub(in crate::language::sql) fn find_values(
        &self,
        table: &TableFactor,
        input: &Relation,
    ) -> Result<Option<ValuesList>, JobError> {
        let (list, alias) = match table {
            TableFactor::Derived { subquery, alias, .. } => match read_values(subquery) {
                Some(values) => (ValuesList::bind(values, input), alias),
                None => return Ok(None),
            },
            TableFactor::Table { name, alias, args: None, .. } => {
                match self.find_named_query(&normalize_object(name)?) {
                    Some(NamedQuery::Values(list)) => (list.clone(), alias),
                    _ => return Ok(None),
                }
            }
            _ => return Ok(None),
        };

        reject_table_clauses(table)?;
        list?.rename(alias.as_ref()).map(Some)
    }
}

impl ValuesList {
    pub(in crate::language::sql) fn bind(values: &Values, input: &Relation) -> Result<Self, JobError> {
        let width = values.rows.first().map_or(0, |row| row.content.len());
        if values.rows.iter().any(|row| row.content.len() != width) {
            return Err(unsupported("VALUES", format!("each row must have {width} values, like the first")));
        }
        if values.rows.len() > MAX_ROWS {
            let reason =
                format!("has more than {MAX_ROWS} rows; put them in a file, and declare it in `tables`");
            return Err(unsupported("VALUES", reason));
        }

        let mut columns = Vec::new();
        for index in 0..width {
            let column = values.rows.iter().map(|row| Binder::new(input, &[]).bind(&row.content[index]));
            columns.push((format!("column{}", index + 1), column.collect::<Result<_, _>>()?));
        }
        Ok(Self { table: None, columns, row_count: values.rows.len() })
    }

    /// Applies `AS table` or `AS table(column, …)`.
    pub(in crate::language::sql) fn rename(mut self, alias: Option<&TableAlias>) -> Result<Self, JobError> {
        let Some(TableAlias { name, columns, at, explicit: _ }) = alias else { return Ok(self) };
        reject_clauses(&[("AT", at.is_some())])?;
        if columns.len() > self.columns.len() || columns.iter().any(|column| column.data_type.is_some()) {
            let reason = format!("expected at most {} column names, without types", self.columns.len());
            return Err(unsupported(name, reason));
        }

        self.table = Some(normalize(name));
        for ((name, _), column) in self.columns.iter_mut().zip(columns) {
            *name = normalize(&column.name);
        }
        Ok(self)
    }

    pub(in crate::language::sql) fn join(
        mut self,
        relation: &mut Relation,
        operator: &JoinOperator,
    ) -> Result<(), JobError> {
        let (keeps_unmatched, constraint) = match operator {
            JoinOperator::Join(on) | JoinOperator::Inner(on) | JoinOperator::CrossJoin(on) => (false, on),
            JoinOperator::Left(on) | JoinOperator::LeftOuter(on) => (true, on),
            _ => return Err(unsupported("VALUES", "only JOIN, LEFT JOIN and CROSS JOIN are supported")),
        };

        // The condition sees the list's columns, which a record gets only after it has been tested.
        let first = relation.fields.len();
        let width = relation.columns.len();
        for (name, values) in &mut self.columns {
            let kind = unify_types(values, relation)?;
            let column = choose_column(name, relation);
            let typed =
                values.iter().find(|value| value.operands.first().is_none_or(|own| own.node != Node::Null));
            relation.fields.push(Field {
                column: Some(column.clone()),
                sql_type: typed.map(|value| relation.find_sql_type(value)).unwrap_or_default(),
                ..Field::new(self.table.as_deref(), name)
            });
            relation.columns.push(Column { name: column, kind });
        }
        let condition = Scalar::conjoin(bind_constraint(relation, constraint, first, &[])?);
        let number = relation.fields.len();
        relation.fields.push(Field::new(None, &choose_column("values_row", relation)));
        relation.columns.truncate(width);

        let matches = self.list_matches(condition.as_ref(), first, relation)?;
        push_in_parts(relation, number, &matches, &|parts, earlier| {
            Scalar::call("concat", earlier.into_iter().chain(parts.iter().cloned()).collect())
        })?;
        self.push_rows(relation, first, keeps_unmatched)
    }

    /// Returns a text for each row: a space and its number if it satisfies `condition`, and otherwise null.
    fn list_matches(
        &self,
        condition: Option<&Scalar>,
        first: usize,
        relation: &Relation,
    ) -> Result<Vec<Scalar>, JobError> {
        let test_row = |row: usize| {
            let number = Scalar::from(Node::Text(format!(" {row}")));
            let Some(condition) = condition else { return Ok(number) };

            let operands = vec![self.substitute(condition, first, row), number];
            let test = Scalar::new(Node::Case { has_subject: false }, operands);
            relation.infer_type(&test).map(|_| test)
        };
        (0..self.row_count).map(test_row).collect()
    }

    /// Replaces the fields from `first` on by the values of a row.
    fn substitute(&self, value: &Scalar, first: usize, row: usize) -> Scalar {
        if let Some(column) = value.as_field().and_then(|index| index.checked_sub(first)) {
            return self.columns[column].1[row].clone();
        }
        let operands = value.operands.iter().map(|operand| self.substitute(operand, first, row));
        let result = Scalar::new(value.node.clone(), operands.collect());
        if result == *value { result } else { decide_test(&result).unwrap_or(result) }
    }

    /// Replaces the last field, which lists the matches, by a record for each with the fields from `first` on.
    fn push_rows(
        &self,
        relation: &mut Relation,
        first: usize,
        keeps_unmatched: bool,
    ) -> Result<(), JobError> {
        let number = first + self.columns.len();
        let numbers = Scalar::call("ltrim", vec![Node::Field(number).into()]);
        let array = Scalar::call("string_to_array", vec![numbers, Node::Text(" ".to_owned()).into()]);
        let is_taken = |name: &str| relation.fields.iter().any(|field| field.column.as_deref() == Some(name));
        let element = make_unique("values_row", |name| is_taken(name) || relation.has_column(name));
        relation.fields[number].column =
            relation.push_unnest(&array, None, &element, None, keeps_unmatched)?.pop();

        for (field, (_, values)) in (first..).zip(&self.columns) {
            let branches = values.iter().enumerate();
            let branches: Vec<[Scalar; 2]> =
                branches.map(|(row, value)| [Node::Text(row.to_string()).into(), value.clone()]).collect();
            push_in_parts(relation, field, &branches, &|branches, earlier| {
                let operands =
                    [Node::Field(number).into()].into_iter().chain(branches.concat()).chain(earlier);
                Scalar::new(Node::Case { has_subject: true }, operands.collect())
            })?;
        }

        relation.fields.truncate(number);
        Ok(())
    }
}

/// Returns the result of a test that has only literals. A job would take such a test for a mistake of its author.
fn decide_test(test: &Scalar) -> Option<Scalar> {
    // What a time means may depend on the job's zone, which is not known yet.
    let mut is_undecided = |node: &Node| match node {
        Node::Cast { to, .. } => to.kind.is_time_or_date(),
        Node::Null | Node::Bool(_) | Node::Number(_) | Node::Text(_) | Node::Negate => false,
        other => *other != test.node,
    };

    match test.node {
        Node::IsNull { negated } => {
            let mut value = &test.operands[0];
            while matches!(value.node, Node::Cast { .. }) {
                value = &value.operands[0];
            }
            let is_null = value.node == Node::Null;
            (is_null || value.is_literal()).then(|| Node::Bool(is_null != negated).into())
        }
        Node::Infix(_, Precedence::Test) | Node::In | Node::Between | Node::Like(_)
            if !test.contains(&mut is_undecided) =>
        {
            let (term, _) = parse_term(&test.render_value(&[]).ok()?, &[], &Context::default()).ok()?;
            Some(match term.evaluate(&[]).ok()?.into_owned() {
                Value::Bool(result) => Node::Bool(result).into(),
                _ => Scalar::from(Node::Null).cast(Type::Bool),
            })
        }
        _ => None,
    }
}

fn choose_column(name: &str, relation: &Relation) -> String {
    make_unique(name, |name| relation.has_column(name) || CONSTANTS.contains(&name))
}

/// Casts the values of a column to their common type, and returns it.
fn unify_types(values: &mut [Scalar], input: &Relation) -> Result<Type, JobError> {
    let mut kinds = Vec::new();
    let mut examples = Vec::new();
    for value in &*values {
        let kind =
            if value.node == Node::Null { None } else { Some(input.infer_type(value)?.without_scale()) };
        if kind.is_some() && !kinds.contains(&kind) {
            examples.push(value.clone());
        }
        kinds.push(kind);
    }

    let common = if examples.is_empty() {
        Type::Text
    } else {
        input.infer_type(&Scalar::call("coalesce", examples))?.without_scale()
    };
    for (value, _) in values.iter_mut().zip(kinds).filter(|(_, kind)| *kind != Some(common)) {
        *value = value.clone().cast(common);
    }
    Ok(common)
}

/// Computes the column of `field` from `parts`, in as many steps as the limits of an expression require. `combine` also
/// gets the result of the earlier steps.
fn push_in_parts<T>(
    relation: &mut Relation,
    field: usize,
    parts: &[T],
    combine: &dyn Fn(&[T], Option<Scalar>) -> Scalar,
) -> Result<(), JobError> {
    let column = relation.fields[field].job_column()?.to_owned();
    let earlier = relation.has_column(&column).then(|| Node::Field(field).into());
    let result = relation.push_map(&column, &combine(parts, earlier));
    if result.is_ok() || parts.len() == 1 {
        return result;
    }

    let (front, back) = parts.split_at(parts.len() / 2);
    push_in_parts(relation, field, front, combine)?;
    push_in_parts(relation, field, back, combine)
}
