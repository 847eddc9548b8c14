//! DataFusion catalog of a job: the stream as the table `source`, and the lookup tables of the job file. The planner
//! resolves names through it.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion_common::arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use datafusion_common::config::ConfigOptions;
use datafusion_common::{DataFusionError, TableReference};
use datafusion_expr::planner::ContextProvider;
use datafusion_expr::{AggregateUDF, HigherOrderUDF, LogicalTableSource, ScalarUDF, TableSource, WindowUDF};
use tepui_streaming::job::{Inputs, JobError, LookupTable};
use tepui_streaming::value::{Column, Type};

use crate::{functions, problem};

/// Table name of the stream in SQL.
pub(crate) const STREAM: &str = "source";

pub(crate) struct Catalog {
    tables: BTreeMap<String, Arc<dyn TableSource>>,
    options: ConfigOptions,
}

impl Catalog {
    pub(crate) fn new(inputs: &Inputs) -> Result<Self, JobError> {
        let mut tables: BTreeMap<_, _> = inputs
            .tables
            .iter()
            .map(|table| (table.name.clone(), table_source(&columns_of(table))))
            .collect();
        if tables.insert(STREAM.to_owned(), table_source(&inputs.source.columns)).is_some() {
            return Err(problem("tables.source", "this name is reserved for the stream in SQL jobs"));
        }
        Ok(Self { tables, options: ConfigOptions::default() })
    }
}

/// Returns the columns of a lookup table as SQL sees them. The key is prepended unless it is one of the table's
/// `columns`.
pub(crate) fn columns_of(table: &LookupTable) -> Vec<Column> {
    let mut columns = table.columns.clone();
    if !columns.iter().any(|column| column.name == table.key) {
        // The type is a placeholder: the key takes the type of the column that it is joined on.
        columns.insert(0, Column { name: table.key.clone(), kind: Type::Text });
    }
    columns
}

fn table_source(columns: &[Column]) -> Arc<dyn TableSource> {
    let fields = columns.iter().map(|column| Field::new(&column.name, arrow_type(column.kind), true));
    Arc::new(LogicalTableSource::new(Arc::new(Schema::new(fields.collect::<Vec<_>>()))))
}

fn arrow_type(kind: Type) -> DataType {
    match kind {
        Type::Text => DataType::Utf8,
        Type::Int => DataType::Int64,
        // Twelve integer digits and six fractional digits.
        Type::Decimal => DataType::Decimal128(18, 6),
        Type::Bool => DataType::Boolean,
        Type::Time => DataType::Timestamp(TimeUnit::Millisecond, None),
    }
}

impl ContextProvider for Catalog {
    fn get_table_source(&self, name: TableReference) -> datafusion_common::Result<Arc<dyn TableSource>> {
        let found = match &name {
            TableReference::Bare { table } => self.tables.get(&**table),
            _ => None,
        };
        found.cloned().ok_or_else(|| {
            let available: Vec<&str> = self.tables.keys().map(String::as_str).collect();
            DataFusionError::Plan(format!(
                "unknown table `{name}`; available tables: {}",
                available.join(", ")
            ))
        })
    }

    fn get_function_meta(&self, name: &str) -> Option<Arc<ScalarUDF>> {
        functions::window(name)
    }

    fn get_aggregate_meta(&self, name: &str) -> Option<Arc<AggregateUDF>> {
        functions::aggregate(name)
    }

    fn get_higher_order_meta(&self, _name: &str) -> Option<Arc<HigherOrderUDF>> {
        None
    }

    fn get_window_meta(&self, _name: &str) -> Option<Arc<WindowUDF>> {
        None
    }

    fn get_variable_type(&self, _names: &[String]) -> Option<DataType> {
        None
    }

    fn options(&self) -> &ConfigOptions {
        &self.options
    }

    fn udf_names(&self) -> Vec<String> {
        functions::WINDOWS.iter().map(|(name, _)| (*name).to_owned()).collect()
    }

    fn udaf_names(&self) -> Vec<String> {
        functions::AGGREGATES.iter().map(|name| (*name).to_owned()).collect()
    }

    fn higher_order_function_names(&self) -> Vec<String> {
        Vec::new()
    }

    fn udwf_names(&self) -> Vec<String> {
        Vec::new()
    }
}
