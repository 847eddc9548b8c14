//! Client of the zygote, the process that forks shims. Starts the zygote and replaces it if it exits or hangs. Shims
//! forked by a lost zygote keep running and are monitored through their lock files from then on.

use std::collections::BTreeMap;
use std::io::{self, PipeReader, Read};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::fs::{OFlags, fcntl_setfl};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::Settings;
use super::launcher;
use crate::fail_point;
use crate::supervise::nursery::{NAME, PRESENT, ROLL_CALL, Request};
use crate::supervise::records::{self, ExitRecord, Started};
use crate::supervise::{next, processes};

const QUEUE: usize = 64;
const LOST: &str = "the shim exited before starting the command";
/// Attempts per launch when the zygote or the shim dies without responding.
const ATTEMPTS: u32 = 5;
/// Poll interval for a shim that holds its lock but has not written a record yet.
const FIND_PAUSE: Duration = Duration::from_millis(5);
/// Delay between attempts to start a zygote.
const PAUSE: Duration = Duration::from_millis(200);
/// Number of pings sent to the zygote per launch timeout, and how many it may miss (`MISSED_MAX`), which leaves half of
/// the timeout for its replacement. Misses are counted rather than timed, so that an agent that was paused itself does
/// not blame the zygote.
const ROLL_CALLS: u32 = 10;
const MISSED_MAX: u32 = 4;

/// A shim whose command is running.
#[derive(Debug)]
pub(super) struct Supervisor {
    pub(super) started: Started,
    /// An error means that no notification will come; the shim's lock must be polled instead.
    pub(super) ended: oneshot::Receiver<End>,
}

/// How a shim finished its command.
#[derive(Debug)]
pub(super) enum End {
    /// The shim has exited; its runtime directory has the details.
    Gone,
    /// The shim waits for another command. The last one exited by itself with this raw wait status and left no
    /// processes. The exit record has the same status.
    Waits(Waiting, i32),
}

/// An idle shim that waits for another command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiting {
    pub(super) id: u64,
}

/// Why a command was not started.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) message: String,
    /// PID of a shim that may still be hanging mid-launch.
    pub(super) pid: Option<i32>,
}

struct Wish {
    folder: PathBuf,
    waiting: Option<Waiting>,
    forked: oneshot::Sender<i32>,
    started: oneshot::Sender<Result<Option<u64>, String>>,
    ended: oneshot::Sender<End>,
}

/// Handle for requesting shims from the zygote.
pub(super) struct Nursery {
    wishes: mpsc::Sender<Wish>,
}

impl Nursery {
    /// Returns the handle and a background task that must run until the agent stops.
    pub(super) fn new(
        settings: &Settings,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (wishes, queue) = mpsc::channel(QUEUE);
        (Self { wishes }, serve(settings.clone(), queue, stop))
    }

    /// Hands a prepared container to the idle shim in its runtime directory, or else to a new one, and waits until the
    /// command is running.
    ///
    /// # Errors
    /// The command was not started, but there may be a shim to kill.
    pub(super) async fn start(
        &self,
        folder: &Path,
        mut waiting: Option<Waiting>,
        timeout: Duration,
    ) -> Result<Supervisor, Failure> {
        let deadline = Instant::now() + timeout;
        for _ in 0..ATTEMPTS {
            match self.ask(folder, waiting.take(), timeout).await {
                // The zygote died, or the idle shim has just exited. The command may or may not have started.
                Err(Failure { message, .. }) if message == LOST => {
                    if let Some(found) = find(folder, deadline).await {
                        return found;
                    }
                }
                asked => return asked,
            }
        }
        Err(Failure { message: LOST.to_owned(), pid: None })
    }

