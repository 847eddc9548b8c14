//! `tepui attach`: what a task writes from now on, as it writes it; and, if it has a terminal, what is typed for it here.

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
    after_help = "What is typed here goes to a task that has a terminal (`tepui run --tty`), Ctrl-C too. Ctrl-P and Ctrl-Q, one
after the other, leave it; it goes on."
)]
pub struct AttachArgs {
    /// A task's id, or a driver's name.
    task: String,
    /// Only listen, even if the task has a terminal.
    #[arg(long)]
    no_stdin: bool,
    /// The framework, if several have a task of this id.
    #[arg(long, value_name = "ID")]
    framework: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Prints what a task writes, errors to standard error, until it ends.
///
/// # Errors
/// No leading master answers, the task does not run, or its agent refuses.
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
    let mut raw = at_terminal.then(Raw::start).transpose().context("prepare the terminal")?;
    // The end of a file here is not to end the task.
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
                    note(&format!("nothing that is typed here arrives: {error:#}"));
                }
            }
        }
    };
    drop(raw);
    match printed {
        Some(printed) => printed?,
        None => note("\nleft; the task goes on"),
    }
    Ok(ExitCode::SUCCESS)
}
