//! Type-erased user-defined functions, which the pipeline calls with rows.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::record;
use crate::value::{Column, Value};

/// The rows that a function returns for one input row, or an error message.
type CallResult = Result<Vec<Vec<Value>>, String>;
/// Takes the input columns, the input values and the output columns.
type CallFn = dyn Fn(&[Column], Vec<Value>, &[Column]) -> CallResult + Send + Sync;

/// Return type of a user-defined function: an `Option` or `Vec` of records, or a `Result` of either. An error makes the
/// input a bad record.
pub trait IntoRecords {
    /// The output record, with one field per column. It must be deserializable too, because that is the only way to
    /// learn its fields without an instance.
    type Record: Serialize + DeserializeOwned;

    /// Returns the records in order.
    ///
    /// # Errors
    /// The function's error message.
    fn records(self) -> Result<Vec<Self::Record>, String>;
}

impl<T: Serialize + DeserializeOwned> IntoRecords for Vec<T> {
    type Record = T;

    fn records(self) -> Result<Vec<T>, String> {
        Ok(self)
    }
}

impl<T: Serialize + DeserializeOwned> IntoRecords for Option<T> {
    type Record = T;

    fn records(self) -> Result<Vec<T>, String> {
        Ok(self.into_iter().collect())
    }
}

impl<R: IntoRecords, E: Display> IntoRecords for Result<R, E> {
    type Record = R::Record;

    fn records(self) -> Result<Vec<R::Record>, String> {
        self.map_err(|error| format!("{error:#}"))?.records()
    }
}

/// One user-defined function of a program.
#[derive(Clone)]
pub(crate) struct Function {
    /// Returns the mismatches between these columns and the function's input type.
    pub(crate) check_input: fn(&[Column]) -> Vec<String>,
    /// Returns the mismatches between these columns and the function's output type.
    pub(crate) check_output: fn(&[Column]) -> Vec<String>,
    pub(crate) call: Arc<CallFn>,
}

impl Function {
    pub(super) fn new<I, R>(function: impl Fn(I) -> R + Send + Sync + 'static) -> Self
    where
        I: DeserializeOwned + 'static,
        R: IntoRecords + 'static,
    {
        let call = move |input: &[Column], row: Vec<Value>, output: &[Column]| -> CallResult {
            // Catch panics in the function and in its records' serde code, so that the error identifies the record.
            // Unwind safety is the responsibility of the function's author.
            let result = catch_unwind(AssertUnwindSafe(|| -> CallResult {
                let record: I = record::read(input, row)?;
                let records = function(record).records()?;
                records.iter().map(|record| record::write(record, output)).collect()
            }));
            result.unwrap_or_else(|_| Err("the function panicked; see the executor's log".to_owned()))
        };
        Self {
            check_input: |columns| record::mismatches::<I>(columns, false),
            check_output: |columns| record::mismatches::<R::Record>(columns, true),
            call: Arc::new(call),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serializer};

    use super::*;
    use crate::value::Type;

    #[derive(Deserialize)]
    struct Fragile {
        n: i64,
    }

    impl Serialize for Fragile {
        fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
            panic!("{} cannot be written", self.n)
        }
    }

    #[test]
    fn a_panic_during_serialization_is_a_bad_record() {
        let columns = [Column { name: "n".to_owned(), kind: Type::Int }];
        let function = Function::new(|record: Fragile| vec![record]);
        let result = (function.call)(&columns, vec![Value::Int(7)], &columns);
        assert!(result.unwrap_err().starts_with("the function panicked"));
    }
}
