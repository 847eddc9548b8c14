//! Child processes that die with the test process, even if it is killed.

use std::ffi::OsStr;
use std::process::{Child, Command};
use std::sync::mpsc;
use std::thread;

/// Returns a command whose process the kernel kills when the *thread* that spawned it exits.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.arg("--pdeathsig=KILL").arg(program);
    command
}

/// Spawns the command from a thread that never exits. Pool threads exit when idle, which would kill the child.
pub fn start(mut command: Command) -> Child {
    let (started, child) = mpsc::channel();
    thread::spawn(move || {
        drop((started.send(command.spawn()), command));
        loop {
            thread::park();
        }
    });
    child.recv().unwrap().unwrap()
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::Stdio;

    use super::*;

    #[test]
    fn a_child_outlives_the_thread_that_called_start() {
        let spawner = thread::spawn(|| {
            let mut cat = command("cat");
            cat.stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut cat = start(cat);
            // Once `cat` echoes, the parent-death signal is set.
            cat.stdin.as_mut().unwrap().write_all(b"x").unwrap();
            cat.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            (cat, std::fs::canonicalize("/proc/thread-self").unwrap())
        });
        let (mut cat, thread_dir) = spawner.join().unwrap();
        while thread_dir.exists() {
            thread::yield_now();
        }
        assert!(cat.wait().unwrap().success());
    }
}
