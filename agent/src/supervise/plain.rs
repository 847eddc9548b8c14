//! Starts a plain command without copying this process for it: the child borrows its memory until it is the program. Owns which commands that is
//! safe for.

use std::collections::BTreeMap;
use std::ffi::{CString, OsString, c_char};
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::{env, io, iter, ptr};

use nix::libc;
use nix::sched::{CloneFlags, clone};
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, dup2_stderr, dup2_stdin, dup2_stdout, setpgid};

use super::command::reset_signals;
use super::records::Spec;

/// Of the child, which touches a page or two of it.
const STACK_BYTES: usize = 256 << 10;

/// Another user must never have this process's memory; nor a process in a group that is in use, where the kernel may end all who share memory
/// with it. Views fork again, terminals need threads, and a name without a folder would be looked for in the wrong `PATH`.
pub(super) fn suits(spec: &Spec) -> bool {
    spec.confinement.user.is_none()
        && spec.outer.is_none()
        && spec.view.is_none()
        && spec.streams.is_none()
        && spec.program.contains('/')
}

/// Starts a command that [`suits`], with its three streams, in a process group of its own.
///
/// # Errors
/// There is no command.
#[expect(unsafe_code, reason = "the standard library copies the process if a child is to confine itself")]
pub(super) fn start(spec: &Spec, [input, output, errors]: [File; 3]) -> io::Result<Pid> {
    let confinement = spec.confinement.ready()?;
    let program = CString::new(spec.program.as_str())?;
    let words = iter::once(spec.name.as_ref().unwrap_or(&spec.program)).chain(&spec.arguments);
    let words = words.map(|word| CString::new(word.as_str())).collect::<Result<Vec<_>, _>>()?;
    let variables = variables(spec)?;
    let (argv, envp) = (pointers(&words), pointers(&variables));
    let become_program = || -> io::Result<()> {
        dup2_stdin(&input)?;
        dup2_stdout(&output)?;
        dup2_stderr(&errors)?;
        setpgid(Pid::from_raw(0), Pid::from_raw(0))?;
        reset_signals()?;
        confinement.take_on()?;
        // SAFETY: both lists end with a null pointer, and their texts live until `start` returns.
        unsafe { libc::execvpe(program.as_ptr(), argv.as_ptr(), envp.as_ptr()) };
        Err(io::Error::last_os_error())
    };
    let mut failure = None;
    let child = Box::new(|| {
        failure = become_program().err();
        1
    });
    // For a script that names no interpreter the C library copies the list of arguments to the stack.
    let mut stack = vec![0; STACK_BYTES + size_of_val(argv.as_slice())];
    let flags = CloneFlags::CLONE_VM | CloneFlags::CLONE_VFORK;
    // SAFETY: the only thread of this process stands still until the child is the program or has ended, and no signal has a handler
    // (`heed_signals`). The child has a stack of its own, makes system calls with what was prepared, allocates nothing, and writes only `failure`.
    let pid = unsafe { clone(child, &mut stack, flags, Some(libc::SIGCHLD)) }?;
    failure.map_or(Ok(pid), |error| {
        let _known = waitpid(pid, None);
        Err(error)
    })
}

/// Those of this process and those of the command; of two with one name the later.
fn variables(spec: &Spec) -> io::Result<Vec<CString>> {
    let mut all: BTreeMap<OsString, OsString> = env::vars_os().collect();
    all.extend(spec.environment.iter().map(|(name, value)| (name.into(), value.into())));
    all.iter()
        .map(|(name, value)| Ok(CString::new([name.as_bytes(), b"=", value.as_bytes()].concat())?))
        .collect()
}

fn pointers(texts: &[CString]) -> Vec<*const c_char> {
    texts.iter().map(|text| text.as_ptr()).chain([ptr::null()]).collect()
}
