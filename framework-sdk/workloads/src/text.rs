//! Text for people that commands and routes share. It may quote other users, so it must neither control a terminal
//! nor reveal the password of a URL.

use tepui_proto::redact::redact_text;
use tepui_proto::resources::{Amount, Resources};
use tepui_proto::text::escape_control;

/// Redacts URLs only, because hints such as "pass --credentials FILE" must stay readable.
pub fn redact_urls(text: &str) -> String {
    let words = text.split_inclusive(char::is_whitespace);
    words.map(|word| if word.contains("://") { redact_text(word) } else { word.into() }).collect()
}

/// Escapes control characters other than line breaks and tabs.
pub fn escape_lines(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for part in text.replace("\r\n", "\n").split_inclusive(['\n', '\t']) {
        let (content, separator) = part.split_at(part.trim_end_matches(['\n', '\t']).len());
        escaped.extend([&*escape_control(content), separator]);
    }
    escaped
}

/// Formats an error and its causes without repeating any: many errors already include their cause in their message.
pub fn join_causes(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.is_empty() {
            text = cause;
        } else if !text.ends_with(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

/// Formats a number with at most three decimals and no trailing zeros.
pub fn quantity(value: f64) -> String {
    let text = format!("{value:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Formats one scalar in the syntax of flags: `cpus:2`, `mem:4GiB`. Sizes are not rounded.
pub fn format_scalar(name: &str, value: f64) -> String {
    match name {
        "mem" | "disk" if value >= 1024.0 && value % 256.0 == 0.0 => {
            format!("{name}:{}GiB", quantity(value / 1024.0))
        }
        "mem" | "disk" => format!("{name}:{}MiB", quantity(value)),
        _ => format!("{name}:{}", quantity(value)),
    }
}

/// Formats resources in the syntax of flags, without their roles.
pub fn format_resources(resources: &Resources) -> String {
    let entries = resources.iter().map(|(identity, amount)| match amount {
        Amount::Scalar(value) => format_scalar(identity.name(), value.to_f64()),
        other => format!("{}:{other}", identity.name()),
    });
    entries.collect::<Vec<_>>().join(";")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_lose_url_passwords_and_keep_hints() {
        assert_eq!(redact_urls("ftp://u:p@h: use --secret X"), "ftp://u:[redacted]@h: use --secret X");
    }
}
