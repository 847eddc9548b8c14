//! Command output: table or JSON rendering, status messages, and formatting of sizes and durations.

mod json;
pub(crate) mod resources;
pub(crate) mod sanitize;
mod table;

use std::io::{self, IsTerminal, Write};

use serde::Serialize;

pub use table::Table;

/// Value of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable text.
    Table,
    /// Machine-readable JSON.
    Json,
}

/// Prints a result in the requested format.
///
/// # Errors
/// Fails if standard output cannot be written.
pub fn print<T: Serialize>(format: Format, value: &T, text: impl FnOnce() -> String) -> anyhow::Result<()> {
    match format {
        // A script gets values, such as that of a register, unchanged.
        Format::Table if io::stdout().is_terminal() => print_text(&sanitize::escape_styled(&text())),
        Format::Table => print_text(&text()),
        Format::Json => print_text(&json::pretty(value)?),
    }
}

/// Prints text with a final newline. Unlike `println!`, it does not panic on a closed pipe.
///
/// # Errors
/// Fails if standard output cannot be written.
pub fn print_text(text: &str) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    if !text.is_empty() && !text.ends_with('\n') {
        out.write_all(b"\n")?;
    }
    Ok(out.flush()?)
}

/// Prints a status message to standard error, without control characters and URL passwords.
pub(crate) fn print_status(text: &str) {
    let text = sanitize::escape_lines(&sanitize::redact_urls(text));
    // A failure to write to standard error cannot be reported.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Returns whether `NO_COLOR` is set (no-color.org).
pub(crate) fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}

/// Returns whether standard output may be colored.
pub(crate) fn is_colored() -> bool {
    io::stdout().is_terminal() && !no_color()
}

/// Formats a number with at most three decimals and no trailing zeros.
pub(crate) fn quantity(value: f64) -> String {
    let text = format!("{value:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Formats an amount of MiB as MiB, GiB or TiB.
pub(crate) fn megabytes(value: f64) -> String {
    let (value, unit) = match value {
        value if value >= 1024.0 * 1024.0 => (value / 1024.0 / 1024.0, "TiB"),
        value if value >= 1024.0 => (value / 1024.0, "GiB"),
        value => (value, "MiB"),
    };
    let text = format!("{value:.1}");
    format!("{} {unit}", text.trim_end_matches(".0"))
}

/// Formats milliseconds as a human-readable duration.
pub(crate) fn milliseconds(value: u64) -> String {
    match value {
        0..=999 => format!("{value} ms"),
        1_000..=59_999 => format!("{} s", quantity((value / 100) as f64 / 10.0)),
        60_000..=3_599_999 => format!("{} min {} s", value / 60_000, value / 1_000 % 60),
        _ => format!("{} h {} min", value / 3_600_000, value / 60_000 % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_short_and_exact() {
        assert_eq!([0.0, 0.1, 2.0, 1.2345, 100.0].map(quantity), ["0", "0.1", "2", "1.234", "100"]);
        assert_eq!([32.0, 1024.0, 1536.0, 1048576.0].map(megabytes), ["32 MiB", "1 GiB", "1.5 GiB", "1 TiB"]);
        assert_eq!(
            [0, 999, 1_500, 61_000, 3_660_000].map(milliseconds),
            ["0 ms", "999 ms", "1.5 s", "1 min 1 s", "1 h 1 min"]
        );
    }
}
