//! The policy for denied access: a wrong password, a revoked privilege, or a certificate that is not accepted.
//!
//! Credentials change while a stream runs, and are corrected outside its job file. So a stream on a cluster stalls,
//! with its receivers open, and reads them again for each attempt. A command reports the error to its user instead.

use tepui_proto::stream_status::JOB_VARIABLE;

/// Returns whether this process retries after a denial, as the driver and the executors on a cluster do.
pub(super) fn retries_denials() -> bool {
    std::env::var_os(JOB_VARIABLE).is_some()
}
