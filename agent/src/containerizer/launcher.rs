//! Launcher: prepares a container's runtime directory and starts its shim. Once the command is running, the container
//! is only monitored.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use tepui_proto::v1;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, Command};

use super::Settings;
use super::environment::{inherited, marks, variables};
use super::isolators::Isolator;
use super::lineage::has_inner;
use super::start::{Owner, Start};
use crate::fail_point;
use crate::images::Image;
use crate::layout::Layout;
use crate::supervise::confinement::Confinement;
use crate::supervise::records::{self, Spec};
use crate::supervise::streams::Streams;

/// Maximum length of the single status line that a shim writes.
const LINE_BYTES_MAX: u64 = 4096;

/// Creates the sandbox and the container's runtime directory. Blocking.
///
/// # Errors
/// Preparation failed; nothing was started.
pub(super) fn prepare(
    settings: &Settings,
    isolators: &[Box<dyn Isolator>],
    start: &Start,
) -> io::Result<Spec> {
    let (program, name, arguments) = match &start.owner {
        Owner::Executor(_) if start.is_built_in => own_executor(settings),
        _ => match &start.image {
            Some(image) => command_in(image, &start.command)?,
            None => command_line(&start.command),
        },
    };
    let mut spec = Spec {
        container_id: start.container_id.clone(),
        sandbox: String::new(),
        program,
        name,
        arguments,
        environment: Vec::new(),
        grace_ms: start.grace_ms,
        ends_with_agent: start.ends_with_agent(),
        confinement: Confinement::default(),
        disk_bytes: start.allowance.disk_bytes,
        view: None,
        streams: Streams::wanted(start.container.as_ref()),
        outer: None,
        stays: false,
    };
    for isolator in isolators {
        isolator.prepare(&settings.layout, start, &mut spec)?;
    }
    spec.stays = start.is_wanted_again && spec.is_plain();
    let seen = spec.view.as_ref().map(|view| view.seen(&spec.sandbox));
    let own = variables(settings, start, seen.as_deref().unwrap_or(&spec.sandbox));
    let of_image = start.image.iter().flat_map(|image| image.runtime.variables());
    spec.environment = of_image.chain(own).collect();
    let folder = settings.layout.container(&start.container_id);
    fs::create_dir_all(&folder)?;
    records::write_spec(&folder, &spec)?;
    Ok(spec)
}

/// Transfers the runtime directory and cgroups of a terminated container to one that is about to start. Returns whether
/// its shim can be reused too. Removes whatever cannot be transferred. Blocking.
pub(super) fn inherit(
    settings: &Settings,
    isolators: &[Box<dyn Isolator>],
    from: &str,
    start: &mut Start,
) -> bool {
    let (layout, to) = (&settings.layout, start.container_id.as_str());
    let folder = layout.container(to);
    // Check after the rename: under the old name, a nested container may be starting concurrently.
    if records::pass_on(&layout.container(from), &folder).is_err() || has_inner(&folder) {
        remove(layout, isolators, from);
        remove(layout, isolators, to);
        return false;
    }
    fail_point::pass("spare-half-taken");
    let refusals = isolators.iter().rev().filter(|isolator| !isolator.pass_on(layout, from, to)).count();
    start.inherits = refusals == 0;
    true
}

/// Removes all state of a container except its sandbox. Blocking.
pub(super) fn remove(layout: &Layout, isolators: &[Box<dyn Isolator>], container_id: &str) {
    for isolator in isolators.iter().rev() {
        isolator.clean_up(layout, container_id);
    }
    if let Err(error) = records::remove(&layout.container(container_id)) {
        tracing::warn!(container_id, %error, "failed to remove a container's runtime directory");
    }
}

/// Returns the command line of the default executor, which is a subcommand of this executable.
fn own_executor(settings: &Settings) -> (String, Option<String>, Vec<String>) {
    (settings.executable.clone(), None, vec!["executor".to_owned()])
}

/// Returns a command's program, its `argv[0]` if one is given, and its arguments.
pub(crate) fn command_line(command: &v1::CommandInfo) -> (String, Option<String>, Vec<String>) {
    let value = command.value().to_owned();
    if command.shell() {
        return ("/bin/sh".to_owned(), None, vec!["-c".to_owned(), value]);
    }
    // As in Mesos, `arguments` is the whole argv, including `argv[0]`.
    let mut arguments = command.arguments.iter().cloned();
    (value, arguments.next(), arguments.collect())
}

/// Like `command_line`, for a command in an image. As in Mesos, the image's entrypoint and cmd supply what the command
/// omits.
pub(super) fn command_in(
    image: &Image,
    command: &v1::CommandInfo,
) -> io::Result<(String, Option<String>, Vec<String>)> {
    if command.shell() || !command.value().is_empty() {
        return Ok(command_line(command));
    }
    let of_image = |words: &Option<Vec<String>>| words.clone().unwrap_or_default();
    let mut words = of_image(&image.runtime.entrypoint);
    if words.is_empty() && !command.arguments.is_empty() {
        words.extend(of_image(&image.runtime.cmd).into_iter().next());
    }
    words.extend(if command.arguments.is_empty() {
        of_image(&image.runtime.cmd)
    } else {
        command.arguments.clone()
    });
    let mut words = words.into_iter();
    let program =
        words.next().ok_or_else(|| io::Error::other("neither the task nor its image has a command"))?;
    Ok((program, None, words.collect()))
}

/// Spawns a shim and waits until it has started the container's command. A `tied` shim kills the command as soon as its
/// stdin is closed; the caller keeps that pipe open, and the kernel closes it when the caller exits.
///
/// # Errors
/// Returns the reason why the command did not start, and the shim process if it may still have to be killed.
pub(crate) async fn attend(
    mut command: Command,
    tied: bool,
    timeout: Duration,
) -> Result<Child, (String, Option<Child>)> {
    // The shim starts its own session. It is not killed when the agent exits, but it can detect that through its stdin.
    command
        .stdin(if tied { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(false);
    let mut child = command.spawn().map_err(|error| (format!("failed to start the shim: {error}"), None))?;
    let Some(stdout) = child.stdout.take() else {
        return Err(("failed to capture the shim's stdout".to_owned(), Some(child)));
    };
    let mut line = String::new();
    let mut reader = BufReader::new(stdout.take(LINE_BYTES_MAX));
    match tokio::time::timeout(timeout, reader.read_line(&mut line)).await {
        Err(_) => Err((format!("the command was not started within {timeout:?}"), Some(child))),
        Ok(Err(error)) => Err((format!("failed to read from the shim: {error}"), Some(child))),
        Ok(Ok(_)) => match line.trim_end().split_once(' ') {
            Some(("started", _)) => Ok(child),
            Some(("failed", reason)) => Err((reason.to_owned(), Some(child))),
            _ => Err(("the shim exited before starting the command".to_owned(), Some(child))),
        },
    }
}

/// Returns the base command for a helper process of a container. The caller adds the arguments.
pub(super) fn program(settings: &Settings, container_id: &str) -> Command {
    let empty = OsString::new();
    let (program, arguments) = settings.supervisor_command.split_first().unwrap_or((&empty, &[]));
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_clear()
        .envs(inherited(std::env::vars_os()))
        .envs(marks(settings, container_id))
        .current_dir(settings.layout.work_dir());
    command
}
