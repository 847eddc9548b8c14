//! Layer 1, values and the job language: what a job says, parsed and validated.
//!
//! ```text
//! value.rs, time.rs   column types and values; timestamps
//! job/                TOML → validated job; job/expr/ has the expressions and the functions, which SQL shares
//! sql/                SQL → the operators of a job
//! ```

pub mod job;
pub mod sql;
pub(crate) mod time;
pub mod value;
