//! Internal ports: the range in which the processes of a stream, Spark, Flink or Dask job listen for each other.
//!
//! The range is not a resource. A process binds any free port in it, and tells its peers which.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

/// The variable in which an agent gives its tasks the range. Without it, the kernel chooses their ports.
pub const VARIABLE: &str = "TEPUI_INTERNAL_PORTS";

const MIN_PORT: u16 = 1_024;
/// Enough for the processes of a few jobs.
const MIN_PORTS: usize = 32;

/// A range of ports, written as `FIRST-LAST`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InternalPorts {
    first: u16,
    last: u16,
}

/// The text is not a usable range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected FIRST-LAST with at least {MIN_PORTS} ports from {MIN_PORT} up, such as 32001-32767")]
#[non_exhaustive]
pub struct InvalidPortRange;

impl InternalPorts {
    /// Between the ports that an agent offers by default and the ephemeral ports of Linux.
    pub const DEFAULT: Self = Self { first: 32_001, last: 32_767 };

    /// Returns the range, unless it is too small or has privileged ports.
    #[must_use]
    pub fn new(first: u16, last: u16) -> Option<Self> {
        (first >= MIN_PORT && (first..=last).len() >= MIN_PORTS).then_some(Self { first, last })
    }

    /// Returns the ports in ascending order.
    #[must_use]
    pub fn ports(self) -> RangeInclusive<u16> {
        self.first..=self.last
    }

    /// Returns every port once, from a random one on, so that a process rarely gets the address of one that has exited.
    pub fn candidates(self, random: u16) -> impl Iterator<Item = u16> {
        let start = self.first + random % (self.last - self.first + 1);
        (start..=self.last).chain(self.first..start)
    }
}

impl FromStr for InternalPorts {
    type Err = InvalidPortRange;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bounds = text.split_once('-');
        let range = bounds.and_then(|(first, last)| Self::new(first.parse().ok()?, last.parse().ok()?));
        range.ok_or(InvalidPortRange)
    }
}

impl fmt::Display for InternalPorts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.first, self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_usable_ranges_are_parsed() {
        assert_eq!(InternalPorts::DEFAULT.to_string().parse(), Ok(InternalPorts::DEFAULT));
        for text in ["", "32001", "32767-32001", "0-65535", "5000-5030", "60000-70000"] {
            assert_eq!(text.parse::<InternalPorts>(), Err(InvalidPortRange), "{text}");
        }
    }

    #[test]
    fn the_candidates_cover_the_range_from_any_start() {
        let range = InternalPorts::new(65_500, 65_535).unwrap();
        for random in [0, 35, 36, u16::MAX] {
            let mut ports: Vec<_> = range.candidates(random).collect();
            ports.sort_unstable();
            assert!(ports.into_iter().eq(range.ports()));
        }
    }
}
