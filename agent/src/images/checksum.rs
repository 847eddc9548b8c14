//! Checksum of an unpacked image: the names, modes, owners, link targets and contents of its files. Blocking.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crc32c::Crc32cWriter;
use rustix::io::Errno;
use tepui_std_ext::fs::AtomicWrite;

const FILE_NAME: &str = "checksum";
const BUFFER_BYTES: usize = 64 << 10;

/// Stores the checksum in the image's directory.
pub(super) fn record(image_dir: &Path) -> io::Result<()> {
    AtomicWrite::new(&image_dir.join(FILE_NAME)).write(compute(image_dir)?.as_bytes())
}

/// Returns whether the image differs from its checksum. An image that has none gets one.
pub(super) fn is_corrupt(image_dir: &Path) -> io::Result<bool> {
    let differs = match fs::read(image_dir.join(FILE_NAME)) {
        Ok(recorded) => compute(image_dir).map(|computed| computed.as_bytes() != recorded),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(record(image_dir).is_err_and(|error| shows_corruption(&error)));
        }
        Err(error) => Err(error),
    };
    differs.or_else(|error| if shows_corruption(&error) { Ok(true) } else { Err(error) })
}

fn shows_corruption(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOENT | Errno::NOTDIR | Errno::IO | Errno::UCLEAN | Errno::BADMSG)
    )
}

fn compute(image_dir: &Path) -> io::Result<String> {
    let mut checksum = Crc32cWriter::new(io::sink());
    // An image can have any number of hard links to a large file.
    let mut read_inodes = BTreeSet::new();

    let mut pending = vec![image_dir.join("config"), image_dir.join("root")];
    while let Some(path) = pending.pop() {
        let metadata = path.symlink_metadata()?;
        checksum.write_all(path.file_name().unwrap_or_default().as_bytes())?;
        write!(checksum, "/{}/{}/{}/", metadata.mode(), metadata.uid(), metadata.gid())?;

        if metadata.is_dir() {
            let children = fs::read_dir(&path)?.map(|entry| Ok(entry?.path()));
            pending.extend(children.collect::<io::Result<BTreeSet<_>>>()?);
        } else if metadata.is_symlink() {
            checksum.write_all(fs::read_link(&path)?.as_os_str().as_bytes())?;
        } else if metadata.is_file() && read_inodes.insert(metadata.ino()) {
            io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, File::open(&path)?), &mut checksum)?;
        }
    }
    Ok(format!("{:08x}", checksum.crc32c()))
}
