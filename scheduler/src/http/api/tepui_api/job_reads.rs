//! The requests to a job driver that need only the right to view it: the list of its jobs, and the status of one.
//!
//! The master writes such a request again, so nothing else of the viewer's reaches the driver.

use serde::{Deserialize, Serialize};
use tepui_proto::job_driver;
use tepui_proto::tepui::operator::call::SendRequest;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::authorization::Action;

use crate::http::access::Caller;
use crate::runtime::request_relay::Recipient;

const MAX_REQUEST_BYTES: usize = 4 << 10;
/// A status has what the driver's registers and its tasks show.
const REQUIRED_ACTIONS: [Action; 3] = [Action::ViewDrivers, Action::ReadRegisters, Action::ViewTasks];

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