    async fn ask(
        &self,
        folder: &Path,
        waiting: Option<Waiting>,
        timeout: Duration,
    ) -> Result<Supervisor, Failure> {
        let (forked, mut pid) = oneshot::channel();
        let (started, answer) = oneshot::channel();
        let (ended, end) = oneshot::channel();
        let wish = Wish { folder: folder.to_owned(), waiting, forked, started, ended };
        let sent_and_answered = async {
            self.wishes.send(wish).await.map_err(|_| ())?;
            answer.await.map_err(|_| ())
        };
        let answer = tokio::time::timeout(timeout, sent_and_answered).await;
        let message = match answer {
            Ok(Ok(Ok(start_time))) => {
                // The zygote and the shim both report, in either order.
                if let Ok(pid) = pid.await {
                    // A shim of another version may not report its start time.
                    let start_time = start_time.or_else(|| Some(processes::stat(pid)?.start_time));
                    let started = Started { pid, start_time: start_time.unwrap_or_default(), earlier: None };
                    return Ok(Supervisor { started, ended: end });
                }
                return Err(Failure { message: LOST.to_owned(), pid: None });
            }
            Ok(Ok(Err(reason))) => reason,
            Ok(Err(())) => LOST.to_owned(),
            Err(_) => format!("the command was not started within {timeout:?}"),
        };
        Err(Failure { message, pid: pid.try_recv().ok() })
    }
}

/// Determines from the records the outcome of a launch whose response was lost. Returns `None` if it has not begun.
/// Retrying is safe even if it is just beginning: of two shims in one directory, only the first starts the command.
async fn find(folder: &Path, deadline: Instant) -> Option<Result<Supervisor, Failure>> {
    loop {
        // Check the lock before the records: a shim that has released it has written all of them.
        let is_attended = matches!(records::try_lock(folder), Ok(None));
        if let Ok(Some(ExitRecord::NotStarted { message, .. })) = records::read_exit(folder) {
            return Some(Err(Failure { message, pid: None }));
        }
        if let Ok(Some(started)) = records::read_started(folder) {
            return Some(Ok(Supervisor { started, ended: oneshot::channel().1 }));
        }
        if !is_attended || Instant::now() > deadline {
            return None;
        }
        tokio::time::sleep(FIND_PAUSE).await;
    }
}

async fn serve(settings: Settings, mut wishes: mpsc::Receiver<Wish>, stop: CancellationToken) {
    // Containers that must terminate with the agent detect its exit by EOF on their zygote's stdin, so those pipes stay
    // open after a zygote is lost.
    let mut inputs = Vec::new();
    let mut asked = Asked::default();
    let between_calls = (settings.timers.launch_timeout / ROLL_CALLS).max(PAUSE);
    loop {
        match spawn(&settings) {
            Ok(mut process) => {
                let talked = tokio::select! {
                    talked = talk(&mut process, &mut asked, &mut wishes, between_calls) => talked,
                    // The zygote exits on EOF on its stdin.
                    () = stop.cancelled() => return,
                };
                let before = asked.open.len();
                if let Err(error) = talked {
                    tracing::warn!(%error, "lost the zygote; starting a new one");
                    // Do not wait for it: it may be in uninterruptible sleep.
                    let _gone = process.child.start_kill();
                    if error.kind() == io::ErrorKind::TimedOut {
                        asked.keep_unread(take_back(&process.unread));
                    } else {
                        // The executable may be unable to run at all, so fail the pending requests now.
                        asked.give_up();
                    }
                }
                if asked.open.len() < before {
                    inputs.push(process.input);
                }
            }
            Err(error) => tracing::error!(%error, "failed to start the zygote"),
        }
        tokio::select! {
            () = tokio::time::sleep(PAUSE) => {}
            () = stop.cancelled() => return,
        }
        if wishes.is_closed() && wishes.is_empty() {
            return;
        }
    }
}

/// The zygote process and both ends of its stdin pipe.
struct Process {
    child: Child,
    input: pipe::Sender,
    unread: PipeReader,
}

fn spawn(settings: &Settings) -> io::Result<Process> {
    let (unread, input) = io::pipe()?;
    let input = pipe::Sender::from_owned_fd(input.into())?;
    let mut command: Command = launcher::program(settings, NAME);
    command.arg(NAME).stdin(unread.try_clone()?).stdout(Stdio::piped()).stderr(Stdio::null());
    Ok(Process { child: command.kill_on_drop(false).spawn()?, input, unread })
}

