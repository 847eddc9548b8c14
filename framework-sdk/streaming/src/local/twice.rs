//! Determinism check for slots. Retries rely on a rerun giving the same output bytes, state bytes and counts.

use crate::batch::{SlotDone, SlotFailure};
use crate::driver::{BatchWork, Slots};
use crate::waits::Waits;

/// Runs each slot on both runners, as two executors might, and compares the results.
pub(super) struct Twice<X>(pub(super) X, pub(super) X);

impl<X: Slots> Slots for Twice<X> {
    async fn run(&mut self, mut work: BatchWork, waits: &Waits) -> Result<Vec<SlotDone>, SlotFailure> {
        let done = self.0.run(work.clone(), waits).await?;
        // Reverse the order: the result must not depend on what an executor ran before.
        work.tasks.reverse();
        let again: Vec<SlotDone> = self.1.run(work, waits).await?.iter().map(nameless).collect();
        match done.iter().find(|answer| !again.contains(&nameless(answer))) {
            Some(SlotDone { slot, batch, .. }) => Err(SlotFailure::fatal(format!(
                "slot {slot} of batch {batch} gave a different result when run again: \
                 a function is not deterministic, or a lookup table has changed"
            ))),
            None => Ok(done),
        }
    }
}

/// Clears the attempt-specific names in a result. File lengths and checksums remain.
fn nameless(answer: &SlotDone) -> SlotDone {
    let mut answer = SlotDone { attempt: String::new(), ..answer.clone() };
    answer.delta.iter_mut().for_each(|file| file.name.clear());
    answer.output.iter_mut().for_each(|file| file.staged.clear());
    answer
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use crate::Program;
    use crate::driver::EngineError;
    use crate::local::check;
    use crate::register::Register;

    const SUMS: &str = "aggregate = { keys = ['key'], values = [{ function = 'count', as = 'n' }, \
                        { function = 'avg', column = 'amount', as = 'mean' }, { function = 'max', column = 'amount', as = 'most' }] }";

    #[derive(Serialize, Deserialize)]
    struct Row {
        key: i64,
        amount: i64,
    }

    /// Checks `function` with each window type, and without a window.
    async fn checked(function: fn(Row) -> Option<Row>) -> Vec<Result<Register, EngineError>> {
        let windows = ["size = '2ms'", "size = '4ms', every = '2ms'", "session_gap = '2ms'"];
        let windows = windows.map(|window| format!("window = {{ {window} }}\n{SUMS}"));
        let mut ends = Vec::new();
        for window in windows.into_iter().chain([String::new()]) {
            let folder = tempfile::tempdir().unwrap();
            let root = folder.path().display();
            let text = format!(
                "name = 'twice'\nslots = 3\n{window}\noperators = [{{ filter = 'seq % 7 != 0' }}, {{ map = 'amount * 3', as = 'amount' }}, \
                 {{ call = 'it', columns = {{ key = 'int', amount = 'int' }} }}]\n\
                 [source]\nkind = 'generator'\npartitions = 2\nrecords = 600\nrecords_per_second = 100000\n\
                 [sink]\nkind = 'files'\npath = '{root}/out'\n[checkpoint]\npath = '{root}/state'\n\
                 [batch]\ninterval_ms = 10\nmax_records = 400\n[backpressure]\nenabled = false\n"
            );
            ends.push(check(&Program::new().function("it", function).job(&text).unwrap()).await);
        }
        ends
    }

    #[tokio::test]
    async fn a_slot_that_is_run_again_gives_the_same_output_and_state() {
        for end in checked(Some).await {
            let totals = end.unwrap().totals;
            assert!(totals.records == 1200 && totals.output_rows > 0, "{totals:?}");
        }
    }

    #[tokio::test]
    async fn a_nondeterministic_function_is_detected() {
        for end in checked(|row| Some(Row { amount: rand::random_range(0..1_000_000), ..row })).await {
            let error = end.unwrap_err().to_string();
            assert!(error.contains("of batch 1 gave a different result"), "{error}");
        }
    }
}
