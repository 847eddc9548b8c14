//! Display of `tepui stream run`: the progress line and the preview table.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use rustix::termios::tcgetwinsize;
use tepui_std_ext::text::format_count;
use tepui_streaming::infer::escape_controls;
use tepui_streaming::local::RunProgress;
use tepui_streaming::value::{Column, Type};

use crate::output::print_status;

const BAR_CHARS: usize = 20;
const MAX_CELL_CHARS: usize = 60;
const CLEAR_LINE: &str = "\r\u{1b}[K";

/// A line on standard error that is redrawn if that is a terminal, and erased on drop.
pub(super) struct ProgressLine {
    is_drawn: bool,
    waiting_for: Option<String>,
}

impl ProgressLine {
    /// `prints_rows` is whether the job writes to standard output, where the line would mix with its rows.
    pub(super) fn new(prints_rows: bool) -> Self {
        let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
        Self { is_drawn: io::stderr().is_terminal() && !is_dumb && !prints_rows, waiting_for: None }
    }

    pub(super) fn update(&mut self, progress: &RunProgress, elapsed: Duration) {
        if self.waiting_for != progress.waiting_for {
            self.waiting_for.clone_from(&progress.waiting_for);
            if let Some(reason) = &self.waiting_for {
                self.draw("");
                print_status(&format!("waiting for {}", escape_controls(reason)));
            }
        }
        self.draw(&render_progress(progress, elapsed));
    }

    /// Erases the line until the next update, to make room for a message.
    pub(super) fn clear(&self) {
        self.draw("");
    }

    fn draw(&self, text: &str) {
        if self.is_drawn {
            // A line that wraps cannot be redrawn.
            let width = tcgetwinsize(io::stderr()).ok().and_then(|size| size.ws_col.checked_sub(1));
            let width = usize::from(width.unwrap_or(79));
            // A failure to write to standard error cannot be reported.
            let _ = io::stderr().write_all(format!("{CLEAR_LINE}{text:.width$}\r").as_bytes());
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.draw("");
    }
}

fn render_progress(progress: &RunProgress, elapsed: Duration) -> String {
    let bar = progress.fraction.map(|fraction| {
        let filled = "#".repeat((fraction * BAR_CHARS as f64) as usize);
        format!("[{filled:-<BAR_CHARS$}] {:3.0}%  ", (fraction * 100.0).floor())
    });
    let totals = &progress.status.totals;
    let records = format_count(totals.records, "record");
    let rows = format_count(totals.output_rows, "row");
    format!("{}{records} in, {rows} out, {} s", bar.unwrap_or_default(), elapsed.as_secs())
}

/// Renders rows under their column names. Returns an empty string if there are none.
pub(super) fn render_preview(columns: &[Column], rows: &[Vec<Option<String>>], total_rows: u64) -> String {
    if rows.is_empty() {
        return String::new();
    }

    let mut lines = vec![String::new(); rows.len() + 1];
    for (index, column) in columns.iter().enumerate() {
        let fields = rows.iter().map(|row| row.get(index).and_then(Option::as_deref).unwrap_or_default());
        let cells: Vec<String> =
            std::iter::once(column.name.as_str()).chain(fields).map(format_cell).collect();
        let width = cells.iter().map(|cell| cell.chars().count()).max().unwrap_or(0);
        let is_number = matches!(column.kind, Type::Int | Type::Float) || column.kind.is_decimal();
        for (line, cell) in lines.iter_mut().zip(cells) {
            line.push_str(&if is_number { format!("{cell:>width$}  ") } else { format!("{cell:width$}  ") });
        }
    }

    if total_rows > rows.len() as u64 {
        lines.push(format!("({} of {total_rows} rows)", rows.len()));
    }
    lines.iter().flat_map(|line| [line.trim_end(), "\n"]).collect()
}

fn format_cell(text: &str) -> String {
    let text = escape_controls(text);
    if text.chars().count() > MAX_CELL_CHARS { format!("{text:.MAX_CELL_CHARS$}…") } else { text }
}
