//! Translation of the row-wise part of a logical plan: `FROM`, `JOIN`, `WHERE` and `SELECT` become job operators, in
//! evaluation order.

use std::sync::Arc;

use datafusion_common::arrow::datatypes::{DataType, TimeUnit};
use datafusion_common::{Column, DFSchemaRef};
use datafusion_expr::{BinaryExpr, Expr, Join, JoinType, LogicalPlan, Operator, TableScan};
use tepui_streaming::job::{Inputs, JobError, LookupTable};
use toml::{Table, Value};

use crate::catalog::{STREAM, columns_of};
use crate::{condition, unsupported};

/// Translation state: the operators so far, and the mapping from plan columns to job columns.
pub(crate) struct Rows {
    pub(crate) operators: Vec<Value>,
    schema: DFSchemaRef,
    /// One entry per schema column; `None` if no job column holds its value.
    job_columns: Vec<Option<JobColumn>>,
}

/// The job column that holds the value of a plan column.
#[derive(Clone, Debug)]
pub(crate) struct JobColumn {
    pub(crate) name: String,
    /// Whether it is the source's unmodified event-time column.
    pub(crate) is_time: bool,
}

impl Rows {
    pub(crate) fn from_plan(plan: &LogicalPlan, inputs: &Inputs) -> Result<Self, JobError> {
        let mut rows = match plan {
            LogicalPlan::TableScan(scan) => Self::from_source(scan, inputs)?,
            LogicalPlan::SubqueryAlias(alias) => Self::from_plan(&alias.input, inputs)?,
            LogicalPlan::Filter(filter) if matches!(*filter.input, LogicalPlan::Aggregate(_)) => {
                return Err(unsupported("HAVING", "filtering groups is not supported"));
            }
            LogicalPlan::Filter(filter) => {
                let mut rows = Self::from_plan(&filter.input, inputs)?;
                let text = condition::translate(&filter.predicate, &rows)?;
                rows.operators.push(table([("filter", text.into())]));
                rows
            }
            LogicalPlan::Projection(projection) => {
                Self::from_plan(&projection.input, inputs)?.apply_projection(&projection.expr)?
            }
            LogicalPlan::Join(join) => Self::from_plan(&join.left, inputs)?.apply_join(join, inputs)?,
            other => return Err(unsupported_plan(other)),
        };
        rows.schema = Arc::clone(plan.schema());
        Ok(rows)
    }

    fn from_source(scan: &TableScan, inputs: &Inputs) -> Result<Self, JobError> {
        if scan.table_name.table() != STREAM {
            return Err(unsupported(
                format!("FROM {}", scan.table_name),
                "select FROM source, and JOIN the lookup tables",
            ));
        }
        let source = &inputs.source;
        let is_time = |name: &str| source.event_time.as_ref().is_some_and(|time| time.column == name);
        let job_column = |name: &String| Some(JobColumn { name: name.clone(), is_time: is_time(name) });
        Ok(Self {
            operators: Vec::new(),
            schema: Arc::clone(&scan.projected_schema),
            job_columns: source.columns.iter().map(|column| job_column(&column.name)).collect(),
        })
    }

    /// Returns the job column that holds the value of a plan column.
    pub(crate) fn job_column(&self, column: &Column) -> Result<&JobColumn, JobError> {
        let index = self.schema.maybe_index_of_column(column);
        match index.and_then(|index| self.job_columns.get(index)) {
            Some(Some(job_column)) => Ok(job_column),
            Some(None) => Err(unsupported(
                column,
                "after a LEFT JOIN, the key is available only if it is listed in the table's `columns`",
            )),
            None => Err(unsupported(column, "unknown column")),
        }
    }

