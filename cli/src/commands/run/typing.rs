//! What is typed here, passed on to the terminal of the task. Owns the mode of our own terminal meanwhile.

use std::future::pending;
use std::time::Duration;

use anyhow::Context;
use futures::FutureExt;
use futures::future::BoxFuture;
use tepui_sdk::v1;

use crate::container::Container;
use crate::terminal::{self, Raw, Typing};

/// A task that takes no input may have ended, of which its update tells a moment later.
const END_PATIENCE: Duration = Duration::from_secs(1);

/// Passes on what is typed, once the task runs.
#[derive(Default)]
pub(super) struct Typist {
    telling: Option<BoxFuture<'static, anyhow::Result<()>>>,
    raw: Option<Raw>,
    begun: bool,
}

impl Typist {
    /// Begins with the first update that names the container; later ones change nothing.
    ///
    /// # Errors
    /// The terminal here cannot be used.
    pub(super) fn begin(&mut self, agent: &str, running: &v1::TaskStatus) -> anyhow::Result<()> {
        let id = running.container_status.as_ref().and_then(|status| status.container_id.clone());
        let Some(id) = id.filter(|_| !self.begun) else { return Ok(()) };
        let container = Container::at(agent.to_owned(), id, true)?;
        let at_terminal = terminal::is_here();
        self.raw = at_terminal.then(Raw::start).transpose().context("prepare the terminal")?;
        let input = terminal::input(Typing { at_terminal, tells_end: true }, None)?;
        let tell = async move {
            let told = container.tell(&container.id, input).await;
            if told.is_err() {
                tokio::time::sleep(END_PATIENCE).await;
            }
            told
        };
        self.telling = Some(tell.boxed());
        self.begun = true;
        Ok(())
    }

    /// Passes on what is typed for as long as it is polled. Ready only if that fails.
    pub(super) async fn failed(&mut self) -> anyhow::Error {
        if let Some(telling) = &mut self.telling {
            let told = telling.await;
            self.telling = None;
            if let Err(error) = told {
                self.raw = None;
                return error;
            }
        }
        pending().await
    }
}
