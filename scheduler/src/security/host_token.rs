//! IDs of host tokens: the administrator's tokens that `tepui cluster` leaves on the masters' hosts.
//!
//! An ID is a marker, a digest of the master's API address and random digits, so it can be found when the host is gone.

pub(crate) const MARKER: &str = "ad00";
const DIGEST_DIGITS: usize = 5;

/// Returns how the IDs of the tokens of the master at this API address begin.
pub fn id_prefix(master: &str) -> String {
    let mut digest = hex::encode(tepui_tls::digest(master.as_bytes()));
    digest.truncate(DIGEST_DIGITS);
    format!("{MARKER}{digest}")
}
