//! Vector clock of the data directories: the highest commit serial that each is known to have made durable.
//!
//! Every stored vote or entry raises a directory's serial. So a replica whose own serial is below the one that a peer
//! knows has lost writes, whatever its role was.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::membership::record::Incarnation;

/// More than a cluster has members.
const MAX_SERIALS: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SerialVector(BTreeMap<Incarnation, u64>);

impl SerialVector {
    /// Returns 0 for an unknown directory.
    pub(crate) fn get(&self, incarnation: Incarnation) -> u64 {
        self.0.get(&incarnation).copied().unwrap_or(0)
    }

    pub(crate) fn with(mut self, incarnation: Incarnation, serial: u64) -> Self {
        self.0.insert(incarnation, serial);
        self
    }

    /// Returns the higher serial of each of `members`.
    pub(crate) fn merge(&self, other: &Self, members: &[Incarnation]) -> Self {
        Self(members.iter().map(|member| (*member, self.get(*member).max(other.get(*member)))).collect())
    }

    pub(crate) fn to_header(&self) -> String {
        let pairs: Vec<_> =
            self.0.iter().map(|(incarnation, serial)| format!("{incarnation}={serial}")).collect();
        pairs.join(",")
    }

    /// Skips malformed pairs, which prove nothing.
    pub(crate) fn from_header(text: &str) -> Self {
        let pairs = text.split(',').take(MAX_SERIALS).filter_map(|pair| {
            let (incarnation, serial) = pair.split_once('=')?;
            Some((incarnation.parse().ok()?, serial.parse().ok()?))
        });
        Self(pairs.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merge_never_lowers_a_serial_and_forgets_former_members() {
        let members = ["a", "b"].map(|text| text.parse().unwrap());
        let known = SerialVector::from_header("a=7,b=2,c=9");

        let merged = known.merge(&SerialVector::from_header("a=3,,x=1,b=5,d=1,e"), &members);

        assert_eq!(merged, SerialVector::from_header("a=7,b=5"));
        assert_eq!(SerialVector::from_header(&merged.to_header()), merged);
    }
}
