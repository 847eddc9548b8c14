//! Release numbers, which servers, drivers and executors report so that an unfinished upgrade can be found.

use std::fmt;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// As in the `build_user` of `/version`. The upgrade tests make a later release by changing this text in an executable.
static BUILD_NAME: &str = concat!("tepui ", env!("CARGO_PKG_VERSION"));

/// A release of Tepui. A process that reports none is older than every one that does, as `None` is in an `Option`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Release {
    major: u32,
    minor: u32,
    patch: u32,
}

impl Release {
    /// Returns the release of this build.
    #[must_use]
    pub fn current() -> Self {
        Self::parse(BUILD_NAME).expect("Cargo has checked the package's version")
    }

    /// Parses a version such as `0.5.0`, with any suffix after `-` or `+`, or a build name such as `tepui 0.5.0`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let version = text.strip_prefix("tepui ").unwrap_or(text);
        let mut numbers = version.split(['-', '+']).next()?.split('.');

        let mut read_number = || numbers.next()?.parse().ok();
        let release = Self { major: read_number()?, minor: read_number()?, patch: read_number()? };
        numbers.next().is_none().then_some(release)
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

impl Serialize for Release {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Release {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?).ok_or_else(|| D::Error::custom("expected a release"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_ordered_by_their_numbers() {
        let ascending =
            ["", "0.4.0+no-dns", "tepui 0.5.0", "0.5.1-rc1", "0.10.0", "1.0.0"].map(Release::parse);
        assert!(ascending.is_sorted_by(|older, newer| older < newer), "{ascending:?}");
        assert_eq!(["0.5", "0.5.0.1", "a.b.c"].map(Release::parse), [None; 3]);
        assert_eq!(Release::current().to_string(), env!("CARGO_PKG_VERSION"));
    }
}
