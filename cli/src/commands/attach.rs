//! `tepui attach`: streams the new output of a task and, if the task has a terminal, forwards standard input to it.

use std::future::pending;
use std::pin::pin;
use std::process::ExitCode;

use anyhow::Context;
use tepui_proto::v1::agent::{Call, call};
use tokio::sync::oneshot;

use crate::args::ClientArgs;
use crate::container::Container;
use crate::output::note;
use crate::terminal::{self, Raw, Typing};

/// Flags of `tepui attach`.
#[derive(Clone, Debug, clap::Args)]
#[command(
    after_help = "If the task has a terminal (`tepui run --tty`), all input is forwarded to it, including Ctrl-C.
Press Ctrl-P and then Ctrl-Q to detach and leave the task running."
)]
pub struct AttachArgs {
    /// Task ID or driver name.
    task: String,
    /// Do not forward standard input, even if the task has a terminal.
    #[arg(long)]
    no_stdin: bool,
    /// Framework ID; required if several frameworks have a task with this ID.
    #[arg(long, value_name = "ID")]
    framework: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Copies a task's stdout and stderr to this process's until the task terminates or the user detaches.
///
/// # Errors
/// Fails if no leading master responds, the task is not running, or its agent rejects the request.
pub async fn run(args: AttachArgs) -> anyhow::Result<ExitCode> {
    terminal::guarded(Box::pin(attach(args))).await
}

async fn attach(args: AttachArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let container = Container::find(&client, &args.task, args.framework.as_deref()).await?;
    let attach = call::AttachContainerOutput { container_id: Some(container.id.clone()) };
    let r#type = Some(call::Type::AttachContainerOutput.into());
    let call = Call { r#type, attach_container_output: Some(attach), ..Default::default() };
    let said = container.listen(&call).await?;
    if args.no_stdin || !container.has_terminal {
        said.print().await?;
        return Ok(ExitCode::SUCCESS);
    }
    let at_terminal = terminal::is_here();
    let (leave, left) = oneshot::channel();
    let mut raw = at_terminal.then(Raw::start).transpose().context("put the terminal in raw mode")?;
    // EOF on local standard input must not terminate the task.
    let typing = Typing { at_terminal, tells_end: false };
    let input = terminal::input(typing, at_terminal.then_some(leave))?;
    let left = async {
        if left.await.is_err() {
            pending().await
        }
    };
    let mut left = pin!(left);
    let mut print = pin!(said.print());
    let mut tell = pin!(container.tell(&container.id, input));
    let mut is_told = false;
    let printed = loop {
        tokio::select! {
            printed = &mut print => break Some(printed),
            () = &mut left => break None,
            told = &mut tell, if !is_told => {
                is_told = true;
                if let Err(error) = told {
                    raw = None;
                    note(&format!("failed to forward input to the task: {error:#}"));
                }
            }
        }
    };
    drop(raw);
    match printed {
        Some(printed) => printed?,
        None => note("\ndetached; the task is still running"),
    }
    Ok(ExitCode::SUCCESS)
}