    /// Translates a column, or a cast of one, into a projection item named `name`.
    pub(crate) fn item(&self, expr: &Expr, name: String) -> Result<ProjectionItem, JobError> {
        let (operand, cast) = match expr {
            Expr::Cast(cast) => (cast.expr.as_ref(), Some(type_name(cast.field.data_type())?)),
            other => (other, None),
        };
        match operand {
            Expr::Column(column) => {
                let JobColumn { name: column, is_time } = self.job_column(column)?.clone();
                Ok(ProjectionItem { name, column, cast, is_time: is_time && cast.is_none() })
            }
            // The planner turns a cast from a number to `TIMESTAMP` into two casts, by way of seconds.
            Expr::Cast(_) => Err(unsupported(
                expr.human_display(),
                "nested casts are not supported; to convert milliseconds to a time, use TIMESTAMP(3)",
            )),
            _ => Err(unsupported(expr.human_display(), "columns can be renamed and cast, but not computed")),
        }
    }

    fn apply_projection(mut self, exprs: &[Expr]) -> Result<Self, JobError> {
        let items = exprs.iter().map(|expr| match expr {
            Expr::Alias(alias) => self.item(&alias.expr, alias.name.clone()),
            Expr::Column(column) => self.item(expr, column.name.clone()),
            other => Err(unsupported(other.human_display(), "this expression needs a name; add AS …")),
        });
        let items = items.collect::<Result<Vec<_>, _>>()?;
        let is_same = |(item, job_column): (&ProjectionItem, &Option<JobColumn>)| {
            item.is_plain() && job_column.as_ref().is_some_and(|job_column| job_column.name == item.name)
        };
        if items.len() != self.job_columns.len() || !items.iter().zip(&self.job_columns).all(is_same) {
            self.operators.push(project(&items));
        }
        self.job_columns = items
            .into_iter()
            .map(|item| Some(JobColumn { name: item.name, is_time: item.is_time }))
            .collect();
        Ok(self)
    }

    fn apply_join(mut self, join: &Join, inputs: &Inputs) -> Result<Self, JobError> {
        let lookup = joined_table(&join.right, inputs)?;
        let part = format!("JOIN {}", lookup.name);
        let missing = match join.join_type {
            JoinType::Inner => "drop",
            JoinType::Left => "null",
            other => {
                let kind = other.to_string().to_uppercase();
                return Err(unsupported(format!("{kind} {part}"), "only JOIN and LEFT JOIN are supported"));
            }
        };
        let Some(on) = self.join_column(join, lookup)? else {
            let reason = format!("the only supported condition is ON <stream column> = {}", lookup.key);
            return Err(unsupported(part, reason));
        };
        let has_column =
            |name: &str| self.job_columns.iter().flatten().any(|job_column| job_column.name == name);
        if let Some(column) = lookup.columns.iter().find(|column| has_column(&column.name)) {
            let reason =
                format!("the stream already has a column `{}`; rename it in a subquery", column.name);
            return Err(unsupported(part, reason));
        }
        self.operators.push(table([
            ("join", lookup.name.as_str().into()),
            ("on", on.name.as_str().into()),
            ("missing", missing.into()),
        ]));
        // In an inner join, the table's key always equals the stream column that it was joined on.
        let key = (join.join_type == JoinType::Inner).then_some(on);
        for column in columns_of(lookup) {
            let is_added = lookup.columns.contains(&column);
            let added = JobColumn { name: column.name, is_time: false };
            self.job_columns.push(if is_added { Some(added) } else { key.clone() });
        }
        Ok(self)
    }

    /// Returns the stream column that is compared with the table's key, if that is the whole join condition.
    fn join_column(&self, join: &Join, lookup: &LookupTable) -> Result<Option<JobColumn>, JobError> {
        let compared = match (join.on.as_slice(), &join.filter) {
            ([(first, second)], None) => (first, second),
            ([], Some(Expr::BinaryExpr(BinaryExpr { left, op: Operator::Eq, right }))) => {
                (left.as_ref(), right.as_ref())
            }
            _ => return Ok(None),
        };
        let (Expr::Column(first), Expr::Column(second)) = compared else { return Ok(None) };
        let table = join.right.schema();
        let is_pair = |stream: &Column, key: &Column| {
            self.schema.is_column_from_schema(stream)
                && table.is_column_from_schema(key)
                && key.name == lookup.key
        };
        if is_pair(first, second) {
            self.job_column(first).cloned().map(Some)
        } else if is_pair(second, first) {
            self.job_column(second).cloned().map(Some)
        } else {
            Ok(None)
        }
    }
}

