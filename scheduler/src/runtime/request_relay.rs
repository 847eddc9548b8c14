//! Request relay: the leader's mailboxes of requests from clients to supervised drivers.
//!
//! Nothing is replicated. A request exists only while its client waits, and is delivered at most once; after any loss
//! the client sends it again.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use tepui_proto::tepui::operator::RelayedMessage;
use tepui_std_ext::sync::lock;
use tokio::sync::{Semaphore, oneshot, watch};

/// Maximum number of waiting requests of one driver.
const MAX_MAILBOX_REQUESTS: usize = 256;
/// Maximum size of the waiting requests of one driver, and of all drivers.
const MAX_MAILBOX_BYTES: usize = 2 << 20;
const MAX_TOTAL_BYTES: usize = 64 << 20;

/// Keeps viewers from filling the mailbox through which a job's owner sends commands.
pub(crate) static VIEWER_PERMITS: Semaphore = Semaphore::const_new(64);

/// A driver's name and submitter. A request never reaches a later driver of the same name with other rights.
pub(crate) type Recipient = (String, Option<String>);

#[derive(Default)]
pub(crate) struct RequestRelay(Mutex<RelayState>);

#[derive(Default)]
struct RelayState {
    mailboxes: BTreeMap<Recipient, Mailbox>,
    total_bytes: usize,
    last_id: u64,
}

/// Exists while it has handles.
#[derive(Default)]
struct Mailbox {
    handles: usize,
    arrivals: watch::Sender<()>,
    requests: Vec<WaitingRequest>,
}

struct WaitingRequest {
    message: RelayedMessage,
    is_delivered: bool,
    response: Option<oneshot::Sender<Bytes>>,
}

/// One call's access to a mailbox. Dropping it withdraws the call's request.
pub(crate) struct MailboxHandle<'a> {
    relay: &'a RequestRelay,
    recipient: Recipient,
    request_id: Option<String>,
    /// Changes when a request arrives.
    pub(crate) arrivals: watch::Receiver<()>,
}

impl RequestRelay {
    pub(crate) fn open(&self, recipient: Recipient) -> MailboxHandle<'_> {
        let mut state = lock(&self.0);
        let mailbox = state.mailboxes.entry(recipient.clone()).or_default();
        mailbox.handles += 1;
        MailboxHandle { relay: self, recipient, request_id: None, arrivals: mailbox.arrivals.subscribe() }
    }
}

impl MailboxHandle<'_> {
    /// Queues the call's only request, unless a limit is reached. The epoch keeps the IDs of two leaders apart.
    pub(crate) fn send(
        &mut self,
        epoch: u64,
        body: &[u8],
        read_only: bool,
    ) -> Option<oneshot::Receiver<Bytes>> {
        let state = &mut *lock(&self.relay.0);
        let mailbox = state.mailboxes.get_mut(&self.recipient)?;
        let bytes: usize = mailbox.requests.iter().map(|request| request.message.body().len()).sum();
        if mailbox.requests.len() >= MAX_MAILBOX_REQUESTS
            || bytes + body.len() > MAX_MAILBOX_BYTES
            || state.total_bytes + body.len() > MAX_TOTAL_BYTES
        {
            return None;
        }

        state.total_bytes += body.len();
        state.last_id += 1;
        self.request_id = Some(format!("{epoch}-{}", state.last_id));

        let message = RelayedMessage {
            id: self.request_id.clone(),
            body: Some(Bytes::copy_from_slice(body)),
            read_only: Some(read_only),
        };
        let (sender, receiver) = oneshot::channel();
        mailbox.requests.push(WaitingRequest { message, is_delivered: false, response: Some(sender) });
        mailbox.arrivals.send_replace(());
        Some(receiver)
    }

    /// Returns the requests that have not been delivered yet, oldest first.
    pub(crate) fn take_requests(&self) -> Vec<RelayedMessage> {
        let mut state = lock(&self.relay.0);
        let requests =
            state.mailboxes.get_mut(&self.recipient).into_iter().flat_map(|mailbox| &mut mailbox.requests);
        requests
            .filter_map(|request| {
                (!std::mem::replace(&mut request.is_delivered, true)).then(|| request.message.clone())
            })
            .collect()
    }

    /// Passes a response to its client, if that still waits.
    pub(crate) fn respond(&self, response: RelayedMessage) {
        let mut state = lock(&self.relay.0);
        let mut requests =
            state.mailboxes.get_mut(&self.recipient).into_iter().flat_map(|mailbox| &mut mailbox.requests);
        if let Some(sender) = requests
            .find(|request| request.message.id == response.id)
            .and_then(|request| request.response.take())
        {
            let _ = sender.send(response.body.unwrap_or_default());
        }
    }
}

impl Drop for MailboxHandle<'_> {
    fn drop(&mut self) {
        let state = &mut *lock(&self.relay.0);
        let Some(mailbox) = state.mailboxes.get_mut(&self.recipient) else { return };
        for request in mailbox.requests.extract_if(.., |request| request.message.id == self.request_id) {
            state.total_bytes -= request.message.body().len();
        }

        mailbox.handles -= 1;
        if mailbox.handles == 0 {
            state.mailboxes.remove(&self.recipient);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_reaches_only_its_recipient_once_and_only_while_its_client_waits() {
        let relay = RequestRelay::default();
        let open = |owner: &str| relay.open(("d".to_owned(), Some(owner.to_owned())));
        let mut client = open("ana");
        assert!(open("ana").send(1, b"withdrawn", false).is_some());
        let mut response = client.send(1, b"ping", false).unwrap();
        assert!(open("ana").send(1, &vec![0; MAX_MAILBOX_BYTES], false).is_none());
        assert_eq!(open("bob").take_requests(), []);
        let [request] = open("ana").take_requests().try_into().unwrap();
        assert_eq!(open("ana").take_requests(), []);
        open("bob").respond(request.clone());
        assert!(response.try_recv().is_err());
        open("ana").respond(request);
        assert_eq!(response.try_recv().unwrap(), "ping");
        drop(client);
        let state = lock(&relay.0);
        assert_eq!((state.mailboxes.len(), state.total_bytes), (0, 0));
    }
}