/// Drains a pipe. Each byte goes to exactly one reader, so the zygote has not acted on these bytes and never will.
fn take_back(mut pipe: &PipeReader) -> Vec<u8> {
    let mut bytes = Vec::new();
    if fcntl_setfl(pipe, OFlags::NONBLOCK).is_ok() {
        let _would_wait = pipe.read_to_end(&mut bytes);
    }
    bytes
}

/// Forwards requests and responses until the zygote exits, hangs (`TimedOut`), or the request channel closes.
async fn talk(
    process: &mut Process,
    asked: &mut Asked,
    wishes: &mut mpsc::Receiver<Wish>,
    between_calls: Duration,
) -> io::Result<()> {
    let Process { child, input, .. } = process;
    let output =
        child.stdout.take().ok_or_else(|| io::Error::other("failed to capture the zygote's stdout"))?;
    let mut lines = BufReader::new(output).lines();
    // Ping even when no launch is pending, because the zygote also reports exits.
    let mut roll_calls = tokio::time::interval(between_calls);
    roll_calls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    roll_calls.reset();
    let mut missed = 0;
    loop {
        tokio::select! {
            // Its children share its stdout, so EOF cannot be relied on to detect its exit.
            status = child.wait() => return Err(io::Error::other(status?.to_string())),
            line = lines.next_line() => match line? {
                None => return Err(io::Error::other("the zygote closed its stdout")),
                Some(line) if line == PRESENT => missed = 0,
                Some(line) => hear(&mut asked.open, &line),
            },
            // Write concurrently with the other branches, since the pipe to a hung zygote fills up.
            written = input.write(&asked.unsent), if !asked.unsent.is_empty() => {
                asked.unsent.drain(..written?);
            }
            wish = wishes.recv() => match wish {
                Some(wish) => asked.add(wish)?,
                None => return Ok(()),
            },
            _ = roll_calls.tick() => {
                if missed == MISSED_MAX {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "the zygote does not respond"));
                }
                missed += 1;
                asked.unsent.extend(ROLL_CALL);
            }
        }
    }
}

/// Requests that the zygote has not yet received or completed.
#[derive(Default)]
struct Asked {
    last_id: u64,
    open: BTreeMap<u64, Open>,
    unsent: Vec<u8>,
}

impl Asked {
    fn add(&mut self, Wish { folder, waiting, forked, started, ended }: Wish) -> io::Result<()> {
        let (started, ended) = (Some(started), Some(ended));
        // An idle shim that is not in `open` has exited or can no longer report to the agent.
        if let Some(Waiting { id }) = waiting
            && let Some(one) = self.open.get_mut(&id)
            && let Some(pid) = one.pid
            && next::tell(&folder).is_ok()
        {
            fail_point::pass("spare-told");
            let _gone = forked.send(pid);
            (one.started, one.ended) = (started, ended);
            return Ok(());
        }
        self.last_id += 1;
        self.unsent.extend(serde_json::to_vec(&Request { id: self.last_id, folder })?);
        self.unsent.push(b'\n');
        self.open.insert(self.last_id, Open { pid: None, forked: Some(forked), started, ended });
        Ok(())
    }

    /// Drops all requests. IDs keep increasing, because the warm pool still holds IDs of the lost zygote.
    fn give_up(&mut self) {
        *self = Self { last_id: self.last_id, ..Self::default() };
    }

    /// Keeps for the next zygote the requests that a caller still waits for and that this zygote has not started to
    /// read. Any other request may have been forked without a response; its runtime directory shows whether it was.
    fn keep_unread(&mut self, mut unread: Vec<u8>) {
        unread.append(&mut self.unsent);
        let mut all = std::mem::take(&mut self.open);
        for line in unread.split_inclusive(|byte| *byte == b'\n') {
            if let Ok(Request { id, .. }) = serde_json::from_slice(line)
                && let Some(one) =
                    all.remove(&id).filter(|one| one.ended.as_ref().is_some_and(|ended| !ended.is_closed()))
            {
                self.open.insert(id, one);
                self.unsent.extend(line);
            }
        }
    }
}

