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
    subject: Option<Arc<NoticeSubject>>,
}

/// One of several files of an operation, and what has been reported about it.
struct NoticeSubject {
    file: String,
    reported: Mutex<Vec<String>>,
}

impl Notices {
    /// Hands each message to `listener` at once, for a user who watches. The result then has only the later ones.
    pub fn forward_to(listener: fn(&str)) -> Self {
        Self { listener: Some(listener), ..Self::default() }
    }

    /// Returns the messages that were kept since the previous call. Those about one file stay for the whole operation.
    pub fn take(&self) -> Vec<String> {
        if self.subject.is_some() {
            return Vec::new();
        }
        std::mem::take(&mut *lock(&self.kept))
    }

    /// Returns notices that name a file, and report each message once although the file is checked twice.
    pub(crate) fn about(&self, file: &str) -> Self {
        let subject = NoticeSubject { file: file.to_owned(), reported: Mutex::default() };
        Self { subject: Some(Arc::new(subject)), ..self.clone() }
    }

    pub(crate) fn warn(&self, text: &str) {
        self.report("warning: ", text);
    }

    pub(crate) fn inform(&self, text: &str) {
        self.report("", text);
    }

    fn report(&self, label: &str, text: &str) {
        let mut text = text.to_owned();
        if let Some(subject) = &self.subject {
            let mut reported = lock(&subject.reported);
            if reported.len() == MAX_MESSAGES || reported.contains(&text) {
                return;
            }
            reported.push(text.clone());
            let prefix = format!("{}: ", subject.file);
            text = format!("{prefix}{}", text.trim_start_matches(&prefix));
        }

        if let Some(listener) = self.listener {
            return listener(&format!("{label}{text}"));
        }

        let text = escape_lines(&redact_urls(&text));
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
