//! Sanitizing of output that may quote other users, so that it cannot control a terminal.

use tepui_workloads::text::escape_lines;

/// The escape sequences that tables use, without the leading ESC.
const TABLE_STYLES: [&str; 5] = ["[0m", "[1m", "[31m", "[32m", "[33m"];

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
}
