//! Translation of the row-wise part of a logical plan: `FROM`, `JOIN`, `WHERE` and `SELECT` become job operators, in
//! evaluation order.

use std::sync::Arc;

use datafusion_common::arrow::datatypes::{DataType, TimeUnit};
use datafusion_common::{Column, DFSchemaRef};
use datafusion_expr::{BinaryExpr, Expr, Join, JoinType, LogicalPlan, Operator, TableScan};
use tepui_streaming::job::{Inputs, JobError, LookupTable};
use toml::{Table, Value};

use crate::catalog::{STREAM, columns_of};
use crate::{condition, refused};

/// Translation state: the operators so far, and the mapping from plan columns to job columns.
pub(crate) struct Rows {
    pub(crate) operators: Vec<Value>,
    schema: DFSchemaRef,
    /// One entry per schema column; `None` if no job column holds its value.
    carriers: Vec<Option<Carrier>>,
}

/// The job column that holds the value of a plan column.
#[derive(Clone, Debug)]
pub(crate) struct Carrier {
    pub(crate) name: String,
    /// Whether it is the source's unmodified event-time column.
    pub(crate) is_time: bool,
}

impl Rows {
    pub(crate) fn of(plan: &LogicalPlan, inputs: &Inputs) -> Result<Self, JobError> {
        let mut rows = match plan {
            LogicalPlan::TableScan(scan) => Self::from_source(scan, inputs)?,
            LogicalPlan::SubqueryAlias(alias) => Self::of(&alias.input, inputs)?,
            LogicalPlan::Filter(filter) if matches!(*filter.input, LogicalPlan::Aggregate(_)) => {
                return Err(refused("HAVING", "filtering groups is not supported"));
            }
            LogicalPlan::Filter(filter) => {
                let mut rows = Self::of(&filter.input, inputs)?;
                let text = condition::text(&filter.predicate, &rows)?;
                rows.operators.push(table([("filter", text.into())]));
                rows
            }
            LogicalPlan::Projection(projection) => {
                Self::of(&projection.input, inputs)?.projected(&projection.expr)?
            }
            LogicalPlan::Join(join) => Self::of(&join.left, inputs)?.joined(join, inputs)?,
            other => return Err(untranslated(other)),
        };
        rows.schema = Arc::clone(plan.schema());
        Ok(rows)
    }

    fn from_source(scan: &TableScan, inputs: &Inputs) -> Result<Self, JobError> {
        if scan.table_name.table() != STREAM {
            return Err(refused(
                format!("FROM {}", scan.table_name),
                "select FROM source, and JOIN the lookup tables",
            ));
        }
        let source = &inputs.source;
        let is_time = |name: &str| source.event_time.as_ref().is_some_and(|time| time.column == name);
        let carrier = |name: &String| Some(Carrier { name: name.clone(), is_time: is_time(name) });
        Ok(Self {
            operators: Vec::new(),
            schema: Arc::clone(&scan.projected_schema),
            carriers: source.columns.iter().map(|column| carrier(&column.name)).collect(),
        })
    }

    /// Returns the job column that holds the value of a plan column.
    pub(crate) fn carrier(&self, column: &Column) -> Result<&Carrier, JobError> {
        let index = self.schema.maybe_index_of_column(column);
        match index.and_then(|index| self.carriers.get(index)) {
            Some(Some(carrier)) => Ok(carrier),
            Some(None) => Err(refused(
                column,
                "after a LEFT JOIN, the key is available only if it is listed in the table's `columns`",
            )),
            None => Err(refused(column, "unknown column")),
        }
    }

    /// Translates a column, or a cast of one, into a projection item named `name`.
    pub(crate) fn item(&self, expr: &Expr, name: String) -> Result<Item, JobError> {
        let (taken, cast) = match expr {
            Expr::Cast(cast) => (cast.expr.as_ref(), Some(type_name(cast.field.data_type())?)),
            other => (other, None),
        };
        match taken {
            Expr::Column(column) => {
                let Carrier { name: column, is_time } = self.carrier(column)?.clone();
                Ok(Item { name, column, cast, is_time: is_time && cast.is_none() })
            }
            // The planner turns a cast from a number to `TIMESTAMP` into two casts, by way of seconds.
            Expr::Cast(_) => Err(refused(
                expr.human_display(),
                "nested casts are not supported; to convert milliseconds to a time, use TIMESTAMP(3)",
            )),
            _ => Err(refused(expr.human_display(), "columns can be renamed and cast, but not computed")),
        }
    }

    fn projected(mut self, exprs: &[Expr]) -> Result<Self, JobError> {
        let items = exprs.iter().map(|expr| match expr {
            Expr::Alias(alias) => self.item(&alias.expr, alias.name.clone()),
            Expr::Column(column) => self.item(expr, column.name.clone()),
            other => Err(refused(other.human_display(), "this expression needs a name; add AS …")),
        });
        let items = items.collect::<Result<Vec<_>, _>>()?;
        let is_same = |(item, carrier): (&Item, &Option<Carrier>)| {
            item.is_plain() && carrier.as_ref().is_some_and(|carrier| carrier.name == item.name)
        };
        if items.len() != self.carriers.len() || !items.iter().zip(&self.carriers).all(is_same) {
            self.operators.push(project(&items));
        }
        self.carriers =
            items.into_iter().map(|item| Some(Carrier { name: item.name, is_time: item.is_time })).collect();
        Ok(self)
    }

