//! Progress of an attempt's Python calls. The executor reports it, so that the driver tells slow work from a hang.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tepui_std_ext::sync::lock;
use tokio::time::Instant;

use crate::runtime::wire::PING_INTERVAL;

/// Until when an attempt counts as advancing. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct CallProgress(Arc<Mutex<Option<Instant>>>);

impl CallProgress {
    /// Sets the time that the next response may take. It is at least long enough for a ping to see the last one.
    pub(super) fn expect_response(&self, within: Duration) {
        *lock(&self.0) = Some(Instant::now() + within.max(2 * PING_INTERVAL));
    }

    pub(crate) fn is_advancing(&self) -> bool {
        lock(&self.0).is_some_and(|until| Instant::now() < until)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_advances_until_its_response_is_overdue() {
        let progress = CallProgress::default();
        assert!(!progress.is_advancing());

        progress.expect_response(Duration::from_secs(40));
        advance(Duration::from_secs(39)).await;
        assert!(progress.is_advancing());
        advance(Duration::from_secs(1)).await;
        assert!(!progress.is_advancing());
    }
}
