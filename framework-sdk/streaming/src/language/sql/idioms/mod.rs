//! PostgreSQL's idioms that a job has no operator for. Each is rewritten to a form that it has.
//!
//! ```text
//! distinct_on.rs  DISTINCT ON with ORDER BY → row_number() = 1
//! rows.rs         (a, b) < (c, d)           → comparisons of the fields
//! values.rs       JOIN (VALUES …)           → unnest and CASE
//! ```

pub(super) mod distinct_on;
mod rows;
pub(super) mod values;
