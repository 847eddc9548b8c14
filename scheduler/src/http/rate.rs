//! Per-principal rate limiting of scheduler calls.
//!
//! Identifies the caller, supplies the clock and returns 429; the limiter itself is in the core. Only the leader counts
//! calls, and its counts are not carried over to the next leader.

use std::sync::{Mutex, PoisonError};

use hyper::StatusCode;
use hyper::header::{HeaderValue, RETRY_AFTER};
use tepui_proto::ids::FrameworkId;
use tepui_proto::v1::scheduler::Call;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::rate_limits::{RateLimiter, RateLimits};
use tokio::time::Instant;

use crate::http::auth::Principal;
use crate::http::error::Refusal;

/// Rate limiter in front of the core.
pub(crate) struct Gate {
    /// `None` if no limits are configured.
    limiter: Option<Mutex<RateLimiter>>,
    begun: Instant,
}

/// The sender of a call.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Sender {
    /// The authenticated principal, or else the framework's principal.
    pub(crate) principal: Option<String>,
    /// Whether the framework is in the registry.
    pub(crate) known: bool,
}

impl Sender {
    /// Identifies the sender of a call.
    pub(crate) fn of(call: &Call, shown: &Principal, registry: &Registry) -> Sender {
        let id = call.framework_id.as_ref().map(FrameworkId::from);
        let record = id.and_then(|id| registry.frameworks.get(&id));
        let told = record.and_then(|record| record.info.as_ref()?.principal.clone());
        Sender { principal: shown.clone().or(told), known: record.is_some() }
    }
}

impl Gate {
    pub(crate) fn new(limits: &RateLimits) -> Gate {
        let limiter = (!limits.is_empty()).then(|| Mutex::new(RateLimiter::new(limits)));
        Gate { limiter, begun: Instant::now() }
    }

    /// Admits a call. A call from an unknown framework without a principal is not counted: it is rejected later anyway,
    /// and must not consume the limit that other frameworks share.
    ///
    /// # Errors
    /// 429 with `Retry-After`.
    pub(crate) fn admit(&self, sender: &Sender) -> Result<(), Refusal> {
        let Some(limiter) = &self.limiter else { return Ok(()) };
        if !sender.known && sender.principal.is_none() {
            return Ok(());
        }
        let now_ms = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut limiter = limiter.lock().unwrap_or_else(PoisonError::into_inner);
        limiter.try_acquire(sender.principal.as_deref(), now_ms).map_err(|exceeded| {
            Refusal::new(StatusCode::TOO_MANY_REQUESTS, exceeded.to_string())
                .with_header(RETRY_AFTER, HeaderValue::from(exceeded.retry_after_secs))
        })
    }
}
