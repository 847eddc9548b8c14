//! Sanitizing of output that may quote other users, so that it cannot control a terminal or reveal a URL's password.

use tepui_proto::redact::redact_text;
use tepui_proto::text::escape_control;

/// The escape sequences that tables use, without the leading ESC.
const TABLE_STYLES: [&str; 5] = ["[0m", "[1m", "[31m", "[32m", "[33m"];

/// Redacts URLs only, because hints such as "pass --credentials FILE" must stay readable.
pub(crate) fn redact_urls(text: &str) -> String {
    let words = text.split_inclusive(char::is_whitespace);
    words.map(|word| if word.contains("://") { redact_text(word) } else { word.into() }).collect()
}

/// Escapes control characters other than line breaks and tabs.
pub(super) fn escape_lines(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for part in text.replace("\r\n", "\n").split_inclusive(['\n', '\t']) {
        let (content, separator) = part.split_at(part.trim_end_matches(['\n', '\t']).len());
        escaped.extend([&*escape_control(content), separator]);
    }
    escaped
}

/// Like [`escape_lines`], but keeps the colors of tables.
pub(super) fn escape_styled(text: &str) -> String {
    let mut parts = text.split('\x1b');
    let mut escaped = escape_lines(parts.next().unwrap_or_default());
    for part in parts {
        let is_style = TABLE_STYLES.iter().any(|style| part.starts_with(style));
        escaped.push_str(if is_style { "\x1b" } else { r"\u{1b}" });
        escaped.push_str(&escape_lines(part));
    }
    escaped
}

/// Returns the number of characters in a line, without the colors of tables.
pub(crate) fn visible_width(line: &str) -> usize {
    let parts = line
        .split('\x1b')
        .map(|part| TABLE_STYLES.iter().find_map(|style| part.strip_prefix(style)).unwrap_or(part));
    parts.map(|part| part.chars().count()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Table;

    #[test]
    fn layout_and_table_colors_survive_but_other_controls_do_not() {
        assert_eq!(escape_styled("\x1b[1ma\tb\r\n\x1b[2J\r"), "\x1b[1ma\tb\n\\u{1b}[2J\\r");
    }

    #[test]
    fn a_cell_cannot_forge_a_row() {
        let mut table = Table::new(["NAME"], "");
        table.row(["a\nb\x1b[2J".to_owned()]);
        assert_eq!(table.render().lines().nth(1), Some(r"a\nb\u{1b}[2J"));
    }

    #[test]
    fn messages_lose_url_passwords_and_keep_hints() {
        assert_eq!(redact_urls("ftp://u:p@h: use --secret X"), "ftp://u:[redacted]@h: use --secret X");
    }
}
