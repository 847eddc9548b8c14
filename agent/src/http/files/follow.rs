//! Follows a container's output, like `tail -f`: streams new data from `stdout` and `stderr` in its sandbox until it
//! terminates.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tepui_http::HttpError;
use tepui_http::files::FileRange;
use tokio::sync::mpsc;

use super::run_blocking;
use super::sandbox_api;
use super::sandbox_fs::{self, ConfinedPath};
use crate::containerizer::{ContainerIdPath, OutputChunk};
use crate::http::api::container_calls::is_running;
use crate::http::api::containers;
use crate::http::{AppState, error};

const CHUNK_BYTES: u64 = 64 << 10;
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Poll interval after recent output: a user may be typing and waiting for each echo.
const ACTIVE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long after the last output the short poll interval applies.
const ACTIVE_WINDOW: Duration = Duration::from_secs(2);

/// An output file and the offset read so far.
struct FollowedFile {
    path: ConfinedPath,
    offset: u64,
    to_chunk: fn(bytes::Bytes) -> OutputChunk,
}

/// Returns a container's output from now on.
///
/// # Errors
/// 404 if the container is unknown.
pub(crate) async fn follow(
    app: &Arc<AppState>,
    id: ContainerIdPath,
) -> Result<mpsc::Receiver<OutputChunk>, HttpError> {
    // Check whether it is running before reading its files, so that its last output is not missed.
    let running = is_running(app, &id).await?;
    let (root, sandbox) = sandboxes(app, &id).await?;

    let mut files = Vec::new();
    for (name, to_chunk) in [("stdout", OutputChunk::Stdout as fn(_) -> _), ("stderr", OutputChunk::Stderr)] {
        let path = ConfinedPath {
            root: root.clone(),
            requested: PathBuf::from(&sandbox).join(name),
            volumes: Vec::new(),
        };
        let offset = read(&path, 0, 0).await.map_or(0, |range| range.size);
        files.push(FollowedFile { path, offset, to_chunk });
    }

    let (sender, chunks) = mpsc::channel(1);
    if running {
        let app = app.clone();
        app.clone().tracker.spawn(async move { forward_output(&app, &id, files, &sender).await });
    }
    Ok(chunks)
}

/// Returns the sandboxes of the top-level container and of this one.
///
/// # Errors
/// 404 if the container is unknown.
pub(crate) async fn sandboxes(
    app: &Arc<AppState>,
    id: &ContainerIdPath,
) -> Result<(PathBuf, PathBuf), HttpError> {
    if let Some(found) = app.nested()?.sandboxes(id).await {
        return Ok(found);
    }

    let layout = app.settings.layout.clone();
    let target = id.clone();
    let lookup = app.handle.query(move |agent| {
        let task = containers::find_group_task(agent, &target)?;
        let executor = task.executor?;
        let runs = layout.runs(agent.agent_id(), &executor.framework_id, &executor.executor_id);
        let sandbox = runs.join(task.container_id);
        Some((sandbox.clone(), sandbox.join(sandbox_api::task_subdir(task.key, task.info))))
    });
    let found = lookup.await.ok_or_else(error::stopping)?;
    found.ok_or_else(|| HttpError::not_found(format!("container '{id}' cannot be found")))
}

async fn forward_output(
    app: &Arc<AppState>,
    id: &ContainerIdPath,
    mut files: Vec<FollowedFile>,
    chunks: &mpsc::Sender<OutputChunk>,
) {
    let mut last_output_at = Instant::now();
    loop {
        let running = is_running(app, id).await.unwrap_or(false);
        for file in &mut files {
            while let Ok(range) = read(&file.path, file.offset, CHUNK_BYTES).await
                && !range.data.is_empty()
            {
                file.offset += range.data.len() as u64;
                last_output_at = Instant::now();
                if chunks.send((file.to_chunk)(range.data.into())).await.is_err() {
                    return;
                }
            }
        }
        if !running {
            return;
        }

        let interval =
            if last_output_at.elapsed() < ACTIVE_WINDOW { ACTIVE_POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = chunks.closed() => return,
            () = app.stop.cancelled() => return,
        }
    }
}

async fn read(path: &ConfinedPath, offset: u64, length: u64) -> Result<FileRange, HttpError> {
    let path = path.clone();
    run_blocking(move || sandbox_fs::read(&path, offset, length)).await
}
