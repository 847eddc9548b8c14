//! Input discovery: turns the path of a file, directory or S3 prefix into a file source, and detects its format.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use super::{SampleError, quote, resolve, resolve_parent};
use crate::connectors::source::SourceError;
use crate::connectors::source::files::{is_table_error, select_files};
use crate::connectors::source::format::{SniffOptions, classify, sniff};
use crate::language::job::{Directory, FileFormat, Inputs};

/// Number of lines from which the format of a text file is detected.
const DETECTION_LINES: u64 = 200;

/// Returns a source with a format that reads `input`. `base` is the directory of the job file.
pub(super) fn locate_input(input: &Path, base: &Path) -> Result<Directory, SampleError> {
    let plain = match input.to_str().filter(|text| text.starts_with("s3://")) {
        Some(uri) => locate_uri(uri)?,
        None if resolve(input)?.is_dir() => Directory { path: resolve(input)?, ..Directory::default() },
        None => {
            Directory { path: resolve_parent(input)?, include: include_only(input), ..Directory::default() }
        }
    };

    let (mut dir, files) = if plain.include.is_empty() {
        search_directory(plain, base)?
    } else {
        let dir = plain;
        if dir.include[0].starts_with(['.', '_']) {
            let detail = "a job skips files whose names start with `.` or `_`; rename it";
            return Err(SourceError::invalid(&dir.include[0], detail).into());
        }
        let files = select_files(&dir)?;
        (dir, files)
    };

    dir.format = files.iter().find_map(|name| classify(name).format);
    if dir.format.is_some() {
        return Ok(dir);
    }

    let has_content =
        |name: &&String| !matches!(dir.location().open_input(name).and_then(|file| file.size()), Ok(0));
    let first = files.iter().find(has_content).ok_or_else(|| SampleError::NoData(input.to_owned()))?;
    let format = detect_format(&dir, first)?;

    // These formats select files by their extension only.
    if dir.include.is_empty() && matches!(format, FileFormat::Csv | FileFormat::Parquet) {
        let pattern = |name: &String| match Path::new(classify(name).unrotated).extension() {
            Some(extension) => format!("*.{}", extension.display()),
            None => "*".to_owned(),
        };
        dir.include.extend(files.iter().map(pattern).collect::<BTreeSet<_>>());
    }
    Ok(Directory { format: Some(format), ..dir })
}

fn include_only(file: &Path) -> Vec<String> {
    vec![file.file_name().unwrap_or_default().to_string_lossy().into_owned()]
}

/// Returns a source for a prefix or an object. Its endpoint and credentials come from the environment.
fn locate_uri(uri: &str) -> Result<Directory, SampleError> {
    let text = format!("source = {{ kind = 'files', path = {}, columns = [{{ name = 'a' }}] }}", quote(uri));
    let dir = Inputs::from_toml_str(&text)?.source.directory().cloned().expect("the kind is `files`");
    let failed = |source| SampleError::Access { path: uri.into(), source };
    if let Some(bucket) = &dir.bucket {
        bucket
            .client()
            .check_access(&dir.path)
            .map_err(|failure| failed(io::Error::other(failure.message)))?;
    }

    let key = uri.rsplit_once('/').filter(|(parent, name)| *parent != "s3:/" && !name.is_empty());
    let Some((parent, name)) = key else { return Ok(dir) };
    let object = Directory { path: parent.into(), include: include_only(&dir.path), ..dir.clone() };

    // Credentials that are limited to a prefix may not read the key of its name, so that is tried last.
    if search_directory(dir.clone(), Path::new("/")).is_ok() {
        return Ok(dir);
    }
    match object.location().open_input(name) {
        Ok(_) => Ok(object),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(dir),
        Err(error) => Err(failed(error)),
    }
}

/// Returns the first selection that finds files. It prefers names that show a format, and the directory itself.
fn search_directory(plain: Directory, base: &Path) -> Result<(Directory, Vec<String>), SourceError> {
    // The subdirectories of the job's own directory hold the output of other jobs.
    for recursive in [false, !base.starts_with(&plain.path)] {
        for format in [None, Some(FileFormat::Parquet), Some(FileFormat::JsonLines)] {
            let dir = Directory { format, recursive, ..plain.clone() };
            match select_files(&dir) {
                Ok(files) => return Ok((dir, files)),
                Err(error) if is_table_error(&error) => return Err(error),
                Err(_) => {}
            }
        }
    }
    select_files(&plain).map(|files| (plain, files))
}

fn detect_format(dir: &Directory, name: &str) -> Result<FileFormat, SourceError> {
    let mut magic = [0; 4];
    if dir.location().open_input(name).and_then(|mut file| file.read_exact(&mut magic)).is_ok()
        && &magic == b"PAR1"
    {
        return Ok(FileFormat::Parquet);
    }

    let read_as = |format| {
        sniff(&Directory { format: Some(format), ..dir.clone() }, name, SniffOptions::new(DETECTION_LINES))
    };
    if read_as(FileFormat::JsonLines).is_ok_and(|json| json.rows.len() as u64 > json.malformed) {
        return Ok(FileFormat::JsonLines);
    }

    let table = read_as(FileFormat::Csv)?;
    // Each line of a log may have a comma in its timestamp.
    let is_log = classify(name).unrotated.to_lowercase().ends_with(".log");
    let is_table = !is_log && table.names.len() > 1 && !table.rows.is_empty() && table.malformed == 0;
    Ok(if is_table { FileFormat::Csv } else { FileFormat::Lines })
}
