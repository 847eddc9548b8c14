//! Capture of status messages: what a command prints to standard error, a resource route returns as its warnings.

use std::sync::{Arc, Mutex};

use tepui_std_ext::sync::lock;

/// Further messages of one request are dropped.
const MAX_MESSAGES: usize = 64;

tokio::task_local! {
    /// Receives the messages of the current task instead of standard error.
    pub(crate) static CAPTURE: StatusCapture;
}

/// The messages of one request. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct StatusCapture(Arc<Mutex<Vec<String>>>);

impl StatusCapture {
    pub(super) fn add(&self, text: &str) {
        let text = text.strip_prefix("warning: ").unwrap_or(text);
        let mut messages = lock(&self.0);
        if messages.len() < MAX_MESSAGES && messages.iter().all(|known| known != text) {
            messages.push(text.to_owned());
        }
    }

    /// Returns the messages since the previous call.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut *lock(&self.0))
    }
}
