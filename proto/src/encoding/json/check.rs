//! Post-decode validation for both encodings: required fields, unknown enum numbers, and the nesting depth of container
//! IDs.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::{Enumeration, Message};

/// Prepends a field name to the path of a missing field.
#[cold]
#[inline(never)]
pub(crate) fn under(name: &str, path: &str) -> String {
    if path.starts_with('[') { format!("{name}{path}") } else { format!("{name}.{path}") }
}

/// Maximum nesting depth of a container ID. A deeper ID might decode on its own but hit the decoder's recursion limit
/// once it is wrapped in another message.
const MAX_CONTAINER_DEPTH: usize = 32;

/// The last element of the reported path if the nesting limit is exceeded.
pub(crate) const TOO_DEEP: &str = "parent (containers are nested too deeply)";

pub(crate) fn too_deep(id: &crate::v1::ContainerId) -> bool {
    std::iter::successors(Some(id), |id| id.parent.as_deref()).nth(MAX_CONTAINER_DEPTH).is_some()
}

pub(crate) fn many<T: Message>(values: &[T]) -> Option<String> {
    values
        .iter()
        .enumerate()
        .find_map(|(index, value)| value.missing_field().map(|path| format!("[{index}].{path}")))
}

/// Truncates a map key for an error, which is copied at each level of nesting.
pub(crate) fn truncate_key(key: &str) -> Cow<'_, str> {
    crate::text::truncate(key, 256)
}

pub(crate) fn entries<T: Message>(values: &BTreeMap<String, T>) -> Option<String> {
    values.iter().find_map(|(key, value)| value.missing_field().map(|path| under(&truncate_key(key), &path)))
}

pub(crate) fn is_known<T: Enumeration>(number: Option<i32>) -> bool {
    number.and_then(T::name).is_some()
}

pub(crate) fn forget_one<T: Enumeration>(number: &mut Option<i32>) {
    if !is_known::<T>(*number) {
        *number = None;
    }
}

pub(crate) fn forget_many<T: Enumeration>(numbers: &mut Vec<i32>) {
    numbers.retain(|number| T::name(*number).is_some());
}
