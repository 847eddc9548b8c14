//! The `--file` flag: turns local files into the URIs with which agents fetch them from the masters.

pub(crate) use tepui_sdk::artifacts::LocalFile;
use tepui_sdk::artifacts::{self, check_names};
use tepui_sdk::operator::Client;
use tepui_sdk::v1::command_info::Uri;

use crate::output;

/// Files of at least this total size take long enough to be announced.
const ANNOUNCE_BYTES: u64 = 32 << 20;

/// Parses and checks the values of `--file`, without contacting a master.
pub(crate) fn parse_all(flags: &[String]) -> anyhow::Result<Vec<LocalFile>> {
    let files = flags.iter().map(|flag| LocalFile::parse(flag)).collect::<Result<Vec<_>, _>>()?;
    check_names(files.iter().map(|file| file.name.as_str()))?;
    Ok(files)
}

/// Stores the files on a majority of the masters, and returns their URIs in order.
pub(crate) async fn upload(client: &Client, files: &[LocalFile]) -> anyhow::Result<Vec<Uri>> {
    let bytes: u64 = files.iter().filter_map(|file| Some(file.path.metadata().ok()?.len())).sum();
    if bytes >= ANNOUNCE_BYTES {
        output::print_status(&format!("storing {} MiB on the masters", bytes >> 20));
    }
    Ok(artifacts::upload(client, files).await?)
}
