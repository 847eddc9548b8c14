//! Uploads: turns local files into the URIs with which agents fetch them from the masters.

use std::fs::File;
use std::io::Read;

use tepui_sdk::artifacts::{self, LocalFile, check_names};
use tepui_sdk::v1::command_info::Uri;

use crate::error::{Result, require};
use crate::foreign_files::describe_directives;
use crate::requester::{Notices, Requester};

/// Files of at least this total size take long enough to be announced.
const ANNOUNCE_BYTES: u64 = 32 << 20;
/// Covers a script's `#!` line and the comments below it.
const MAX_HEAD_BYTES: u64 = 4 << 10;
/// The length of `artifacts` in a stream file.
const MAX_STREAM_FILES: usize = 64;

/// Parses and checks the values of `--file`, without contacting a master. A directory becomes one archive.
pub fn parse_all(flags: &[String], notices: &Notices) -> Result<Vec<LocalFile>> {
    let files = flags.iter().map(|flag| LocalFile::parse_or_pack(flag)).collect::<Result<Vec<_>, _>>()?;
    check(files, notices)
}

/// Like [`parse_all`], but a directory stands for its files, because the paths of a stream name single uploads.
pub fn parse_for_stream(flags: &[String], notices: &Notices) -> Result<Vec<LocalFile>> {
    let mut files = Vec::new();
    for flag in flags {
        files.extend(LocalFile::parse_or_list(flag)?);
    }

    require!(
        files.len() <= MAX_STREAM_FILES,
        Invalid,
        "--file names {} files, and a stream takes at most {MAX_STREAM_FILES}; name only those that it reads",
        files.len()
    );
    check(files, notices)
}

fn check(files: Vec<LocalFile>, notices: &Notices) -> Result<Vec<LocalFile>> {
    check_names(files.iter().map(|file| file.name.as_str()))?;

    for file in &files {
        warn_of_script(file, notices);
    }
    Ok(files)
}

fn warn_of_script(file: &LocalFile, notices: &Notices) {
    // The upload reports a file that cannot be read.
    let mut start = Vec::new();
    if File::open(&file.path).and_then(|file| file.take(MAX_HEAD_BYTES).read_to_end(&mut start)).is_err() {
        return;
    }

    // Only a warning: the script still works if the command names its interpreter, as in `python3 job.py`.
    let line = start.split(|byte| *byte == b'\n').next().unwrap_or_default();
    if line.starts_with(b"#!") && line.ends_with(b"\r") {
        notices.warn(&format!(
            "the script {:?} has Windows line ends (CRLF), so it cannot start by itself; convert it with `dos2unix`",
            file.name
        ));
    }
    if let Some(warning) = describe_directives(&file.name, &String::from_utf8_lossy(&start)) {
        notices.warn(&warning);
    }
}

/// Stores the files on a majority of the masters, and returns their URIs in order.
pub async fn upload(requester: &Requester, files: &[LocalFile]) -> Result<Vec<Uri>> {
    let bytes: u64 = files.iter().filter_map(|file| Some(file.path.metadata().ok()?.len())).sum();
    if bytes >= ANNOUNCE_BYTES {
        requester.notices.inform(&format!("storing {} MiB on the masters", bytes >> 20));
    }
    Ok(artifacts::upload(&requester.client, files).await?)
}