    fn joined(mut self, join: &Join, inputs: &Inputs) -> Result<Self, JobError> {
        let found = joined_table(&join.right, inputs)?;
        let part = format!("JOIN {}", found.name);
        let missing = match join.join_type {
            JoinType::Inner => "drop",
            JoinType::Left => "null",
            other => {
                let kind = other.to_string().to_uppercase();
                return Err(refused(format!("{kind} {part}"), "only JOIN and LEFT JOIN are supported"));
            }
        };
        let Some(on) = self.join_column(join, found)? else {
            let why = format!("the only supported condition is ON <stream column> = {}", found.key);
            return Err(refused(part, why));
        };
        let is_there = |name: &str| self.carriers.iter().flatten().any(|carrier| carrier.name == name);
        if let Some(column) = found.columns.iter().find(|column| is_there(&column.name)) {
            let why = format!("the stream already has a column `{}`; rename it in a subquery", column.name);
            return Err(refused(part, why));
        }
        self.operators.push(table([
            ("join", found.name.as_str().into()),
            ("on", on.name.as_str().into()),
            ("missing", missing.into()),
        ]));
        // In an inner join, the table's key always equals the stream column that it was joined on.
        let key = (join.join_type == JoinType::Inner).then_some(on);
        for column in columns_of(found) {
            let is_added = found.columns.contains(&column);
            let added = Carrier { name: column.name, is_time: false };
            self.carriers.push(if is_added { Some(added) } else { key.clone() });
        }
        Ok(self)
    }

    /// Returns the stream column that is compared with the table's key, if that is the whole join condition.
    fn join_column(&self, join: &Join, found: &LookupTable) -> Result<Option<Carrier>, JobError> {
        let compared = match (join.on.as_slice(), &join.filter) {
            ([(one, other)], None) => (one, other),
            ([], Some(Expr::BinaryExpr(BinaryExpr { left, op: Operator::Eq, right }))) => {
                (left.as_ref(), right.as_ref())
            }
            _ => return Ok(None),
        };
        let (Expr::Column(one), Expr::Column(other)) = compared else { return Ok(None) };
        let table = join.right.schema();
        let is_pair = |stream: &Column, key: &Column| {
            self.schema.is_column_from_schema(stream)
                && table.is_column_from_schema(key)
                && key.name == found.key
        };
        if is_pair(one, other) {
            self.carrier(one).cloned().map(Some)
        } else if is_pair(other, one) {
            self.carrier(other).cloned().map(Some)
        } else {
            Ok(None)
        }
    }
}

fn joined_table<'a>(plan: &LogicalPlan, inputs: &'a Inputs) -> Result<&'a LookupTable, JobError> {
    match plan {
        LogicalPlan::SubqueryAlias(alias) => joined_table(&alias.input, inputs),
        LogicalPlan::TableScan(scan) => {
            let found = inputs.tables.iter().find(|table| table.name == scan.table_name.table());
            found.ok_or_else(|| refused(format!("JOIN {}", scan.table_name), "streams cannot be joined"))
        }
        _ => Err(refused("JOIN", "only a lookup table from `tables` can be joined, not a subquery")),
    }
}

fn untranslated(plan: &LogicalPlan) -> JobError {
    let (part, why) = match plan {
        LogicalPlan::Aggregate(_) => ("GROUP BY", "only supported in the outermost SELECT"),
        LogicalPlan::Sort(_) => ("ORDER BY", "an unbounded stream cannot be sorted"),
        LogicalPlan::Limit(_) => ("LIMIT", "not supported on an unbounded stream"),
        LogicalPlan::Distinct(_) => ("DISTINCT", "use GROUP BY with a window"),
        LogicalPlan::Union(_) => ("UNION", "a job has only one source"),
        LogicalPlan::Window(_) => ("OVER", "use GROUP BY with a window"),
        LogicalPlan::EmptyRelation(_) | LogicalPlan::Values(_) => ("SELECT", "FROM source is required"),
        other => return refused(other.display(), "not supported"),
    };
    refused(part, why)
}

/// A column of a `project` operator.
pub(crate) struct Item {
    pub(crate) name: String,
    pub(crate) column: String,
    pub(crate) cast: Option<&'static str>,
    is_time: bool,
}

impl Item {
    /// Returns whether the column is neither renamed nor cast.
    pub(crate) fn is_plain(&self) -> bool {
        self.name == self.column && self.cast.is_none()
    }
}

pub(crate) fn project(items: &[Item]) -> Value {
    let entry = |item: &Item| {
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
            let known =
                "supported types are TEXT, BIGINT, DECIMAL (without precision), BOOLEAN and TIMESTAMP";
            return Err(refused(format!("CAST AS {other}"), known));
        }
    })
}
