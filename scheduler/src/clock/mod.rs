//! Agreed time: each master compares the voters' clocks, and the leader passes the result on in its responses.
//!
//! ```text
//! agreement   the rule            survey   measurements            skews   whose clock is wrong
//! ```

mod agreement;
mod skews;
mod survey;

pub(crate) use skews::ClockSkews;
pub(crate) use survey::{HOST_TIME_HEADER, keep_time};
