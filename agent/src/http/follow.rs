//! Follows a container's output, like `tail -f`: streams new data from `stdout` and `stderr` in its sandbox until it
//! terminates.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::container_calls::is_running;
use super::error::Refusal;
use super::files::blocking;
use super::within::{self, Place};
use super::{Inner, containers, sandbox_api};
use crate::containerizer::{Lineage, Piece};

const PIECE_BYTES: u64 = 64 << 10;
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// Poll interval after recent output: a user may be typing and waiting for each echo.
const LOOK_SOON: Duration = Duration::from_millis(20);
/// How long after the last output the short poll interval applies.
const SOON: Duration = Duration::from_secs(2);

/// An output file and the offset read so far.
struct Followed {
    place: Place,
    offset: u64,
    piece: fn(bytes::Bytes) -> Piece,
}

/// Returns a container's output from now on.
///
/// # Errors
/// 404 if the container is unknown.
pub(super) async fn follow(app: &Arc<Inner>, id: Lineage) -> Result<mpsc::Receiver<Piece>, Refusal> {
    // Check whether it is running before reading its files, so that its last output is not missed.
    let runs = is_running(app, &id).await?;
    let (root, sandbox) = sandboxes(app, &id).await?;
    let mut files = Vec::new();
    for (name, piece) in [("stdout", Piece::Output as fn(_) -> _), ("stderr", Piece::Errors)] {
        let place =
            Place { root: root.clone(), wanted: PathBuf::from(&sandbox).join(name), volumes: Vec::new() };
        let offset = read(&place, 0, 0).await.map_or(0, |part| part.size);
        files.push(Followed { place, offset, piece });
    }
    let (first, pieces) = mpsc::channel(1);
    if runs {
        let app = app.clone();
        app.clone().tracker.spawn(async move { copy(&app, &id, files, &first).await });
    }
    Ok(pieces)
}

/// Returns the sandboxes of the top-level container and of this one.
///
/// # Errors
/// 404 if the container is unknown.
pub(super) async fn sandboxes(app: &Arc<Inner>, id: &Lineage) -> Result<(PathBuf, PathBuf), Refusal> {
    if let Some(found) = app.nested()?.sandboxes(id).await {
        return Ok(found);
    }
    let (layout, wanted) = (app.facts.layout.clone(), id.clone());
    let look = app.handle.look(move |agent| {
        let task = containers::grouped(agent, &wanted)?;
        let executor = task.executor?;
        let runs = layout.runs(agent.agent_id(), &executor.framework_id, &executor.executor_id);
        let sandbox = runs.join(task.container_id);
        Some((sandbox.clone(), sandbox.join(sandbox_api::part(task.key, task.info))))
    });
    let found = look.await.ok_or_else(Refusal::unavailable)?;
    found.ok_or_else(|| Refusal::not_found(format!("container '{id}' cannot be found")))
}

async fn copy(app: &Arc<Inner>, id: &Lineage, mut files: Vec<Followed>, pieces: &mpsc::Sender<Piece>) {
    let mut heard_at = Instant::now();
    loop {
        let runs = is_running(app, id).await.unwrap_or(false);
        for file in &mut files {
            while let Ok(part) = read(&file.place, file.offset, PIECE_BYTES).await
                && !part.data.is_empty()
            {
                file.offset += part.data.len() as u64;
                heard_at = Instant::now();
                if pieces.send((file.piece)(part.data.into())).await.is_err() {
                    return;
                }
            }
        }
        if !runs {
            return;
        }
        let pause = if heard_at.elapsed() < SOON { LOOK_SOON } else { LOOK_AGAIN };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = pieces.closed() => return,
            () = app.stop.cancelled() => return,
        }
    }
}

async fn read(place: &Place, offset: u64, length: u64) -> Result<within::Part, Refusal> {
    let place = place.clone();
    blocking(move || within::read(&place, offset, length)).await
}
