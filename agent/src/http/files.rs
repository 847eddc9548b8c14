//! The `/files/*` endpoints. They serve sandboxes by virtual path
//! (`/frameworks/<framework>/executors/<executor>/runs/<container or latest>/…`) or by the directory shown in `/state`,
//! and the agent's log as `/slave/log`.

pub(super) mod follow;
pub(super) mod sandbox_api;
pub(super) mod sandbox_fs;
pub(super) mod virtual_path;

use std::fs::Metadata;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue};
use axum::response::Response;
use serde_json::{Map, Value, json};
use tokio::io::AsyncReadExt;
use tokio_util::io::ReaderStream;

use self::sandbox_fs::{DirListing, FileKind};
use super::error::HttpError;
use super::query::Query;
use super::{AppState, json, snapshot};

pub(super) use self::sandbox_fs::{DirEntry, FileRange};

/// Maximum length of one read: 16 pages, as in Mesos.
pub(super) const MAX_READ_BYTES: u64 = 64 << 10;
/// Virtual path of the agent's log.
pub(super) const LOG_PATH: &str = "/slave/log";

pub(super) async fn read(app: &Arc<AppState>, query: &Query) -> Result<Response, HttpError> {
    let path = query.required("path")?;
    let offset: i64 = query.number("offset")?.unwrap_or(-1);
    let length: i64 = query.number("length")?.unwrap_or(-1);
    let (-1.., -1..) = (offset, length) else {
        let name = if offset < -1 { "offset" } else { "length" };
        return Err(HttpError::bad_request(format!("'{name}' is negative")));
    };
    // An offset of -1 requests only the size.
    let start = u64::try_from(offset).ok();
    let length = u64::try_from(length).unwrap_or(MAX_READ_BYTES).min(MAX_READ_BYTES);
    let length = if start.is_some() { length } else { 0 };
    let range = read_range(app, path, start.unwrap_or(0), length).await?;
    let value = json!({
        "data": String::from_utf8_lossy(&range.data),
        // An offset past the end is clamped to the size.
        "offset": start.unwrap_or(range.size).min(range.size),
    });
    Ok(json(&value, query))
}

pub(super) async fn browse(app: &Arc<AppState>, query: &Query) -> Result<Response, HttpError> {
    let path = query.required("path")?;
    let DirListing { entries, is_complete } = list_dir(app, path).await?;
    let list: Vec<Value> = entries
        .into_iter()
        .map(|DirEntry { path, metadata }| {
            json!({
                "path": path,
                "size": metadata.len(),
                "nlink": metadata.nlink(),
                "mtime": metadata.mtime(),
                "mode": format_mode(&metadata),
                "uid": metadata.uid().to_string(),
                "gid": metadata.gid().to_string(),
            })
        })
        .collect();
    let mut response = json(&list.into(), query);
    if !is_complete {
        let value = HeaderValue::from_static("the directory has more entries than are listed");
        response.headers_mut().insert(HeaderName::from_static("tepui-warning"), value);
    }
    Ok(response)
}

pub(super) async fn download(app: &Arc<AppState>, query: &Query) -> Result<Response, HttpError> {
    let target = virtual_path::resolve(app, query.required("path")?).await?;
    let opened = run_blocking(move || sandbox_fs::open(&target, FileKind::File)).await?;
    let name = opened.path.file_name().and_then(|name| name.to_str()).unwrap_or("file");
    let name: String = name.chars().filter(|c| c.is_ascii_graphic() && !"\"\\".contains(*c)).collect();
    // Send only this length: the file may grow, and `Content-Length` is already fixed.
    let length = opened.metadata.len();
    let stream = ReaderStream::new(tokio::fs::File::from_std(opened.file).take(length));
    let mut response = Response::new(Body::from_stream(stream));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(CONTENT_LENGTH, HeaderValue::from(length));
    if let Ok(value) = HeaderValue::from_str(&format!("attachment; filename=\"{name}\"")) {
        headers.insert(CONTENT_DISPOSITION, value);
    }
    Ok(response)
}

/// Handles `/files/debug`: the map of virtual paths to real paths.
pub(super) async fn debug(app: &Arc<AppState>, query: &Query) -> Result<Response, HttpError> {
    let snapshot = snapshot::take(app).await?;
    let mut paths = Map::new();
    if let Some(path) = &app.settings.log_file {
        paths.insert(LOG_PATH.to_owned(), json!(path.display().to_string()));
    }
    for (framework, executor) in snapshot.executors().chain(snapshot.completed_executors()) {
        let directory = json!(executor.directory.display().to_string());
        let runs = format!("/frameworks/{}/executors/{}/runs", framework.id, executor.id());
        paths.insert(format!("{runs}/{}", executor.container_id), directory.clone());
        if let Some(path) = directory.as_str() {
            paths.insert(path.to_owned(), directory.clone());
        }
    }
    Ok(json(&paths.into(), query))
}

/// Reads a range of a file. The result is shorter or empty past the end.
pub(super) async fn read_range(
    app: &Arc<AppState>,
    path: &str,
    offset: u64,
    length: u64,
) -> Result<FileRange, HttpError> {
    let target = virtual_path::resolve(app, path).await?;
    run_blocking(move || sandbox_fs::read(&target, offset, length)).await
}

/// Lists a directory. Entry paths start with the path that the client gave.
pub(super) async fn list(app: &Arc<AppState>, path: &str) -> Result<Vec<DirEntry>, HttpError> {
    list_dir(app, path).await.map(|listing| listing.entries)
}

async fn list_dir(app: &Arc<AppState>, path: &str) -> Result<DirListing, HttpError> {
    let target = virtual_path::resolve(app, path).await?;
    let name = path.to_owned();
    run_blocking(move || sandbox_fs::list(&target, &name)).await
}

/// Runs disk I/O on a blocking thread.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, HttpError> + Send + 'static,
) -> Result<T, HttpError> {
    tokio::task::spawn_blocking(work).await.map_err(|_| HttpError::unavailable())?
}

/// Formats a file mode as `ls -l` does.
fn format_mode(metadata: &Metadata) -> String {
    let kind = metadata.file_type();
    let kind = match () {
        () if kind.is_dir() => 'd',
        () if kind.is_symlink() => 'l',
        () if kind.is_fifo() => 'p',
        () if kind.is_socket() => 's',
        () if kind.is_block_device() => 'b',
        () if kind.is_char_device() => 'c',
        () => '-',
    };
    let bits = metadata.mode();
    let letters = "rwxrwxrwx".chars().enumerate();
    std::iter::once(kind)
        .chain(letters.map(|(index, letter)| if bits & (0o400 >> index) != 0 { letter } else { '-' }))
        .collect()
}
