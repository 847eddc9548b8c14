//! Starts supervising processes. Owns the step from a launch to a running command; after it the container is only watched.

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

/// The one line that a supervising process says.
const LINE_BYTES_MAX: u64 = 4096;

/// Lays out the sandbox and the container's folder. Blocking.
///
/// # Errors
/// Nothing was started.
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

/// Gives the folder and the groups of a container that has ended to one that is to start. Returns whether its supervising process can be had
/// as well. Whatever cannot be given is removed. Blocking.
pub(super) fn inherit(
    settings: &Settings,
    isolators: &[Box<dyn Isolator>],
    from: &str,
    start: &mut Start,
) -> bool {
    let (layout, to) = (&settings.layout, start.container_id.as_str());
    let folder = layout.container(to);
    // Asked under the new name: under the old one, somebody may just be beginning a container in there.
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

/// Removes all of a container but its sandbox. Blocking.
pub(super) fn remove(layout: &Layout, isolators: &[Box<dyn Isolator>], container_id: &str) {
    for isolator in isolators.iter().rev() {
        isolator.clean_up(layout, container_id);
    }
    if let Err(error) = records::remove(&layout.container(container_id)) {
        tracing::warn!(container_id, %error, "failed to remove a container's folder");
    }
}

/// The executor that Mesos calls the default one is a subcommand of ours.
fn own_executor(settings: &Settings) -> (String, Option<String>, Vec<String>) {
    (settings.executable.clone(), None, vec!["executor".to_owned()])
}

/// Returns the program of a command, its name for itself if that is another one, and its arguments.
pub(crate) fn command_line(command: &v1::CommandInfo) -> (String, Option<String>, Vec<String>) {
    let value = command.value().to_owned();
    if command.shell() {
        return ("/bin/sh".to_owned(), None, vec!["-c".to_owned(), value]);
    }
    // As in Mesos the arguments are the whole of argv: the first one is the program's name for itself.
    let mut arguments = command.arguments.iter().cloned();
    (value, arguments.next(), arguments.collect())
}

/// Likewise for a command in an image, which may leave to the image what it does not say itself; as Mesos has it.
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

/// Runs a command that leads to a supervising process, and waits until that runs the command of its container. If it is `tied`, it ends
/// that as soon as its standard input is closed: the caller keeps that open, and the kernel closes it when the caller ends.
///
/// # Errors
/// The message says why there is no command. If the process is returned with it, it may still have to be ended.
pub(crate) async fn attend(
    mut command: Command,
    tied: bool,
    timeout: Duration,
) -> Result<Child, (String, Option<Child>)> {
    // It goes into a session of its own by itself; nothing here kills it when the agent goes, but it may see that by its input.
    command
        .stdin(if tied { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(false);
    let mut child =
        command.spawn().map_err(|error| (format!("start the supervising process: {error}"), None))?;
    let Some(stdout) = child.stdout.take() else {
        return Err(("the supervising process has no voice".to_owned(), Some(child)));
    };
    let mut line = String::new();
    let mut reader = BufReader::new(stdout.take(LINE_BYTES_MAX));
    match tokio::time::timeout(timeout, reader.read_line(&mut line)).await {
        Err(_) => Err((format!("the command was not started within {timeout:?}"), Some(child))),
        Ok(Err(error)) => Err((format!("listen to the supervising process: {error}"), Some(child))),
        Ok(Ok(_)) => match line.trim_end().split_once(' ') {
            Some(("started", _)) => Ok(child),
            Some(("failed", reason)) => Err((reason.to_owned(), Some(child))),
            _ => Err(("the supervising process ended before it started the command".to_owned(), Some(child))),
        },
    }
}

/// Returns the command for a process of ours that belongs to a container; its arguments are missing.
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
