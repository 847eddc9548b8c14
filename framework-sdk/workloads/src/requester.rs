//! The user for whom an operation runs: a client with the rights of that user, and the messages for them.

use std::sync::{Arc, Mutex};

use tepui_sdk::operator::Client;
use tepui_std_ext::sync::lock;

use crate::text::{escape_lines, redact_urls};

/// Further messages of one operation are not kept.
const MAX_MESSAGES: usize = 64;

#[derive(Clone)]
pub struct Requester {
    pub client: Client,
    pub notices: Notices,
}

/// The messages that arise during an operation. By default, they become the `warnings` of its result. Clones share
/// them.
#[derive(Clone, Default)]
pub struct Notices {
    listener: Option<fn(&str)>,
    kept: Arc<Mutex<Vec<String>>>,
}

impl Notices {
    /// Hands each message to `listener` at once, for a user who watches. The result then has only the later ones.
    pub fn forward_to(listener: fn(&str)) -> Self {
        Self { listener: Some(listener), ..Self::default() }
    }

    /// Returns the messages that were kept since the previous call.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *lock(&self.kept))
    }

    pub(crate) fn warn(&self, text: &str) {
        match self.listener {
            Some(listener) => listener(&format!("warning: {text}")),
            None => self.inform(text),
        }
    }

    pub(crate) fn inform(&self, text: &str) {
        if let Some(listener) = self.listener {
            return listener(text);
        }

        let text = escape_lines(&redact_urls(text));
        let mut kept = lock(&self.kept);
        if kept.len() < MAX_MESSAGES && !kept.contains(&text) {
            kept.push(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_messages_are_distinct_bounded_and_without_passwords() {
        let notices = Notices::default();
        for index in 0..2 * MAX_MESSAGES {
            notices.warn("ftp://u:p@h is slow");
            notices.inform(&index.to_string());
        }

        let kept = notices.take();
        assert_eq!(kept[..3], ["ftp://u:[redacted]@h is slow", "0", "1"]);
        assert_eq!(kept.len(), MAX_MESSAGES);
    }
}
