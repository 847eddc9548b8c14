//! The record of the decimal columns in which rounding has made 0 of another number.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use tepui_std_ext::sync::lock;

/// The names of such columns. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct ZeroedColumns(Arc<Mutex<BTreeSet<String>>>);

impl ZeroedColumns {
    #[cold]
    pub(super) fn add(&self, column: &str) {
        let mut columns = lock(&self.0);
        if !columns.contains(column) {
            columns.insert(column.to_owned());
        }
    }

    /// Returns the columns that were added since the last call.
    pub(crate) fn take(&self) -> BTreeSet<String> {
        std::mem::take(&mut *lock(&self.0))
    }
}
