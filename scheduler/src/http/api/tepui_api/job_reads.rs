//! The requests to a job driver that need only the right to view it: the list of its jobs, and the status of one.
//!
//! The master writes such a request again, so nothing else of the viewer's reaches the driver.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tepui_proto::job_driver;
use tepui_proto::tepui::operator::call::SendRequest;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::authorization::Action;
use tepui_scheduler_core::ids::TaskKey;

use crate::http::access::Caller;
use crate::runtime::request_relay::Recipient;
use crate::view::viewer::find_framework;
use crate::view::{registers, tasks};

const MAX_REQUEST_BYTES: usize = 4 << 10;
/// A status has what the driver's registers and its tasks show.
const REQUIRED_ACTIONS: [Action; 3] = [Action::ViewDrivers, Action::ReadRegisters, Action::ViewTasks];
/// Listing secrets is a right of its own, and the hash of an upload is all that a download needs.
const OWNER_KEYS: [&str; 4] = ["secrets", "rollback_secrets", "needed_secrets", "uploads"];

#[derive(Serialize, Deserialize)]
struct ReadRequest {
    #[serde(skip_deserializing)]
    key: String,
    command: ReadCommand,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ReadCommand {
    List {
        after: Option<String>,
    },
    /// A viewer who waits for a job does not delay its expiry.
    #[serde(alias = "watch")]
    Status {
        name: String,
        index: Option<u32>,
    },
}

/// Returns the driver and the request for it, if this is a read by a caller who may view but not manage that driver.
pub(super) fn admit(
    caller: &Caller,
    registry: &Registry,
    request: &SendRequest,
) -> Option<(Recipient, Vec<u8>)> {
    let name = request.name();
    if !request.read_only() || !job_driver::is_reserved(name) || request.body().len() > MAX_REQUEST_BYTES {
        return None;
    }

    let driver = registry.driver(name).filter(|driver| !driver.has_ended())?;
    let allows = |action| caller.viewer.allows_on_driver(registry, action, name);
    if allows(Action::ManageDrivers) || !REQUIRED_ACTIONS.into_iter().all(allows) {
        return None;
    }
    caller.ensure_valid(registry).ok()?;

    let read: ReadRequest = serde_json::from_slice(request.body()).ok()?;
    let recipient = (name.to_owned(), driver.principal().map(str::to_owned));
    Some((recipient, serde_json::to_vec(&read).ok()?))
}

/// Returns a driver's response redacted, and without the tasks that the caller may not view.
pub(super) fn filter(caller: &Caller, registry: &Registry, driver: &str, response: &[u8]) -> Bytes {
    let viewer = &caller.viewer;
    let sees_task = |id: &str| {
        let Some(driver) = registry.driver(driver) else { return false };
        let key = TaskKey::new(driver.framework_id.as_str(), id);

        // A task that the masters have forgotten is judged like its driver.
        find_framework(registry, &key.framework).is_some_and(|record| viewer.sees_framework(registry, record))
            && tasks::find(registry, &key).is_none_or(|row| viewer.sees_task(registry, row))
    };

    let mut json = registers::to_redacted_json(response).unwrap_or_default();
    remove_hidden(&mut json, &sees_task);
    json.to_string().into()
}

/// The parser has bounded the depth.
fn remove_hidden(value: &mut Value, sees_task: &impl Fn(&str) -> bool) {
    match value {
        Value::Object(fields) => {
            fields.retain(|key, _| !OWNER_KEYS.contains(&key.as_str()));
            for field in fields.values_mut() {
                remove_hidden(field, sees_task);
            }
        }
        Value::Array(items) => {
            items.retain(|item| item["task_id"].as_str().is_none_or(sees_task));
            for item in items {
                remove_hidden(item, sees_task);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_list_or_a_status_reaches_the_driver_and_without_the_viewers_key() {
        let rewrite = |command: Value| {
            let body = json!({"key": "k", "command": command}).to_string();
            serde_json::from_str::<ReadRequest>(&body).ok().map(|request| json!(request))
        };

        let status = json!({"key": "", "command": {"status": {"name": "a", "index": null}}});
        assert_eq!(rewrite(json!({"watch": {"name": "a"}})), Some(status));
        assert_eq!(rewrite(json!({"list": {}, "stop": {"name": "a"}})), None);
        for command in ["stop", "plan", "volumes", "trigger"] {
            assert_eq!(rewrite(json!({command: {"name": "a"}})), None);
        }
    }

    #[test]
    fn a_viewer_gets_no_hidden_task_no_upload_and_no_name_of_a_secret() {
        let mut status = json!({
            "summary": {"name": "a", "needed_secrets": ["db"]},
            "tasks": [{"task_id": "a.0"}, {"task_id": "a.1"}],
            "secrets": ["db"],
            "uploads": [{"name": "app"}],
        });
        remove_hidden(&mut status, &|id: &str| id == "a.1");
        assert_eq!(status, json!({"summary": {"name": "a"}, "tasks": [{"task_id": "a.1"}]}));
    }
}
