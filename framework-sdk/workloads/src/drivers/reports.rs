//! What a driver reports in its registers: the cause of a failure, and warnings.
//!
//! Reports only add detail, so one that the user may not read, or that cannot be read now, is omitted. Warnings
//! that do not decode are a warning themselves.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tepui_proto::failure::{self, Failure};
use tepui_proto::redact::redact_text;
use tepui_proto::stream_status::{self, StreamStatus};
use tepui_proto::text::truncate;
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::{Client, OperatorError};
use tepui_sdk::tepui::operator::{Attempt, Driver, DriverSpec, Register};

const WARNINGS_KEY: &str = "tepui.warnings";
const MAX_WARNINGS: usize = 10;
const MAX_TEXT_BYTES: usize = 2_000;

#[derive(Default, Deserialize)]
struct WarningList {
    messages: Vec<String>,
}

/// Returns the run of the current submission that ended last.
pub(super) fn find_last_ended_run(driver: &Driver) -> Option<&Attempt> {
    // A driver that was submitted again has no task until its launch, but keeps the runs of its earlier submissions.
    driver.task_id.as_ref()?;
    let last = driver.attempts.iter().rfind(|attempt| attempt.state.is_some())?;
    (last.task_id == driver.task_id || last.started_at_ms() >= driver.submitted_at_ms()).then_some(last)
}

/// Explains a run, unless it did not fail.
pub async fn read_failure(client: &Client, spec: &DriverSpec, run: &Attempt) -> Option<Failure> {
    // A run that did not fail needs no request.
    Failure::of(spec, run, None)?;

    let register = client.state_get(spec.name(), failure::REGISTER_KEY).await.unwrap_or_default();
    let mut failure =
        Failure::of(spec, run, register.value.as_deref().map(|value| (register.generation(), value)))?;
    if failure.error.is_none() {
        // A stream has its error in its status.
        let status =
            read_json::<StreamStatus>(client, spec.name(), stream_status::REGISTER_KEY, run.generation())
                .await;
        failure.error = status.and_then(|status| status.ok()?.last_error).as_deref().map(abridge);
    }
    Some(failure)
}

/// Returns the register with the warnings of the driver's latest run, if it has any.
pub fn find_warnings(driver: &Driver) -> Option<&Register> {
    driver.task_id.as_ref()?;
    let mut registers = driver.registers.iter();
    registers.find(|register| register.key() == WARNINGS_KEY && register.generation() == driver.generation())
}

/// Returns the warnings of the driver's latest run, or `None` if a later read may succeed.
pub async fn read_warnings(client: &Client, driver: &Driver) -> Option<Vec<String>> {
    let Some(register) = find_warnings(driver) else { return Some(Vec::new()) };

    let name = driver.spec.as_ref()?.name();
    Some(match read_json::<WarningList>(client, name, WARNINGS_KEY, register.generation()).await? {
        Ok(warnings) => warnings.messages.iter().take(MAX_WARNINGS).map(|text| abridge(text)).collect(),
        Err(error) => vec![abridge(&format!("its register `{WARNINGS_KEY}` cannot be decoded: {error}"))],
    })
}

/// Reads a register of one generation. Returns the default if another one wrote it or the user may not read it, and
/// `None` if the masters do not respond.
pub(crate) async fn read_json<T: DeserializeOwned + Default>(
    client: &Client,
    name: &str,
    key: &str,
    generation: u64,
) -> Option<serde_json::Result<T>> {
    match client.state_get(name, key).await {
        Ok(register) if register.generation() == generation && !register.value().is_empty() => {
            Some(serde_json::from_slice(register.value()))
        }
        Ok(_) | Err(OperatorError::Call(CallError::Refused { status: 403, .. })) => Some(Ok(T::default())),
        Err(_) => None,
    }
}

fn abridge(text: &str) -> String {
    truncate(&redact_text(text), MAX_TEXT_BYTES).into_owned()
}

#[cfg(test)]
mod tests {
    use tepui_sdk::v1::{TaskId, TaskState};

    use super::*;

    #[test]
    fn the_runs_and_warnings_of_an_earlier_submission_are_not_shown() {
        let task = |id: &str| Some(TaskId { value: Some(id.to_owned()) });
        let failed = Attempt {
            task_id: task("etl.g1"),
            state: Some(TaskState::TaskFailed as i32),
            started_at_ms: Some(10),
            ..Attempt::default()
        };
        let warnings =
            Register { key: Some(WARNINGS_KEY.to_owned()), generation: Some(1), ..Register::default() };
        let shown = |task_id, generation, submitted_at_ms| {
            let driver = Driver {
                task_id,
                generation: Some(generation),
                submitted_at_ms: Some(submitted_at_ms),
                attempts: vec![failed.clone()],
                registers: vec![warnings.clone()],
                ..Driver::default()
            };
            (find_last_ended_run(&driver).is_some(), find_warnings(&driver).is_some())
        };

        assert_eq!(shown(task("etl.g1"), 1, 5), (true, true));
        assert_eq!(shown(task("etl.g2"), 2, 5), (true, false), "it was relaunched");
        assert_eq!(shown(None, 1, 20), (false, false), "it was submitted again");
        assert_eq!(shown(task("etl.g2"), 2, 20), (false, false), "and then launched");
    }
}
