//! The threads on which stream files are parsed. The steps of a submission parse the file again between their calls to
//! the leader, so a whole change runs there, and not on the threads that validate jobs.
//!
//! A file has at most 48 KiB, and the parsers limit its nesting. What that leaves unbounded is the sum of its regular
//! expressions, for which each thread has a budget.

use std::thread;

use futures::future::LocalBoxFuture;
use tepui_streaming::job::PatternBudget;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

use crate::output::capture::CAPTURE;
use crate::rest::call::Reply;
use crate::rest::error::{ApiError, ErrorCode};

const MAX_THREADS: usize = 4;
/// Twice that of a command's main thread, for which the parsers' limits are chosen.
const STACK_BYTES: usize = 16 << 20;

static PERMITS: Semaphore = Semaphore::const_new(MAX_THREADS);

type Work = Box<dyn FnOnce() -> LocalBoxFuture<'static, Result<Reply, ApiError>> + Send>;

/// Runs a handler on a thread of its own. If the returned future is dropped, so is the handler's.
pub(super) async fn run(work: Work) -> Result<Reply, ApiError> {
    let permit = PERMITS.acquire().await;
    let runtime = Handle::current();
    let warnings = CAPTURE.get();
    let (mut sender, receiver) = oneshot::channel();

    let serve = move || {
        let _permit = permit;
        PatternBudget::default().install();
        runtime.block_on(CAPTURE.scope(warnings, async move {
            let result = tokio::select! {
                result = work() => result,
                () = sender.closed() => return,
            };
            // Whatever else failed may follow from a pattern that was refused.
            let result = result.map_err(|error| ensure_within_budget(error.key()).err().unwrap_or(error));
            let _ = sender.send(result);
        }));
    };

    let builder = thread::Builder::new().name("stream-change".to_owned()).stack_size(STACK_BYTES);
    builder.spawn(serve).map_err(|error| {
        ApiError::new(ErrorCode::Unavailable, format!("the master failed to start a thread: {error}"))
    })?;
    receiver
        .await
        .map_err(|_| ApiError::new(ErrorCode::Internal, "the handler failed; see the master's log"))?
}

/// Fails if a pattern was refused on this thread. Some steps take a stored job that they cannot parse for none, so this
/// must be checked before a change.
pub(super) fn ensure_within_budget(key: Option<&str>) -> Result<(), ApiError> {
    if !PatternBudget::current().is_some_and(|budget| budget.is_exhausted()) {
        return Ok(());
    }

    let message = "the stream's patterns are too many or too large for a master to check; use `tepui stream`";
    let error = ApiError::new(ErrorCode::NeedsClient, message);
    Err(match key {
        Some(key) => error.with_key(key),
        None => error,
    })
}
