//! Resource arithmetic on a normalized collection, shared by masters, agents and frameworks.
//!
//! Covers resource identity (`Identity`), fixed-point scalars, coalesced ranges, sets, validation of input from peers,
//! and the text format of flags. It does not track allocations.
//!
//! ```text
//! [v1::Resource] --from_proto (rules)--> Resources { Identity → Amount } --to_proto--> [v1::Resource]
//!  "cpus:4;mem:1024" --parse-----------^                                 --Display--> "cpus:4;mem:1024"
//! ```

mod amount;
mod collection;
mod convert;
mod dynamic;
mod endpoint;
mod error;
mod identity;
mod millis;
#[cfg(test)]
mod property_tests;
mod ranges;
mod text;

pub use amount::Amount;
pub use collection::Resources;
pub use convert::ReservationFormat;
pub use dynamic::{apply_dynamic, base, without_volume};
pub use endpoint::{both_forms, one_form};
pub use error::{Problem, ResourceError, TextError};
pub use identity::{Identity, Reservation, ReservationKind, ValueKind};
pub use millis::Millis;
pub use ranges::Ranges;
pub use text::parse_attributes;

// Names from release 0.1.0.
#[deprecated(note = "renamed to `apply_dynamic`")]
pub use dynamic::apply_dynamic as apply_made;
