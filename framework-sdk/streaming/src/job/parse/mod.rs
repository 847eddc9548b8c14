//! Job file parsing: typed access to TOML tables, validation rules and limits, units, and key overrides.

pub(super) mod edit;
pub(super) mod inputs;
pub(super) mod section;
pub(super) mod units;
pub(super) mod validate;
