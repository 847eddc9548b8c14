//! Input forwarding of `tepui run --tty`: sends standard input to the task's terminal, and keeps the local terminal in
//! raw mode meanwhile.

use std::future::pending;
use std::time::Duration;

use anyhow::Context;
use futures::FutureExt;
use futures::future::BoxFuture;
use tepui_sdk::v1;

use crate::container::Container;
use crate::terminal::{self, Raw, Typing};

/// Delay before an input error is reported. The task may have just terminated, in which case its update arrives first.
const END_PATIENCE: Duration = Duration::from_secs(1);

/// Forwards input once the task is running.
#[derive(Default)]
pub(super) struct Typist {
    telling: Option<BoxFuture<'static, anyhow::Result<()>>>,
    raw: Option<Raw>,
    begun: bool,
}

impl Typist {
    /// Starts forwarding on the first update that has a container ID. Later calls have no effect.
    ///
    /// # Errors
    /// Fails if the local terminal cannot be set up.
    pub(super) fn begin(&mut self, agent: &str, running: &v1::TaskStatus) -> anyhow::Result<()> {
        let id = running.container_status.as_ref().and_then(|status| status.container_id.clone());
        let Some(id) = id.filter(|_| !self.begun) else { return Ok(()) };
        let container = Container::at(agent.to_owned(), id, true)?;
        let at_terminal = terminal::is_here();
        self.raw = at_terminal.then(Raw::start).transpose().context("put the terminal in raw mode")?;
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

    /// Forwards input while it is polled. Completes only if forwarding fails.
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
