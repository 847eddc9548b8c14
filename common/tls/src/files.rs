//! Files of keys and tokens: readable only by their owner, and replaced atomically.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::Read;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use tepui_std_ext::fs::{AtomicWrite, ExistingTemp, parent_dir};

use crate::{Result, TlsError, random_id};

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Creates a directory if it is missing, and gives it mode 0700.
pub fn create_private_dir(path: &Path) -> Result<()> {
    fs::create_dir_all(path)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o700)))
        .map_err(|error| TlsError::io("create", path, error))
}

/// Replaces a file atomically and durably. It gets mode 0600, and missing parents get mode 0700.
pub fn write_private(path: &Path, content: &[u8]) -> Result<()> {
    // Renaming would replace a device such as /dev/stdout.
    if fs::metadata(path).is_ok_and(|found| !found.is_file()) || path.parent() == Some(Path::new("/dev")) {
        return Err(TlsError::invalid("path", "it is not a regular file").in_file(path));
    }

    let dir = parent_dir(path);
    let write_error = |error| TlsError::io("write", path, error);
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(write_error)?;

    AtomicWrite::new(path)
        .temp_path(dir.join(format!(".{}.tmp", random_id())))
        .existing_temp(ExistingTemp::Reject)
        .mode(0o600)
        .write(content)
        .map_err(write_error)
}

/// Reads up to 1 MiB of UTF-8, without a byte order mark and surrounding whitespace.
pub fn read_text(path: &Path) -> Result<String> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|error| TlsError::io("read", path, error))?;

    let reason = match std::str::from_utf8(&bytes) {
        _ if bytes.len() as u64 > MAX_FILE_BYTES => "it is larger than 1 MiB",
        Ok(text) if !text.contains('\0') => return Ok(trim(text).to_owned()),
        _ => "it is not UTF-8 text; save it as UTF-8",
    };
    Err(TlsError::invalid("file", reason).in_file(path))
}

pub(crate) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// Removes what editors and concatenation add to PEM text: indentation, byte order marks and joined boundaries.
pub fn normalize_pem(text: &str) -> String {
    let text = text.replace('\u{feff}', "").replace("----------", "-----\n-----");
    text.split(['\r', '\n']).map(trim).filter(|line| !line.is_empty()).flat_map(|line| [line, "\n"]).collect()
}
