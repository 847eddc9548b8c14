//! The framework behind `tepui job`: job files, the Marathon import, and the driver process with its client. The
//! scheduling decisions are in `tepui-jobs-core`.

pub mod driver;
pub mod job_file;
pub mod marathon;
