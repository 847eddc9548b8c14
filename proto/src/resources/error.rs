//! Validation and parse errors for resources. All of them are client errors.

use crate::role::RoleError;

/// An invalid resource in a list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("resource {index} ('{name}') is invalid: {problem}")]
pub struct ResourceError {
    /// Its index in the list.
    pub index: usize,
    /// Its name, or an empty string if it has none.
    pub name: String,
    /// Why it is invalid.
    pub problem: Problem,
}

/// Why a resource is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Problem {
    /// The name is absent or empty.
    #[error("it has no name")]
    NoName,
    /// The type is absent, unknown, or TEXT.
    #[error("its type must be SCALAR, RANGES or SET")]
    NoType,
    /// The value field for its type is unset, or another value field is set.
    #[error("its value does not match its type")]
    WrongValue,
    /// The scalar is negative, infinite, NaN or too large.
    #[error("its scalar is negative, not finite or too large")]
    BadScalar,
    /// The scalar is positive but rounds to zero thousandths.
    #[error("its scalar is positive but below 0.0005")]
    TooSmall,
    /// The number of GPUs is fractional.
    #[error("gpus must be a whole number")]
    PartOfGpu,
    /// A range ends before it begins, or lacks a bound.
    #[error("a range ends before it begins")]
    BadRange,
    /// Ranges within one resource overlap.
    #[error("its ranges overlap")]
    OverlappingRanges,
    /// A set contains an item twice.
    #[error("its set has a duplicate")]
    DuplicateInSet,
    /// `role` or `reservation` is set together with `reservations`.
    #[error("it mixes 'role' or 'reservation' with 'reservations'")]
    TwoReservationForms,
    /// A role name is invalid.
    #[error("{0}")]
    BadRole(#[from] RoleError),
    /// A reservation is for the role `*`.
    #[error("it is reserved for '*'")]
    ReservedForNobody,
    /// A reservation has no type or no role.
    #[error("a reservation lacks its type or its role")]
    IncompleteReservation,
    /// A STATIC reservation refines another reservation.
    #[error("only the first reservation can be STATIC")]
    StaticRefinement,
    /// A refinement's role is not a descendant of the previous reservation's role.
    #[error("a refined reservation is not for a role below '{0}'")]
    NotASubrole(String),
    /// `reservation` sets a field that is valid only in `reservations`.
    #[error("'reservation' has a type or a role, which are only valid in 'reservations'")]
    MixedReservation,
    /// The disk source has an unknown type, or a path or mount that its type does not allow.
    #[error("its disk source has an unknown type, or a path or mount that its type does not allow")]
    BadDiskSource,
    /// A resource other than `disk` has `DiskInfo`.
    #[error("only disk can have DiskInfo")]
    NotADisk,
    /// The resource is shared but is not a persistent volume.
    #[error("only persistent volumes can be shared")]
    NotShareable,
}

/// Error from parsing a list of resources or attributes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// An item is not of the form `name:value`.
    #[error("'{0}' is not of the form name:value")]
    NoValue(String),
    /// An item's value cannot be parsed.
    #[error("'{item}': {problem}")]
    BadValue {
        /// The whole item.
        item: String,
        /// Why it cannot be parsed.
        problem: String,
    },
    /// The JSON form cannot be parsed.
    #[error("not a list of resources in JSON: {0}")]
    Json(String),
    /// The text parses, but a resource is invalid.
    #[error(transparent)]
    Invalid(#[from] ResourceError),
}
