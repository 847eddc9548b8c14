//! Typed IDs: ordered, cheaply cloneable string newtypes that keep different kinds of ID from being mixed up.
//!
//! Provides conversions to and from the protobuf ID messages, and the ID syntax rules. Construction does not validate,
//! and this module does not generate IDs.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::v1;

/// Maximum ID length in bytes. An ID becomes a file name in a sandbox path.
pub const MAX_ID_BYTES: usize = 255;

/// Why a string is not a valid ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The ID is empty.
    #[error("id is empty")]
    Empty,
    /// The ID is longer than [`MAX_ID_BYTES`].
    #[error("id has {0} bytes, more than {MAX_ID_BYTES}")]
    TooLong(usize),
    /// The ID is `.` or `..`, which refer to other directories.
    #[error("id is '.' or '..'")]
    Dots,
    /// The ID contains a slash, a backslash or a control character.
    #[error("id contains {0:?}")]
    Character(char),
}

/// Validates a task, executor, agent, framework or persistence ID.
///
/// # Errors
/// The first rule that the ID violates.
pub fn validate_id(id: &str) -> Result<(), IdError> {
    match id {
        "" => return Err(IdError::Empty),
        "." | ".." => return Err(IdError::Dots),
        _ => {}
    }
    if id.len() > MAX_ID_BYTES {
        return Err(IdError::TooLong(id.len()));
    }

    // Fast path: almost every ID is printable ASCII, and each is validated several times.
    if id.bytes().all(|byte| matches!(byte, b' '..=b'~') && !matches!(byte, b'/' | b'\\')) {
        return Ok(());
    }
    match id.chars().find(|c| matches!(c, '/' | '\\') || c.is_control()) {
        Some(c) => Err(IdError::Character(c)),
        None => Ok(()),
    }
}

/// An inline sort key that orders IDs without reading their strings.
trait SortKey: Copy {
    fn of(text: &str) -> Self;

    /// Returns the order of the two strings, if the keys determine it.
    fn order(&self, other: &Self) -> Option<Ordering>;
}

impl SortKey for () {
    fn of(_: &str) {}

    #[inline]
    fn order(&self, (): &()) -> Option<Ordering> {
        None
    }
}

/// Sort key for a master-assigned agent ID (`<UUID>-S<number>`), packed into three integers. All zeros for any other
/// string.
///
/// A master has about twenty tables keyed by agent, and these IDs differ only after their 38th byte. Without the key,
/// every search step loads a string from memory, which costs a new leader a fifth of its time.
#[derive(Clone, Copy)]
struct AgentIdKey([u64; 3]);

impl AgentIdKey {
    fn parse(text: &str) -> Option<Self> {
        let (master, rest) = text.as_bytes().split_first_chunk::<36>()?;
        let number = rest.strip_prefix(b"-S").filter(|number| !number.contains(&0))?;

        let mut uuid = 0_u128;
        for (index, byte) in master.iter().enumerate() {
            match (matches!(index, 8 | 13 | 18 | 23), byte) {
                (true, b'-') => {}
                (false, b'0'..=b'9') => uuid = uuid << 4 | u128::from(byte - b'0'),
                (false, b'a'..=b'f') => uuid = uuid << 4 | u128::from(byte - b'a' + 10),
                _ => return None,
            }
        }

        // Pad on the right, so that the order is lexicographic rather than numeric.
        let mut digits = [0; 8];
        digits.get_mut(..number.len())?.copy_from_slice(number);
        Some(Self([(uuid >> 64) as u64, uuid as u64, u64::from_be_bytes(digits)]))
    }
}

impl SortKey for AgentIdKey {
    fn of(text: &str) -> Self {
        Self::parse(text).unwrap_or(Self([0; 3]))
    }

