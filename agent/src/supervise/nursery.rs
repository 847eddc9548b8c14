//! A small process that forks supervising processes for its agent, so that each of them costs a fork and not the start of a program. Owns
//! its children's first and last word; between those they are on their own, and outlive it as they outlive the agent.
//!
//! ```text
//! agent ── {"id":7,"folder":"…"} ─► nursery ──fork──► supervising process ──► command
//!       ◄── 7 forked 4711 ── 7 started 4712 99 (or: 7 failed …) ── 7 ended ───┘
//! ```
//! One that stays for another command says `7 waits <wait status>` itself, and `7 started …` again if it gets one. The second number is the command's, the third tells since when the supervising process is there. One thread, and nothing open that a
//! command would get but its three streams: what it forks begins as a new process would.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::PathBuf;

use nix::libc;
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{ForkResult, fork, setsid};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{WaitOptions, wait};
use serde::{Deserialize, Serialize};

use super::{command, descriptors, run};

/// A wish to have a container supervised.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) id: u64,
    pub(crate) folder: PathBuf,
}

/// What it is called among the processes of a host.
pub(crate) const NAME: &str = "nursery";

/// The line by which its agent asks whether it still works, and the answer.
pub(crate) const ROLL_CALL: &[u8] = b"\n";
pub(crate) const PRESENT: &str = "present";

/// Forks until the agent is gone. Returns the exit code of whichever process comes back.
pub(super) fn run() -> i32 {
    match serve() {
        Ok(Some(Request { id, folder })) => leave(run::run(&folder, Some(id))),
        Ok(None) => 0,
        Err(error) => {
            let _not_heard = writeln!(io::stderr(), "{NAME}: {error}");
            1
        }
    }
}

/// Returns a request in the process that is to fulfil it, and nothing in this one once the agent is gone.
fn serve() -> io::Result<Option<Request>> {
    // A signal to the agent's group is not for those who outlive it.
    let _already_apart = setsid();
    // Once for all that it forks.
    descriptors::keep_from_children()?;
    command::heed_signals()?;
    // The first checksum of a process asks the processor what it can do, which a virtual machine takes long to answer.
    std::hint::black_box(crc32c::crc32c(NAME.as_bytes()));
    let name = std::ffi::CString::new(NAME)?;
    prctl::set_name(&name)?;
    let mut children_end = SigSet::empty();
    children_end.add(Signal::SIGCHLD);
    children_end.thread_block()?;
    let signals = SignalFd::with_flags(&children_end, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    let mut heard = Vec::new();
    let mut children: BTreeMap<i32, u64> = BTreeMap::new();
    loop {
        let input = io::stdin();
        let mut ready = [PollFd::new(&input, PollFlags::IN), PollFd::new(&signals, PollFlags::IN)];
        match poll(&mut ready, None) {
            Err(rustix::io::Errno::INTR) => continue,
            done => done?,
        };
        let [input_ready, signal_ready] = ready.map(|one| !one.revents().is_empty());
        if signal_ready {
            while signals.read_signal()?.is_some() {}
            reap(&mut children)?;
        }
        if !input_ready {
            continue;
        }
        let mut piece = [0; 4096];
        // Without a lock that buffers: a child must not find half a request of somebody else.
        let count = rustix::io::read(&input, &mut piece)?;
        if count == 0 {
            return Ok(None);
        }
        heard.extend_from_slice(&piece[..count]);
        while let Some(end) = heard.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = heard.drain(..=end).collect();
            if line == ROLL_CALL {
                say(PRESENT)?;
                continue;
            }
            let request: Request = serde_json::from_slice(&line)?;
            let id = request.id;
            match begin() {
                Ok(None) => return Ok(Some(request)),
                Ok(Some(pid)) => {
                    children.insert(pid, id);
                    say(&format!("{id} forked {pid}"))?;
                }
                // The host may have no room for another process now, and a moment later it may.
                Err(error) => say(&format!("{id} failed fork a supervising process: {error}\n{id} ended"))?,
            }
        }
    }
}

/// Returns the child's id, and nothing in the child.
#[expect(unsafe_code, reason = "a process that is to go on as another one has to fork")]
fn begin() -> io::Result<Option<i32>> {
    // SAFETY: this process has one thread, so no lock is held by another one that the child would miss.
    match unsafe { fork() }? {
        ForkResult::Parent { child } => Ok(Some(child.as_raw())),
        ForkResult::Child => {
            prctl::set_name(c"supervise")?;
            Ok(None)
        }
    }
}

/// Ends a process that was forked, without what a program does at its end: that belongs to the one it was copied from.
#[expect(unsafe_code, reason = "there is no safe call that leaves out the end of a program")]
fn leave(code: i32) -> ! {
    // SAFETY: nothing waits to be written, since every word is written at once.
    unsafe { libc::_exit(code) }
}

fn reap(children: &mut BTreeMap<i32, u64>) -> io::Result<()> {
    while let Ok(Some((pid, _))) = wait(WaitOptions::NOHANG) {
        if let Some(id) = children.remove(&pid.as_raw_pid()) {
            say(&format!("{id} ended"))?;
        }
    }
    Ok(())
}

/// One write, so that words of several processes do not mix.
fn say(line: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(format!("{line}\n").as_bytes())?;
    out.flush()
}
