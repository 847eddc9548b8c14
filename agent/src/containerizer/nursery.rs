//! The agent's side of the process that forks supervising processes. Owns that process, and starts another one should it ever end or hang:
//! what it had forked goes on, and is watched by its locks from then on.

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
const LOST: &str = "the supervising process ended before it started the command";
/// Of one start, while the processes that are asked for it die without a word.
const ATTEMPTS: u32 = 5;
/// Between two looks at a supervising process that has its lock and no record yet.
const FIND_PAUSE: Duration = Duration::from_millis(5);
/// Between two attempts to have a process that forks.
const PAUSE: Duration = Duration::from_millis(200);
/// How often it is asked for a sign of life in the time that a start may take, and how many of these it may miss: the next one has half of that
/// time left. Counted and not timed, so that an agent that stood still itself does not blame it.
const ROLL_CALLS: u32 = 10;
const MISSED_MAX: u32 = 4;

/// A supervising process that runs its command.
#[derive(Debug)]
pub(super) struct Supervisor {
    pub(super) started: Started,
    /// An error means that nobody will tell: its lock does.
    pub(super) ended: oneshot::Receiver<End>,
}

/// How a supervising process is done with its command.
#[derive(Debug)]
pub(super) enum End {
    /// It is gone; its folder tells the rest.
    Gone,
    /// The command has ended by itself, with this raw wait status, and left nothing. That is in the exit record, too.
    Waits(Waiting, i32),
}

/// A supervising process that waits for another command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiting {
    pub(super) id: u64,
}

/// Why there is no command.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) message: String,
    /// The process that may still hang in the middle of the start.
    pub(super) pid: Option<i32>,
}

struct Wish {
    folder: PathBuf,
    waiting: Option<Waiting>,
    forked: oneshot::Sender<i32>,
    started: oneshot::Sender<Result<Option<u64>, String>>,
    ended: oneshot::Sender<End>,
}

/// Where supervising processes come from.
pub(super) struct Nursery {
    wishes: mpsc::Sender<Wish>,
}

impl Nursery {
    /// Returns it, and the work to be done beside the agent until it stops.
    pub(super) fn new(
        settings: &Settings,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (wishes, queue) = mpsc::channel(QUEUE);
        (Self { wishes }, serve(settings.clone(), queue, stop))
    }

