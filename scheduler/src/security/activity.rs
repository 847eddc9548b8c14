//! Client activity that matters for a transition: plain clients, would-be denials, and the policy of each agent.
//!
//! It is kept in memory, so a new leader observes for a whole quiet period before it reports that there is none.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody};
use axum::response::Response;
use futures::StreamExt;
use tepui_http::join::UserSupport;
use tepui_scheduler_core::registry::SecurityState;
use tepui_std_ext::sync::lock;
use tepui_tls::Mode;

use super::Security;

/// Maximum number of distinct observations. Further ones are counted together.
const MAX_OBSERVATIONS: usize = 200;
const MAX_OBSERVATION_BYTES: usize = 400;
const OVERFLOW: &str = "further plain clients or denials";

#[derive(Default)]
pub(crate) struct Activity {
    /// Since when this master has been the leader in mode `mixed`.
    observing_since: Option<Instant>,
    observations: BTreeMap<String, Observation>,
    /// The latest call of each agent over TLS, by host ID.
    pub(crate) links: BTreeMap<String, AgentLink>,
}

struct Observation {
    open_responses: usize,
    last_seen: Instant,
}

pub(crate) struct AgentLink {
    pub(crate) agent_id: String,
    pub(crate) policy_version: String,
    /// `None` for an agent of an earlier release.
    pub(crate) user_support: Option<UserSupport>,
}

impl Activity {
    pub(crate) fn set_observing(&mut self, is_observing: bool) {
        self.observing_since = is_observing.then(|| self.observing_since.unwrap_or_else(Instant::now));
    }

    /// Records an observation and returns its key.
    fn observe(&mut self, text: &str, open_responses: usize) -> String {
        let mut key = tepui_proto::text::truncate(text, MAX_OBSERVATION_BYTES).into_owned();
        if self.observations.len() >= MAX_OBSERVATIONS && !self.observations.contains_key(&key) {
            let closed = self.observations.iter().filter(|(_, seen)| seen.open_responses == 0);
            match closed.min_by_key(|(_, seen)| seen.last_seen).map(|(oldest, _)| oldest.clone()) {
                Some(oldest) => _ = self.observations.remove(&oldest),
                None => key = OVERFLOW.to_owned(),
            }
        }

        let open_responses =
            open_responses + self.observations.get(&key).map_or(0, |seen| seen.open_responses);
        self.observations.insert(key.clone(), Observation { open_responses, last_seen: Instant::now() });
        key
    }

    /// Lists what is open now or was seen within `period`.
    pub(crate) fn list_recent(&self, period: Duration) -> Vec<String> {
        let all = self.observations.iter();
        let recent = all.filter(|(_, seen)| seen.open_responses > 0 || seen.last_seen.elapsed() < period);
        let mut recent: Vec<String> = recent.map(|(text, _)| text.clone()).collect();
        if self.observing_since.is_none_or(|since| since.elapsed() < period) {
            recent.push(format!("the leader has observed clients for less than {period:?}"));
        }
        recent
    }
}

/// Guard that counts a client without TLS while its request is served.
pub(crate) struct PlainClient {
    security: Arc<Security>,
    key: String,
}

impl PlainClient {
    /// Counts the client until a streamed response ends, and ends it when the mode becomes `strict`.
    pub(crate) fn attach(self, response: Response) -> Response {
        let security = self.security.clone();
        security.stream_while(response, Box::new(move || self.is_allowed()))
    }

    fn is_allowed(&self) -> bool {
        self.security.tls.mode() != Mode::Strict
    }
}

impl Drop for PlainClient {
    fn drop(&mut self) {
        if let Some(seen) = lock(&self.security.activity).observations.get_mut(&self.key) {
            seen.open_responses -= 1;
            seen.last_seen = Instant::now();
        }
    }
}

impl Security {
    pub(crate) fn activity(&self) -> MutexGuard<'_, Activity> {
        lock(&self.activity)
    }

    /// Closes the streams of hosts that were deleted between two states.
    pub(crate) fn evict_revoked(&self, before: &SecurityState, after: &SecurityState) {
        // Each change adds at most one host. Waking every stream for each join would take quadratic time.
        let changes = after.settings.version.saturating_sub(before.settings.version);
        if after.hosts.len() as u64 != before.hosts.len() as u64 + changes {
            lock(&self.activity).links.retain(|host, _| after.hosts.contains_key(host.as_str()));
            self.restrictions.send_replace(());
        }
    }

    /// Records a client that `strict` would refuse for lack of TLS.
    pub(crate) fn note_plain_client(self: &Arc<Self>, who: String) -> PlainClient {
        let key = lock(&self.activity).observe(&format!("plain HTTP: {who}"), 1);
        PlainClient { security: self.clone(), key }
    }

    /// Records a request that `strict` would deny.
    pub(crate) fn note_denial(&self, text: String) {
        lock(&self.activity).observe(&format!("strict would deny: {text}"), 0);
    }

    /// Ends a streamed response once `is_allowed` is false. It is checked after each revocation or change of mode.
    pub(crate) fn stream_while(
        &self,
        response: Response,
        is_allowed: Box<dyn Fn() -> bool + Send>,
    ) -> Response {
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        let mut restrictions = self.restrictions.subscribe();
        let refused = async move { while is_allowed() && restrictions.changed().await.is_ok() {} };
        response.map(|body| Body::from_stream(body.into_data_stream().take_until(refused)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_plain_stream_counts_while_it_is_open_and_ends_in_strict() {
        let security = Security::off();
        lock(&security.activity).set_observing(true);
        let body = Body::from_stream(futures::stream::pending::<std::io::Result<Vec<u8>>>());
        let response = security.note_plain_client("ana".into()).attach(Response::new(body));
        let mut stream = response.into_body().into_data_stream();
        assert!(futures::poll!(stream.next()).is_pending());
        for number in 0..2 * MAX_OBSERVATIONS {
            security.note_denial(number.to_string());
        }
        assert_eq!(lock(&security.activity).observations.len(), MAX_OBSERVATIONS);
        assert_eq!(lock(&security.activity).list_recent(Duration::ZERO), ["plain HTTP: ana"]);

        security.tls.set_mode(Mode::Strict);
        security.restrictions.send_replace(());
        assert!(stream.next().await.is_none());
        drop(stream);
        assert!(lock(&security.activity).list_recent(Duration::ZERO).is_empty());
    }
}
