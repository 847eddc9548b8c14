//! `--watch`: repeats a listing until Ctrl-C. A terminal is redrawn; a pipe gets the listing whenever it changes.

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use tepui_std_ext::text::format_count;
use tokio::time::Instant;

use crate::output::{self, Format};

pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

type Render<'a> = dyn Fn() -> LocalBoxFuture<'a, anyhow::Result<String>> + 'a;

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct WatchFlag {
    /// Refresh until Ctrl-C.
    #[arg(long, short)]
    pub(crate) watch: bool,
}

impl WatchFlag {
    /// Prints a listing once, or repeatedly. After the first success, only a rejection by the masters is fatal.
    pub(crate) async fn print(self, format: Format, render: &Render<'_>) -> anyhow::Result<ExitCode> {
        if self.watch {
            tokio::select! {
                result = repeat(format, render) => result?,
                () = crate::signals::interrupted() => {}
            }
        } else {
            output::print_text(&render().await?)?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn repeat(format: Format, render: &Render<'_>) -> anyhow::Result<()> {
    let is_redrawn = format == Format::Table && io::stdout().is_terminal();
    let mut shown = None;
    let mut is_stale = false;

    loop {
        let started_at = Instant::now();
        match render().await {
            Ok(text) => {
                let text = if is_redrawn { fit_to_screen(&text) } else { text + "\n" };
                if std::mem::take(&mut is_stale) || shown.as_ref() != Some(&text) {
                    output::print_text(shown.insert(text))?;
                }
            }
            Err(error) if shown.is_none() => return Err(error),
            Err(error) => report_outage(error, &mut is_stale)?,
        }

        // A listing that is slow to produce is requested less often.
        tokio::time::sleep(started_at.elapsed().clamp(REFRESH_INTERVAL, MAX_REFRESH_INTERVAL)).await;
    }
}

/// Warns once about a failure that may pass, and returns any other.
pub(crate) fn report_outage(error: anyhow::Error, is_stale: &mut bool) -> anyhow::Result<()> {
    if crate::api::rejection_status(&error).is_some_and(|status| status != 429) {
        return Err(error);
    }
    if !std::mem::replace(is_stale, true) {
        output::print_status(&format!(
            "warning: the output is out of date; retrying: {}",
            error.root_cause()
        ));
    }
    Ok(())
}

/// Keeps the lines that fit the terminal, so that the first ones stay visible.
fn fit_to_screen(text: &str) -> String {
    let size =
        rustix::termios::tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_row > 2 && size.ws_col > 0);
    let (rows, columns) = size.map_or((u16::MAX, u16::MAX), |size| (size.ws_row - 2, size.ws_col));

    let mut screen = CLEAR_SCREEN.to_owned();
    let mut used_rows = 0;
    for (index, line) in text.lines().enumerate() {
        used_rows += output::sanitize::visible_width(line).div_ceil(columns.into()).max(1);
        if used_rows > rows.into() {
            return format!("{screen}({})", format_count(text.lines().count() - index, "more line"));
        }
        screen.extend([line, "\n"]);
    }
    screen
}
