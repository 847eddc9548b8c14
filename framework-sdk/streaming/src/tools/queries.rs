//! Queries of the masters whose failure must not pass for an empty result.

use anyhow::Context;
use serde::de::DeserializeOwned;
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::{Client, OperatorError};

use crate::storage::register::REGISTER_KEY;

/// Reads a view of a job's register. Returns the default only if no driver has written it.
pub(super) async fn read_register<T: DeserializeOwned + Default>(
    client: &Client,
    name: &str,
) -> anyhow::Result<T> {
    let stored = client.state_get(name, REGISTER_KEY).await.context("look up the job's position")?;
    if stored.value().is_empty() {
        return Ok(T::default());
    }

    serde_json::from_slice(stored.value())
        .with_context(|| format!("the position of {name} is unreadable; use the release that wrote it"))
}

/// Treats what the masters refuse to show to this user as empty, so that a check needs no further permission.
pub(super) fn empty_if_refused<T: Default>(result: Result<T, OperatorError>) -> anyhow::Result<T> {
    match result {
        Err(OperatorError::Call(CallError::Refused { .. })) => Ok(T::default()),
        result => result.context("check the job against the cluster"),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tepui_sdk::tepui::operator::{Response, response};
    use tepui_sdk::testing::ScriptedMaster;

    use super::*;
    use crate::language::job::Job;
    use crate::tools::change::ChangePlan;
    use crate::tools::checkpoint::DeadLetterFiles;
    use crate::tools::submit::{check_storage, driver_spec};
    use crate::tools::watermark::WatermarkReset;

    const JOB: &str = "name = 'a'\ncheckpoint.path = '/state'\nsink.kind = 'stdout'\n\
                       source = { kind = 'files', path = '/in', columns = [{ name = 'n' }] }";

    async fn start_master(register: &'static str) -> (ScriptedMaster, Client) {
        let master = ScriptedMaster::start().await.unwrap();
        master.on_tepui(move |_, _| {
            let stored = response::StateGet { value: Some(Bytes::from(register)), ..Default::default() };
            Ok(Response {
                r#type: Some(response::Type::StateGet as i32),
                state_get: Some(stored),
                ..Response::default()
            })
        });
        let client = Client::new([master.address()]).unwrap();
        (master, client)
    }

    #[tokio::test]
    async fn an_unreadable_register_is_not_taken_for_a_new_job() {
        let (_master, client) = start_master(r#"{"format": 99, "committed": 7}"#).await;
        let job = Job::from_toml_str(JOB).unwrap();

        for error in [
            Box::pin(ChangePlan::against_cluster(&client, &job)).await.err(),
            Box::pin(check_storage(&client, &driver_spec(&job).unwrap())).await.err(),
            Box::pin(DeadLetterFiles::list(&client, &job)).await.err(),
            Box::pin(WatermarkReset::prepare(&client, &job, None)).await.err(),
        ] {
            let message = error.unwrap().to_string();
            assert!(message.starts_with("the position of a is unreadable"), "{message}");
        }
    }

    #[tokio::test]
    async fn only_a_refusal_skips_the_check_of_the_agents() {
        let (master, client) = start_master("").await;
        let spec = driver_spec(&Job::from_toml_str(JOB).unwrap()).unwrap();

        master.on_operator(|_, _| Err((403, "forbidden".to_owned())));
        Box::pin(check_storage(&client, &spec)).await.unwrap();

        master.on_operator(|_, _| Ok(Default::default()));
        let error = Box::pin(check_storage(&client, &spec)).await.unwrap_err();
        assert_eq!(error.root_cause().to_string(), "the response has no get_agents");
    }
}
