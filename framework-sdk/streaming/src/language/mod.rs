//! Layer 1, values and the job language: what a job says, parsed and validated.
//!
//! ```text
//! value.rs, time.rs   column types and values; timestamps
//! job/                TOML → validated job; job/expr/ has the expressions and the functions, which SQL shares
//! sql/                SQL → the operators of a job
//! digest.rs           SHA-256
//! ```

pub(crate) mod digest;
pub mod job;
pub mod sql;
pub(crate) mod time;
pub mod value;