    #[inline]
    fn order(&self, other: &Self) -> Option<Ordering> {
        let [a, b, c] = self.0;
        let [x, y, z] = other.0;
        (c != 0 && z != 0).then(|| (a, b, c).cmp(&(x, y, z)))
    }
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $rank:ty $(, $extra:ident)*) => {
        $(#[$doc])*
        #[derive(Clone)]
        pub struct $name(Arc<str>, $rank);

        /// Orders by the string. Keys of large tables often share one allocation, and are then equal without being
        /// read.
        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                let by_text = || if Arc::ptr_eq(&self.0, &other.0) { Ordering::Equal } else { self.0.cmp(&other.0) };
                self.1.order(&other.1).unwrap_or_else(by_text)
            }
        }

        impl PartialEq for $name {
            #[inline]
            fn eq(&self, other: &Self) -> bool {
                let by_text = || Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0;
                self.1.order(&other.1).map_or_else(by_text, Ordering::is_eq)
            }
        }

        impl Eq for $name {}

        impl Hash for $name {
            fn hash<H: Hasher>(&self, state: &mut H) {
                self.0.hash(state);
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// Wraps any string without validation. Use [`validate_id`] for input from a peer.
            pub fn new(value: impl Into<Arc<str>>) -> Self {
                let text = value.into();
                let rank = <$rank>::of(&text);
                Self(text, rank)
            }

            /// Returns the ID as a string.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// Converts this ID to its protobuf message.
            #[must_use]
            pub fn to_proto(&self) -> v1::$name {
                v1::$name { value: Some(self.0.to_string()) $(, $extra: None)* }
            }

            /// Validates this ID with [`validate_id`].
            ///
            /// # Errors
            /// The first rule that the ID violates.
            pub fn validate(&self) -> Result<(), IdError> {
                validate_id(&self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }

        impl From<&str> for $name {
            fn from(value: &str) -> Self {
                Self::new(value)
            }
        }

        impl From<String> for $name {
            fn from(value: String) -> Self {
                Self::new(value)
            }
        }

        impl From<&v1::$name> for $name {
            fn from(proto: &v1::$name) -> Self {
                Self::new(proto.value())
            }
        }

        impl From<v1::$name> for $name {
            fn from(proto: v1::$name) -> Self {
                Self::from(&proto)
            }
        }

        impl From<&$name> for v1::$name {
            fn from(id: &$name) -> Self {
                id.to_proto()
            }
        }

        impl From<$name> for v1::$name {
            fn from(id: $name) -> Self {
                id.to_proto()
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl PartialEq<str> for $name {
            fn eq(&self, other: &str) -> bool {
                &*self.0 == other
            }
        }

        impl PartialEq<&str> for $name {
            fn eq(&self, other: &&str) -> bool {
                &*self.0 == *other
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer).map(Self::from)
            }
        }
    };
}

id!(
    /// ID of a framework, assigned by the master or chosen by the framework.
    FrameworkId, ()
);
id!(
    /// ID of an agent, assigned by the master.
    AgentId, AgentIdKey
);
id!(
    /// ID of an offer, valid only under the leadership that made it.
    OfferId, ()
);
id!(
    /// ID of a task, chosen by its framework and unique within it.
    TaskId, ()
);
id!(
    /// ID of an executor, chosen by its framework and unique per agent.
    ExecutorId, ()
);
id!(
    /// ID of a top-level container, chosen by the agent. Does not include the parent of a nested container.
    ContainerId, (), parent
);
id!(
    /// ID of an operation for which its framework requested status updates.
    OperationId, ()
);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn id_rules() {
        for good in ["a", "j:t:n", "with.dots", "...", "ü", &"x".repeat(255), "a b"] {
            assert_eq!(validate_id(good), Ok(()), "{good}");
        }
        let cases = [
            ("", IdError::Empty),
            (".", IdError::Dots),
            ("..", IdError::Dots),
            ("a/b", IdError::Character('/')),
            ("a\\b", IdError::Character('\\')),
            ("a\nb", IdError::Character('\n')),
            ("a\u{7f}", IdError::Character('\u{7f}')),
        ];
        for (bad, error) in cases {
            assert_eq!(validate_id(bad), Err(error), "{bad:?}");
        }
        assert_eq!(validate_id(&"x".repeat(256)), Err(IdError::TooLong(256)));
        assert_eq!(validate_id(&"é".repeat(128)), Err(IdError::TooLong(256)), "bytes count, not characters");
    }

    #[test]
    fn ids_sort_like_their_strings_whether_or_not_they_are_shared() {
        let shared = TaskId::from("b");
        let others = [("a", Ordering::Greater), ("b", Ordering::Equal), ("ba", Ordering::Less)];
        for (other, expected) in others {
            assert_eq!(shared.cmp(&TaskId::from(other)), expected, "{other}");
        }
        assert_eq!(shared.cmp(&shared.clone()), Ordering::Equal);
    }

    #[test]
    fn ids_round_trip_through_protobuf_and_json() {
        let id = ContainerId::from("c-1");
        let proto = v1::ContainerId::from(&id);
        assert_eq!(proto.value(), "c-1");
        assert_eq!(ContainerId::from(proto), id);
        assert_eq!(id.to_string(), "c-1");
        assert_eq!(format!("{id:?}"), "ContainerId(c-1)");
        let text = serde_json::to_string(&id).unwrap();
        assert_eq!(serde_json::from_str::<ContainerId>(&text).unwrap(), id);
    }

    /// Master-assigned agent IDs and near misses, drawn from few digits so that many are similar.
    const AGENTS: &str =
        "[09af]0000000-0000-000[0a][-_]0000-00000000000[09afA]-[SO][129\\x00]{0,3}(1111111)?|[0a]{0,2}";

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]
        #[test]
        fn agent_ids_sort_like_their_strings(texts in prop::collection::vec(AGENTS, 24)) {
            for (one, other) in texts.iter().flat_map(|one| texts.iter().map(move |other| (one, other))) {
                let ids = (AgentId::from(one.as_str()), AgentId::from(other.as_str()));
                prop_assert_eq!((ids.0.cmp(&ids.1), ids.0 == ids.1), (one.cmp(other), one == other));
            }
        }
    }

    #[test]
    fn master_assigned_agent_ids_are_compared_by_their_sort_key() {
        let [nine, ten] =
            [9, 10].map(|number| AgentIdKey::of(&format!("5f0b6e1c-33a1-4f5f-9f2e-0c4b7a1d2e3f-S{number}")));
        assert_eq!(nine.order(&ten), Some(Ordering::Greater));
    }
}
