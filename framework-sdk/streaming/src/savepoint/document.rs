//! `savepoint.json`. It is written last, so a folder without it is none, whatever else is in it.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use super::SavepointError;
use crate::files::{Disk, FileFault, hex_sha256};
use crate::place::Place;
use crate::register::Register;

/// Version of the file. Raised with that of the register, which is a part of it.
const FORMAT: u32 = 2;
const FILE: &str = "savepoint.json";

/// The file as it is written. The checksum is over the text of `savepoint`, so that nothing in it changes unnoticed.
#[derive(Serialize, Deserialize)]
struct Sealed {
    format: u32,
    sha256: String,
    savepoint: Box<RawValue>,
}

/// A job as it was after one of its batches.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Document {
    /// Wall clock, milliseconds since 1970.
    pub(super) taken_at: i64,
    /// The TOML that the job was made from.
    pub(super) description: String,
    /// Name, topology, position, watermark and state of the job, and the number of its batch. Nothing is planned, and nothing to be published.
    pub(super) register: Register,
}

impl Document {
    pub(super) fn write(&self, disk: Disk, folder: &Path) -> Result<(), FileFault> {
        let savepoint = to_raw_value(self).expect("plain data with text keys always has a JSON form");
        let sha256 = hex_sha256(savepoint.get().as_bytes());
        let text = serde_json::to_vec(&Sealed { format: FORMAT, sha256, savepoint })
            .expect("plain data with text keys always has a JSON form");
        disk.write_new(&Place::local(folder), FILE, &text).map(drop)
    }

    pub(super) fn read(folder: &Path) -> Result<Self, SavepointError> {
        let path = folder.join(FILE);
        let foreign = |error: serde_json::Error| SavepointError::Foreign {
            path: path.clone(),
            detail: error.to_string(),
        };
        let text = fs::read(&path).map_err(FileFault::io("read", &path))?;
        let sealed: Sealed = serde_json::from_slice(&text).map_err(foreign)?;
        if !(1..=FORMAT).contains(&sealed.format) {
            return Err(SavepointError::UnknownFormat { path, found: sealed.format });
        }
        if hex_sha256(sealed.savepoint.get().as_bytes()) != sealed.sha256 {
            return Err(FileFault::corrupt(&path, "its SHA-256 differs").into());
        }
        serde_json::from_str(sealed.savepoint.get()).map_err(foreign)
    }
}
