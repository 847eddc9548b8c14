//! Fork-join parallelism over the shards of the keyed state.

use std::num::NonZero;
use std::sync::{LazyLock, Mutex};
use std::thread;

use tepui_std_ext::sync::lock;

/// Each thread holds a shard's base or sort keys, so this bounds the driver's peak memory.
const MAX_THREADS: usize = 4;
/// Less work is done sooner than a thread starts.
const MIN_GROUPS_PER_THREAD: usize = 2048;

static THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, NonZero::get).min(MAX_THREADS));

/// Applies `work` to each item and returns the results in order. `groups` is the size of all items together.
pub(crate) fn map<T: Send, R: Send>(
    items: impl ExactSizeIterator<Item = T> + Send,
    groups: usize,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let threads = items.len().min(groups / MIN_GROUPS_PER_THREAD).min(*THREADS);
    let mut results: Vec<Option<R>> = (0..items.len()).map(|_| None).collect();
    let queue = Mutex::new(items.zip(&mut results));
    let next = move || lock(&queue).next();

    run_on_threads(threads, &move || {
        while let Some((item, result)) = next() {
            *result = Some(work(item));
        }
    });
    results.into_iter().flatten().collect()
}

/// Runs `first` on this thread, and `second` beside it if the work `is_large`, or else after it.
pub(crate) fn join<A, B: Send>(
    is_large: bool,
    first: impl FnOnce() -> A,
    second: impl FnOnce() -> B + Send,
) -> (A, B) {
    if !is_large {
        return (first(), second());
    }

    let pending = Mutex::new(Some(second));
    let result = Mutex::new(None);
    let run_second = || {
        let taken = lock(&pending).take();
        if let Some(second) = taken {
            let value = second();
            *lock(&result) = Some(value);
        }
    };

    let first = thread::scope(|scope| {
        // If the thread cannot start, this one does its work.
        let _ = thread::Builder::new().name("shard".to_owned()).spawn_scoped(scope, run_second);
        let value = first();
        run_second();
        value
    });
    let second = lock(&result).take().expect("one of the threads has run it");
    (first, second)
}

fn run_on_threads(threads: usize, work: &(dyn Fn() + Sync)) {
    thread::scope(|scope| {
        for _ in 1..threads {
            // If a thread cannot start, the others do its work.
            let _ = thread::Builder::new().name("shard".to_owned()).spawn_scoped(scope, work);
        }
        work();
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_work_is_joined_from_two_threads() {
        let (sender, receiver) = std::sync::mpsc::channel();
        assert_eq!(join(true, || receiver.recv(), || sender.send(7)), (Ok(7), Ok(())));
        assert_eq!(join(false, || 1, || thread::current().id()), (1, thread::current().id()));
    }
}
