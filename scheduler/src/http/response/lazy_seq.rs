//! Lazy sequence serialization: serializes an iterator as a list without collecting it.

use serde::{Serialize, Serializer};

/// A list whose items are produced one at a time during serialization, so that output starts early and the items are
/// never all in memory.
pub(crate) struct LazySeq<F>(pub(crate) F);

impl<F, I> Serialize for LazySeq<F>
where
    F: Fn() -> I,
    I: Iterator,
    I::Item: Serialize,
{
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq((self.0)())
    }
}
