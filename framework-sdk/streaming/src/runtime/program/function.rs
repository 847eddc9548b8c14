//! Type erasure of user-defined functions, so that the pipeline can call them with rows.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::record;
use crate::language::job::{CallError, CallResult, Function};
use crate::language::value::{Column, Value};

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

/// Wraps `function` in the conversions between rows and its record types.
pub(super) fn erase<I, R>(function: impl Fn(I) -> R + Send + Sync + 'static) -> Function
where
    I: DeserializeOwned + 'static,
    R: IntoRecords + 'static,
{
    let call = move |input: &[Column], row: Vec<Value>, output: &[Column]| -> CallResult {
        // Catch panics in the function and in its records' serde code, so that the error identifies the record.
        // Unwind safety is the responsibility of the function's author.
        let result = catch_unwind(AssertUnwindSafe(|| -> CallResult {
            let record: I = record::read(input, row)?;
            let records = function(record).records().map_err(CallError::Rejected)?;
            records.iter().map(|record| record::write(record, output)).collect()
        }));
        result.unwrap_or_else(|_| Err(CallError::Panicked.into()))
    };

    Function {
        check_input: |columns| record::mismatches::<I>(columns, false),
        check_output: |columns| record::mismatches::<R::Record>(columns, true),
        call: Arc::new(call),
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serializer};

    use super::*;
    use crate::language::value::Type;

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
        let function = erase(|record: Fragile| vec![record]);
        let result = (function.call)(&columns, vec![Value::Int(7)], &columns);
        assert!(result.unwrap_err().to_string().starts_with("the function panicked"));
    }
}
