//! Service probes: how a waiting driver checks that its host reaches the server or directory of a connector.

use std::path::PathBuf;

use crate::storage::StorageLocation;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ServiceProbe {
    /// Any one of these addresses must accept a connection.
    Connect(Vec<String>),
    /// A write to this directory must return.
    Write(PathBuf),
    Read(PathBuf),
    /// Only the errors of requests count.
    Errors,
}

impl ServiceProbe {
    pub(crate) fn of_location(location: StorageLocation, probe: fn(PathBuf) -> Self) -> Self {
        if location.is_directory() { probe(location.path) } else { Self::Errors }
    }

    pub(super) fn of_brokers(list: &str) -> Self {
        Self::Connect(list.split(',').map(|broker| broker.trim().to_owned()).collect())
    }
}
