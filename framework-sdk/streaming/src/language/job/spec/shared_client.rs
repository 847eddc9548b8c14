//! Shared client: the cell in which the clones of a job keep their one client of a bucket, the masters or the WALs.
//!
//! A job only describes these services. The storage layer creates each client on first use, and alone knows its type.

use std::any::Any;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};

/// The wrapper keeps the released types that contain a cell `UnwindSafe`.
type AnyClient = AssertUnwindSafe<Box<dyn Any + Send + Sync>>;

/// A lazily created client. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct SharedClient(Arc<OnceLock<AnyClient>>);

impl SharedClient {
    /// Returns the client, which the first call creates. All calls on one cell must use the same type.
    pub(crate) fn get_or_init<T: Any + Send + Sync>(&self, create: impl FnOnce() -> T) -> &T {
        let AssertUnwindSafe(client) = self.0.get_or_init(|| AssertUnwindSafe(Box::new(create())));
        client.downcast_ref().expect("each cell holds one type of client")
    }
}

impl fmt::Debug for SharedClient {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SharedClient")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_made_before_first_use_shares_the_client() {
        let original = SharedClient::default();
        let clone = original.clone();

        assert_eq!(*clone.get_or_init(|| 1u8), 1);
        assert_eq!(*original.get_or_init(|| 2u8), 1);
    }
}