fn joined_table<'a>(plan: &LogicalPlan, inputs: &'a Inputs) -> Result<&'a LookupTable, JobError> {
    match plan {
        LogicalPlan::SubqueryAlias(alias) => joined_table(&alias.input, inputs),
        LogicalPlan::TableScan(scan) => {
            let lookup = inputs.tables.iter().find(|table| table.name == scan.table_name.table());
            lookup.ok_or_else(|| unsupported(format!("JOIN {}", scan.table_name), "streams cannot be joined"))
        }
        _ => Err(unsupported("JOIN", "only a lookup table from `tables` can be joined, not a subquery")),
    }
}

fn unsupported_plan(plan: &LogicalPlan) -> JobError {
    let (part, reason) = match plan {
        LogicalPlan::Aggregate(_) => ("GROUP BY", "only supported in the outermost SELECT"),
        LogicalPlan::Sort(_) => ("ORDER BY", "an unbounded stream cannot be sorted"),
        LogicalPlan::Limit(_) => ("LIMIT", "not supported on an unbounded stream"),
        LogicalPlan::Distinct(_) => ("DISTINCT", "use GROUP BY with a window"),
        LogicalPlan::Union(_) => ("UNION", "a job has only one source"),
        LogicalPlan::Window(_) => ("OVER", "use GROUP BY with a window"),
        LogicalPlan::EmptyRelation(_) | LogicalPlan::Values(_) => ("SELECT", "FROM source is required"),
        other => return unsupported(other.display(), "not supported"),
    };
    unsupported(part, reason)
}

/// A column of a `project` operator.
pub(crate) struct ProjectionItem {
    pub(crate) name: String,
    pub(crate) column: String,
    pub(crate) cast: Option<&'static str>,
    is_time: bool,
}

impl ProjectionItem {
    /// Returns whether the column is neither renamed nor cast.
    pub(crate) fn is_plain(&self) -> bool {
        self.name == self.column && self.cast.is_none()
    }
}

pub(crate) fn project(items: &[ProjectionItem]) -> Value {
    let entry = |item: &ProjectionItem| {
        let mut entry = Table::new();
        entry.insert("column".to_owned(), item.column.as_str().into());
        if item.name != item.column {
            entry.insert("as".to_owned(), item.name.as_str().into());
        }
        if let Some(cast) = item.cast {
            entry.insert("cast".to_owned(), cast.into());
        }
        Value::Table(entry)
    };
    table([("project", Value::Array(items.iter().map(entry).collect()))])
}

pub(crate) fn table<const N: usize>(entries: [(&str, Value); N]) -> Value {
    Value::Table(entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
}

/// Returns the job's name for the target type of a `CAST`.
fn type_name(kind: &DataType) -> Result<&'static str, JobError> {
    Ok(match kind {
        DataType::Utf8 | DataType::Utf8View => "text",
        DataType::Int32 | DataType::Int64 => "int",
        // `DECIMAL` without precision and scale. With them, SQL would require rounding.
        DataType::Decimal128(38, 10) => "decimal",
        DataType::Boolean => "bool",
        DataType::Timestamp(TimeUnit::Millisecond | TimeUnit::Nanosecond, None) => "time",
        other => {
            let reason =
                "supported types are TEXT, BIGINT, DECIMAL (without precision), BOOLEAN and TIMESTAMP";
            return Err(unsupported(format!("CAST AS {other}"), reason));
        }
    })
}
