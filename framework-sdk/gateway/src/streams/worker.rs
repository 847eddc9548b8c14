//! The threads on which stream files are parsed. The steps of a submission parse the file again between their calls to
//! the leader, so a whole change runs there, and not on the threads that validate jobs.
//!
//! A file has at most 512 KiB, and the parsers limit its nesting. What that leaves unbounded is the sum of its regular
//! expressions, for which each thread has a budget.

use std::thread;

use tepui_streaming::job::PatternBudget;
use tepui_workloads::{Requester, streams};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

use crate::call::{Call, Reply};
use crate::error::{ApiError, ErrorCode};

const MAX_THREADS: usize = 4;
/// Twice that of a command's main thread, for which the parsers' limits are chosen.
const STACK_BYTES: usize = 16 << 20;

static PERMITS: Semaphore = Semaphore::const_new(MAX_THREADS);

/// Runs a handler on a thread of its own. If the returned future is dropped, so is the handler's.
pub(crate) async fn run(
    call: &Call,
    work: impl AsyncFnOnce(Requester) -> Result<Reply, ApiError> + Send + 'static,
) -> Result<Reply, ApiError> {
    let permit = PERMITS.acquire().await;
    let runtime = Handle::current();
    let requester = call.requester.clone();
    let (mut sender, receiver) = oneshot::channel();

    let serve = move || {
        let _permit = permit;
        PatternBudget::default().install();
        runtime.block_on(async move {
            let result = tokio::select! {
                result = work(requester) => result,
                () = sender.closed() => return,
            };
            let _ = sender.send(result.map_err(blame_budget));
        });
    };

    let builder = thread::Builder::new().name("stream-change".to_owned()).stack_size(STACK_BYTES);
    builder.spawn(serve).map_err(|error| {
        ApiError::new(ErrorCode::Unavailable, format!("the master failed to start a thread: {error}"))
    })?;
    receiver
        .await
        .map_err(|_| ApiError::new(ErrorCode::Internal, "the handler failed; see the master's log"))?
}

/// Whatever else failed may follow from a pattern that was refused.
fn blame_budget(error: ApiError) -> ApiError {
    match (streams::ensure_within_budget(), error.key()) {
        (Ok(()), _) => error,
        (Err(exhausted), Some(key)) => ApiError::from(exhausted).with_key(key),
        (Err(exhausted), None) => exhausted.into(),
    }
}