    /// Gives a prepared container to the supervising process that waits at its folder, or else to a new one, and waits until that runs the
    /// command.
    ///
    /// # Errors
    /// There is no command, but there may be a process to be ended.
    pub(super) async fn start(
        &self,
        folder: &Path,
        mut waiting: Option<Waiting>,
        timeout: Duration,
    ) -> Result<Supervisor, Failure> {
        let deadline = Instant::now() + timeout;
        for _ in 0..ATTEMPTS {
            match self.ask(folder, waiting.take(), timeout).await {
                // The process that forks has died, or the one that waited has left just now. That says nothing about the command.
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
                // Two processes tell of it, in whatever order.
                if let Ok(pid) = pid.await {
                    // One of another build may not tell.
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

/// Returns what came of a start that nobody will tell of, or nothing if it has not begun. To ask for it again is safe even if it just does: of two
/// supervising processes in one folder only the first starts anything.
async fn find(folder: &Path, deadline: Instant) -> Option<Result<Supervisor, Failure>> {
    loop {
        // Before the records: who has let go of the lock has written all of them.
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
    // Containers that are to end with the agent see that by the input of the process that forked them, not by its end.
    let mut inputs = Vec::new();
    let mut asked = Asked::default();
    let between_calls = (settings.timers.launch_timeout / ROLL_CALLS).max(PAUSE);
    loop {
        match spawn(&settings) {
            Ok(mut process) => {
                let talked = tokio::select! {
                    talked = talk(&mut process, &mut asked, &mut wishes, between_calls) => talked,
                    // It sees that its input ends.
                    () = stop.cancelled() => return,
                };
                let before = asked.open.len();
                if let Err(error) = talked {
                    tracing::warn!(%error, "the process that starts commands is lost; there will be another");
                    // Not waited for: it may hang where no signal reaches it.
                    let _gone = process.child.start_kill();
                    if error.kind() == io::ErrorKind::TimedOut {
                        asked.keep_unread(take_back(&process.unread));
                    } else {
                        // It may be a program that cannot run at all: nobody is to wait for that.
                        asked.give_up();
                    }
                }
                if asked.open.len() < before {
                    inputs.push(process.input);
                }
            }
            Err(error) => tracing::error!(%error, "no process that starts commands"),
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

/// The process that forks, and both ends of its input.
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

/// Empties a pipe. It gives each byte to one reader, so nobody else has acted on these or ever will.
fn take_back(mut pipe: &PipeReader) -> Vec<u8> {
    let mut bytes = Vec::new();
    if fcntl_setfl(pipe, OFlags::NONBLOCK).is_ok() {
        let _would_wait = pipe.read_to_end(&mut bytes);
    }
    bytes
}

/// Passes wishes on and answers back, until the process ends or hangs (`TimedOut`), or nobody wishes any more.
async fn talk(
    process: &mut Process,
    asked: &mut Asked,
    wishes: &mut mpsc::Receiver<Wish>,
    between_calls: Duration,
) -> io::Result<()> {
    let Process { child, input, .. } = process;
    let output = child.stdout.take().ok_or_else(|| io::Error::other("it has no streams"))?;
    let mut lines = BufReader::new(output).lines();
    // Also while nothing is to start: it tells of ends, too.
    let mut roll_calls = tokio::time::interval(between_calls);
    roll_calls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    roll_calls.reset();
    let mut missed = 0;
    loop {
        tokio::select! {
            // Its children have its output too, so only its end tells that it is gone.
            status = child.wait() => return Err(io::Error::other(status?.to_string())),
            line = lines.next_line() => match line? {
                None => return Err(io::Error::other("it says nothing any more")),
                Some(line) if line == PRESENT => missed = 0,
                Some(line) => hear(&mut asked.open, &line),
            },
            // Beside the others, since the pipe to one that hangs gets full.
            written = input.write(&asked.unsent), if !asked.unsent.is_empty() => {
                asked.unsent.drain(..written?);
            }
            wish = wishes.recv() => match wish {
                Some(wish) => asked.add(wish)?,
                None => return Ok(()),
            },
            _ = roll_calls.tick() => {
                if missed == MISSED_MAX {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "it does not answer"));
                }
                missed += 1;
                asked.unsent.extend(ROLL_CALL);
            }
        }
    }
}

/// What the process that forks still has to hear or to answer.
#[derive(Default)]
struct Asked {
    last_id: u64,
    open: BTreeMap<u64, Open>,
    unsent: Vec<u8>,
}

impl Asked {
    fn add(&mut self, Wish { folder, waiting, forked, started, ended }: Wish) -> io::Result<()> {
        let (started, ended) = (Some(started), Some(ended));
        // One that is not known here is gone, or speaks to nobody any more.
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

    /// Keeps nothing for the next process. Numbers go on: spares still have those that this one knew.
    fn give_up(&mut self) {
        *self = Self { last_id: self.last_id, ..Self::default() };
    }

    /// Keeps for the next process the wishes that somebody still waits for and of which this one has read nothing. Any other may have been
    /// forked without a word: its folder tells.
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

/// A wish whose process has not ended.
struct Open {
    pid: Option<i32>,
    forked: Option<oneshot::Sender<i32>>,
    /// Hears since when the supervising process is there, or why it starts nothing.
    started: Option<oneshot::Sender<Result<Option<u64>, String>>>,
    /// None while it waits for another command.
    ended: Option<oneshot::Sender<End>>,
}

/// Whoever wished may not wait any more.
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
        _ => tracing::debug!(line, "an odd word of the process that starts commands"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_nobody_has_read_is_asked_for_again() {
        let mut asked = Asked::default();
        let mut ends = Vec::new();
        for _ in 0..5 {
            let (forked, started, (ended, end)) =
                (oneshot::channel().0, oneshot::channel().0, oneshot::channel());
            asked.add(Wish { folder: "/c".into(), waiting: None, forked, started, ended }).unwrap();
            ends.push(end);
        }
        let (all, each) = (asked.unsent.clone(), asked.unsent.len() / 5);
        // The first was read and the second begun; the fourth is sent in part, and the fifth given up.
        let unread = asked.unsent.drain(..3 * each + 4).skip(each + 1).collect();
        ends.pop();
        asked.keep_unread(unread);
        assert_eq!(asked.open.into_keys().collect::<Vec<_>>(), [3, 4]);
        assert_eq!(asked.unsent, all[2 * each..4 * each]);
    }

    #[test]
    fn an_end_that_is_heard_before_the_fork_loses_neither() {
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
    fn a_spare_of_a_lost_nursery_is_not_taken_for_the_command_of_another() {
        let folder = tempfile::tempdir().unwrap();
        // As good as somebody who listens.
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
