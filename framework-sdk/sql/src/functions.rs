//! Declarations of the SQL window and aggregate functions for the planner: names, arity and return types.
//!
//! They are never executed; `windows.rs` translates them.

use std::sync::Arc;

use datafusion_common::arrow::datatypes::{DataType, TimeUnit};
use datafusion_common::{DataFusionError, Result};
use datafusion_expr::function::AccumulatorArgs;
use datafusion_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl,
    Signature, Volatility,
};

/// Window functions for `GROUP BY`, with their arity: `date_bin(size, time)` as in DataFusion, `hop(time, every, size)`
/// and `session(time, gap)`.
pub(crate) const WINDOWS: [(&str, usize); 3] = [("date_bin", 2), ("hop", 3), ("session", 2)];

pub(crate) const AGGREGATES: [&str; 5] = ["count", "sum", "min", "max", "avg"];

pub(crate) fn window(name: &str) -> Option<Arc<ScalarUDF>> {
    let (name, arguments) = WINDOWS.into_iter().find(|(known, _)| *known == name)?;
    Some(Arc::new(ScalarUDF::new_from_impl(Function::new(name, arguments))))
}

pub(crate) fn aggregate(name: &str) -> Option<Arc<AggregateUDF>> {
    let name = AGGREGATES.into_iter().find(|known| *known == name)?;
    Some(Arc::new(AggregateUDF::new_from_impl(Function::new(name, 1))))
}

/// A function stub. It accepts any argument types, because the resulting job is type-checked separately.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Function {
    name: &'static str,
    signature: Signature,
}

impl Function {
    fn new(name: &'static str, arguments: usize) -> Self {
        Self { name, signature: Signature::any(arguments, Volatility::Immutable) }
    }

    fn execution_error<T>(&self) -> Result<T> {
        Err(DataFusionError::NotImplemented(format!(
            "{} is declared for planning only and cannot be executed",
            self.name
        )))
    }
}

impl ScalarUDFImpl for Function {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _arguments: &[DataType]) -> Result<DataType> {
        Ok(DataType::Timestamp(TimeUnit::Millisecond, None))
    }

    fn invoke_with_args(&self, _arguments: ScalarFunctionArgs) -> Result<ColumnarValue> {
        self.execution_error()
    }
}

impl AggregateUDFImpl for Function {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, arguments: &[DataType]) -> Result<DataType> {
        Ok(match (self.name, arguments) {
            ("sum" | "min" | "max", [argument]) => argument.clone(),
            ("avg", _) => DataType::Decimal128(18, 6),
            _ => DataType::Int64,
        })
    }

    fn accumulator(&self, _arguments: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.execution_error()
    }
}
