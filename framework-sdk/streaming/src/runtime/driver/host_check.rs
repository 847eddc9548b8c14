//! Host check: a driver on a host that lacks the job's directories makes way for one on another host.
//!
//! It runs before anything is written. Otherwise the driver would create empty directories and split the job's output
//! between hosts, or fail the job for good although its state is only on a host that is down.

use std::net::SocketAddr;

use serde_json::Value;

use super::EngineError;
use super::engine::blocking;
use crate::language::job::Job;
use crate::storage::register::{RegisterStore, RegisterSummary};
use crate::storage::shared_dirs;

/// Returns why the driver at `address` must not run the job, and stores that in the register for the job's status.
pub(super) async fn check(
    job: &Job,
    address: &str,
    store: &impl RegisterStore,
) -> Result<Option<String>, EngineError> {
    if shared_dirs::list_shared(job).is_empty() {
        return Ok(None);
    }
    let Some(stored) = store.get().await? else { return Ok(None) };

    let job = job.clone();
    let address = address.to_owned();
    let summary = RegisterSummary::parse(&stored.value).unwrap_or_default();
    let Some(reason) = blocking(move || describe_missing_dir(&job, &address, &summary)).await? else {
        return Ok(None);
    };

    // Not decoded, because parts of it may be in the missing directory.
    if let Ok(Value::Object(mut register)) = serde_json::from_slice(&stored.value) {
        register.insert("trouble".to_owned(), reason.as_str().into()); // released
        store.cas(stored.version, Value::Object(register).to_string().into_bytes()).await?;
    }
    Ok(Some(reason))
}

fn describe_missing_dir(job: &Job, address: &str, register: &RegisterSummary) -> Option<String> {
    let own_host = address.parse::<SocketAddr>().ok()?.ip();
    let last_host = register.driver.as_ref()?.address.parse::<SocketAddr>().ok()?.ip();
    // On the same host the files are really gone, which the engine reports.
    if !register.has_progress() || own_host == last_host {
        return None;
    }

    let dir = shared_dirs::find_foreign_dir(job, register)?;
    Some(format!(
        "{} was removed or is not shared: {own_host} lacks the files that the job had on {last_host}; the driver is \
         relaunched until it reaches a host that has them; restore it, {}",
        dir.describe(job),
        dir.remedy()
    ))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;
    use crate::storage::Disk;
    use crate::tools::local::MemoryRegister;

    #[tokio::test]
    async fn a_driver_on_another_host_needs_each_directory() {
        let root = tempfile::tempdir().unwrap();
        let text = "name = 'a'\nsource = { kind = 'files', path = 'in', columns = [{ name = 'x' }] }\n\
                    sink = { kind = 'files', path = 'out' }\ncheckpoint.path = 'state'";
        let job = Job::from_toml_str(text).unwrap().with_base(root.path()).unwrap();
        for dir in ["in", "out/.staging", "state/state"] {
            fs::create_dir_all(root.path().join(dir)).unwrap();
        }
        shared_dirs::write_sentinels(&job, Disk::VOLATILE, 0, 1).unwrap();

        let register = MemoryRegister::default();
        let store = register.writer(register.next_generation());
        let value =
            json!({ "committed": { "batch": 3 }, "driver": { "address": "192.0.2.1:1", "generation": 1 } });
        store.cas(0, value.to_string().into_bytes()).await.unwrap();
        assert_eq!(check(&job, "192.0.2.2:1", &store).await.unwrap(), None);

        for (dir, key) in [("in", "`source.path`"), ("out", "`sink.path`"), ("state", "`checkpoint.path`")] {
            fs::remove_dir_all(root.path().join(dir)).unwrap();
            let reason = check(&job, "192.0.2.2:1", &store).await.unwrap().unwrap();
            assert!(reason.starts_with(key) && reason.contains("on 192.0.2.1"), "{reason}");

            let stored = RegisterSummary::parse(&store.get().await.unwrap().unwrap().value).unwrap();
            assert_eq!(stored.last_error, Some(reason));
            assert_eq!(stored.committed.batch, 3);
        }
        assert_eq!(check(&job, "192.0.2.1:2", &store).await.unwrap(), None);
    }
}
