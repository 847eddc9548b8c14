//! Probe message: a member's health report, padded to test the path with large packets. The response has the same form.

use super::wire::{Message, decode_versioned, encode_versioned};
use crate::codec::CodecError;
use crate::health::peer::HealthReport;

pub(super) const MAX_PROBE_BYTES: usize = 16 << 10;

pub(super) struct Probe {
    pub(super) report: HealthReport,
    pub(super) padding: usize,
}

impl Message for Probe {
    fn encode(&self) -> Vec<u8> {
        // A string is copied in one piece, unlike a sequence of bytes.
        encode_versioned(&(&self.report, " ".repeat(self.padding)))
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let (report, padding): (HealthReport, String) = decode_versioned(bytes)?;
        Ok(Probe { report, padding: padding.len() })
    }
}
