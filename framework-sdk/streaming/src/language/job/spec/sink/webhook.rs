//! The keys of the webhook sink.

use std::path::{Path, PathBuf};

use tepui_job_file::keys::{Key, KeyGroup};

use super::{Sink, SinkCapability, SinkProperties, SinkSpec, SinkTarget};
use crate::language::job::Guarantee;
use crate::language::job::parse::section::Section;
use crate::language::job::spec::secrets::read_password_path;
use crate::language::value::Column;

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "sink",
    keys: &[
        Key::text("url").required().about("`http` or `https` URL"),
        Key::path("password_file")
            .about("File with the password of the user in `url`, for Basic authentication"),
        Key::text("password_secret")
            .about("Name of a [secret](../operations/secrets.md#streaming-jobs), instead of `password_file`"),
    ],
    includes: &[],
};

/// A URL that receives each part of a batch as JSON lines.
#[derive(Clone, Debug)]
pub struct Webhook {
    pub url: reqwest::Url,
    /// The password of the URL's user, for Basic authentication. Read for every request.
    pub password_file: Option<PathBuf>,
}

impl SinkSpec for Webhook {
    fn properties(&self) -> SinkProperties {
        SinkProperties {
            kind: "webhook",
            guarantee: Guarantee::AtLeastOnce {
                because: "a request whose response is lost is sent again, with the same Idempotency-Key",
            },
            capabilities: &[SinkCapability::SmallBatches, SinkCapability::GracefulTermination],
        }
    }

    fn describe(&self, _: &Sink) -> String {
        format!("POST to {}", self.url.origin().ascii_serialization())
    }

    fn paths(&self) -> Vec<(&'static str, &Path)> {
        Vec::from_iter(self.password_file.as_deref().map(|path| ("sink.password_file", path)))
    }

    fn secret_paths(&self) -> Vec<&Path> {
        Vec::from_iter(self.password_file.as_deref())
    }

    fn appends_to(&self, other: &SinkTarget) -> bool {
        matches!(other, SinkTarget::Webhook(other) if self.url == other.url)
    }
}

pub(super) fn read(section: &mut Section<'_>, _: &[Column], checkpoint: &Path) -> Sink {
    Sink::staged(SinkTarget::Webhook(read_webhook(section)), checkpoint)
}

fn read_webhook(section: &mut Section<'_>) -> Webhook {
    let text = section.text("url");
    let password_file = read_password_path(section);
    let parsed = reqwest::Url::parse(&text).ok();
    match parsed.filter(|url| matches!(url.scheme(), "http" | "https") && url.has_host()) {
        Some(url) => {
            if password_file.is_some() && (url.username().is_empty() || url.password().is_some()) {
                section.report("url", "with a separate password, expected the form https://user@host/path");
            }
            Webhook { url, password_file }
        }
        None => {
            if !text.is_empty() {
                section.report("url", "expected a URL that starts with http:// or https://");
            }
            Webhook {
                url: reqwest::Url::parse("http://localhost").expect("the literal is a valid URL"),
                password_file,
            }
        }
    }
}
