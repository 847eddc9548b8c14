//! File endpoints of a master (`/files/*`, LIST_FILES and READ_FILE): serve its log file, if it has one, under the
//! virtual path `/master/log`.
//!
//! No other file is accessible, whatever path is requested.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use hyper::StatusCode;
use hyper::header::{CONTENT_DISPOSITION, CONTENT_TYPE, HeaderValue};
use serde_json::json;
use tepui_proto::plain::parameter;
use tepui_proto::v1::master::{call, response};
use tepui_proto::v1::{FileInfo, TimeInfo};
use tokio_util::io::ReaderStream;

use crate::http::App;
use crate::http::legacy::codec;
use crate::http::response::error::HttpError;
use crate::http::route::FileEndpoint;

/// Virtual path of the log file.
const LOG_PATH: &str = "/master/log";
/// Maximum size of one read: 16 pages, as in Mesos.
const MAX_READ_BYTES: u64 = 64 << 10;

/// Handles one request to `/files/*`.
pub(crate) async fn handle(
    app: &App,
    endpoint: FileEndpoint,
    request: Request,
) -> Result<Response, HttpError> {
    let query = request.uri().query();
    if endpoint == FileEndpoint::Debug {
        let paths = app.info.log_file.iter().map(|path| (LOG_PATH, path.display().to_string()));
        let paths: std::collections::BTreeMap<_, _> = paths.collect();
        return Ok(codec::json_response(query, codec::to_json(&paths)));
    }
    let Some(path) = parameter(query, "path").filter(|path| !path.is_empty()) else {
        return Err(HttpError::bad_request("expecting 'path=value' in query"));
    };
    let file = resolve(app, &path)?;
    match endpoint {
        FileEndpoint::Browse => {
            let info = run_blocking(move || read_file_info(&file)).await?;
            let mtime = info.mtime.as_ref().and_then(|time| time.nanoseconds).unwrap_or_default();
            let entry = json!({
                "path": info.path(),
                "nlink": info.nlink(),
                "size": info.size(),
                "mtime": mtime / 1_000_000_000,
                "mode": format_mode(info.mode()),
                "uid": info.uid(),
                "gid": info.gid(),
            });
            Ok(codec::json_response(query, codec::to_json(&[entry])))
        }
        FileEndpoint::Read => {
            let number = |name: &'static str| match parameter(query, name) {
                Some(text) => match text.parse::<i64>() {
                    Ok(number) if number >= -1 => Ok(Some(number)),
                    _ => Err(HttpError::bad_request(format!("'{name}' must be an integer of at least -1"))),
                },
                None => Ok(None),
            };
            // A missing offset, or -1, requests only the file size.
            let offset = number("offset")?.and_then(|offset| u64::try_from(offset).ok());
            let length = number("length")?.and_then(|length| u64::try_from(length).ok());
            let length = if offset.is_some() { length.unwrap_or(MAX_READ_BYTES) } else { 0 };
            let (size, data) = run_blocking(move || read_range(&file, offset.unwrap_or(0), length)).await?;
            let response = json!({
                "data": String::from_utf8_lossy(&data),
                "offset": offset.map_or(size, |offset| offset.min(size)),
            });
            Ok(codec::json_response(query, codec::to_json(&response)))
        }
        FileEndpoint::Download | FileEndpoint::Debug => {
            let name = file.file_name().and_then(|name| name.to_str()).unwrap_or("log").to_owned();
            let open = run_blocking(move || File::open(&file)).await?;
            let stream = ReaderStream::new(tokio::fs::File::from_std(open));
            let mut response = Response::new(Body::from_stream(stream));
            let headers = response.headers_mut();
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
            let name: String =
                name.chars().filter(|ch| ch.is_ascii_graphic() && !"\"\\".contains(*ch)).collect();
            if let Ok(value) = HeaderValue::from_str(&format!("attachment; filename=\"{name}\"")) {
                headers.insert(CONTENT_DISPOSITION, value);
            }
            Ok(response)
        }
    }
}

/// Handles LIST_FILES.
pub(crate) async fn list(app: &App, call: &call::ListFiles) -> Result<response::ListFiles, HttpError> {
    let file = resolve(app, call.path())?;
    Ok(response::ListFiles { file_infos: vec![run_blocking(move || read_file_info(&file)).await?] })
}

/// Handles READ_FILE.
pub(crate) async fn read(app: &App, call: &call::ReadFile) -> Result<response::ReadFile, HttpError> {
    let file = resolve(app, call.path())?;
    let (offset, length) = (call.offset(), call.length.unwrap_or(MAX_READ_BYTES));
    let (size, data) = run_blocking(move || read_range(&file, offset, length)).await?;
    Ok(response::ReadFile { size: Some(size), data: Some(data.into()) })
}

fn resolve(app: &App, path: &str) -> Result<PathBuf, HttpError> {
    let unknown = || HttpError::new(StatusCode::NOT_FOUND, format!("no such file: {path}"));
    if path.trim_end_matches('/') != LOG_PATH {
        return Err(unknown());
    }
    app.info.log_file.clone().ok_or_else(unknown)
}

/// Runs disk I/O on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, HttpError> {
    let failed =
        |error: String| HttpError::new(StatusCode::NOT_FOUND, format!("failed to read {LOG_PATH}: {error}"));
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result.map_err(|error| failed(error.to_string())),
        Err(error) => Err(failed(error.to_string())),
    }
}

fn read_file_info(file: &Path) -> io::Result<FileInfo> {
    let metadata = std::fs::metadata(file)?;
    let nanoseconds = metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec());
    Ok(FileInfo {
        path: Some(LOG_PATH.to_owned()),
        nlink: i32::try_from(metadata.nlink()).ok(),
        size: Some(metadata.len()),
        mtime: Some(TimeInfo { nanoseconds: Some(nanoseconds) }),
        mode: Some(metadata.mode()),
        uid: Some(metadata.uid().to_string()),
        gid: Some(metadata.gid().to_string()),
    })
}

/// Formats a file mode as `ls -l` does.
fn format_mode(mode: u32) -> String {
    let bits = (0..9).rev().zip("rwxrwxrwx".chars());
    std::iter::once('-')
        .chain(bits.map(|(bit, letter)| if mode >> bit & 1 == 1 { letter } else { '-' }))
        .collect()
}

/// Returns the size of a file and a range of its bytes, which is empty past the end of the file.
fn read_range(path: &Path, offset: u64, length: u64) -> io::Result<(u64, Vec<u8>)> {
    let mut file = File::open(path)?;
    let size = file.metadata()?.len();
    let mut data = Vec::new();
    if offset < size && length > 0 {
        file.seek(SeekFrom::Start(offset))?;
        file.take(length.min(MAX_READ_BYTES)).read_to_end(&mut data)?;
    }
    Ok((size, data))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_formatted_like_ls() {
        assert_eq!(format_mode(0o100_644), "-rw-r--r--");
        assert_eq!(format_mode(0o750), "-rwxr-x---");
    }
}