/// A request whose shim has not exited.
struct Open {
    pid: Option<i32>,
    forked: Option<oneshot::Sender<i32>>,
    /// Receives the shim's start time, or the reason why it did not start the command.
    started: Option<oneshot::Sender<Result<Option<u64>, String>>>,
    /// `None` while the shim waits for another command.
    ended: Option<oneshot::Sender<End>>,
}

/// Dispatches a line from the zygote or a shim. The requester may have stopped waiting.
fn hear(open: &mut BTreeMap<u64, Open>, line: &str) {
    let mut words = line.splitn(3, ' ');
    let Some(id) = words.next().and_then(|id| id.parse::<u64>().ok()) else { return };
    let (word, rest) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    if word == "ended" {
        if let Some(ended) = open.remove(&id).and_then(|one| one.ended) {
            let _gone = ended.send(End::Gone);
        }
        return;
    }
    let Some(one) = open.get_mut(&id) else { return };
    match word {
        "forked" => {
            one.pid = rest.parse().ok();
            if let (Some(forked), Some(pid)) = (one.forked.take(), one.pid) {
                let _gone = forked.send(pid);
            }
        }
        "waits" => {
            if let (Some(ended), Ok(status)) = (one.ended.take(), rest.parse()) {
                let _gone = ended.send(End::Waits(Waiting { id }, status));
            }
        }
        "started" | "failed" => {
            if let Some(started) = one.started.take() {
                let start_time = || rest.split(' ').nth(1)?.parse().ok();
                let _gone =
                    started.send(if word == "started" { Ok(start_time()) } else { Err(rest.to_owned()) });
            }
        }
        _ => tracing::debug!(line, "unexpected line from the zygote"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unread_requests_are_resent() {
        let mut asked = Asked::default();
        let mut ends = Vec::new();
        for _ in 0..5 {
            let (forked, started, (ended, end)) =
                (oneshot::channel().0, oneshot::channel().0, oneshot::channel());
            asked.add(Wish { folder: "/c".into(), waiting: None, forked, started, ended }).unwrap();
            ends.push(end);
        }
        let (all, each) = (asked.unsent.clone(), asked.unsent.len() / 5);
        // Request 1 was read, 2 partly read, 4 partly sent, and 5 abandoned.
        let unread = asked.unsent.drain(..3 * each + 4).skip(each + 1).collect();
        ends.pop();
        asked.keep_unread(unread);
        assert_eq!(asked.open.into_keys().collect::<Vec<_>>(), [3, 4]);
        assert_eq!(asked.unsent, all[2 * each..4 * each]);
    }

    #[test]
    fn an_exit_reported_before_the_fork_loses_neither_event() {
        let mut asked = Asked::default();
        let ((forked, mut pid), started, (ended, mut end)) =
            (oneshot::channel(), oneshot::channel().0, oneshot::channel());
        asked.add(Wish { folder: "/c".into(), waiting: None, forked, started, ended }).unwrap();
        for line in ["1 started 8 99", "1 waits 256", "1 forked 7"] {
            hear(&mut asked.open, line);
        }
        assert!(matches!(end.try_recv(), Ok(End::Waits(Waiting { id: 1 }, 256))));
        assert_eq!((pid.try_recv(), asked.open[&1].pid), (Ok(7), Some(7)));
        hear(&mut asked.open, "1 ended");
        assert!(asked.open.is_empty());
    }

    #[test]
    fn an_idle_shim_of_a_lost_zygote_is_not_mistaken_for_a_new_request() {
        let folder = tempfile::tempdir().unwrap();
        // A regular file stands in for a FIFO that has a reader.
        std::fs::write(folder.path().join("next"), "").unwrap();
        let mut asked = Asked::default();
        let add = |asked: &mut Asked, waiting| {
            let (forked, started, ended) = (oneshot::channel().0, oneshot::channel().0, oneshot::channel().0);
            asked.add(Wish { folder: folder.path().to_owned(), waiting, forked, started, ended }).unwrap();
        };
        add(&mut asked, None);
        asked.give_up();
        add(&mut asked, None);
        asked.open.values_mut().for_each(|one| one.pid = Some(7));
        add(&mut asked, Some(Waiting { id: 1 }));
        assert_eq!(asked.open.len(), 2);
    }
}
