//! The start of a command that needs nothing but its files and its confinement. Owns a child that borrows the memory of this process until
//! it is the program: to copy that memory and throw the copy away costs half as much as a command that does nothing.

use std::collections::BTreeMap;
use std::ffi::{CString, OsString, c_char};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::ptr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicI32, Ordering};

use nix::libc;
use nix::sched::{CloneFlags, clone};
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, dup2_stderr, dup2_stdin, dup2_stdout, setpgid};

use super::command::reset_signals;
use super::records::Spec;
use super::streams::Ends;

/// Of the child, beside its arguments: the C library lists those anew for a script without `#!`.
const STACK_BYTES: usize = 32 << 10;

/// The variables of this process, which never change: their names, and each as a program gets it.
static INHERITED: LazyLock<Vec<(OsString, CString)>> = LazyLock::new(|| {
    let whole = |(name, value): (OsString, OsString)| {
        variable(name.as_bytes(), value.as_bytes()).ok().map(|whole| (name, whole))
    };
    std::env::vars_os().filter_map(whole).collect()
});

/// Whether a command can be started this way: this process has one thread, and the program is not to be looked for in a `PATH` that only
/// the command has.
pub(super) fn suits(spec: &Spec) -> bool {
    spec.is_plain() && spec.program.contains('/')
}

/// Starts a command that [`suits`].
///
/// # Errors
/// There is no command.
#[expect(unsafe_code, reason = "no safe call lets a child confine itself in borrowed memory")]
pub(super) fn start(spec: &Spec, ends: &Ends) -> io::Result<Pid> {
    let confinement = spec.confinement.ready()?;
    let program = CString::new(spec.program.as_str())?;
    let words = [spec.name.as_ref().unwrap_or(&spec.program)].into_iter().chain(&spec.arguments);
    let arguments = words.map(|word| CString::new(word.as_str())).collect::<Result<Vec<_>, _>>()?;
    // Of two with one name the later one wins.
    let wanted: BTreeMap<&[u8], &[u8]> =
        spec.environment.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
    let own = wanted.iter().map(|(name, value)| variable(name, value)).collect::<io::Result<Vec<_>>>()?;
    let inherited = INHERITED.iter().filter(|(name, _)| !wanted.contains_key(name.as_bytes()));
    let environment = pointers(inherited.map(|(_, whole)| whole).chain(&own));
    let arguments = pointers(arguments.iter());
    let failure = AtomicI32::new(0);
    let become_program = || -> io::Result<()> {
        dup2_stdin(&ends.input)?;
        dup2_stdout(&ends.output)?;
        dup2_stderr(&ends.errors)?;
        setpgid(Pid::from_raw(0), Pid::from_raw(0))?;
        reset_signals()?;
        confinement.take_on()?;
        // SAFETY: all strings end with a zero and both lists with a null pointer; they live until `clone` has returned.
        unsafe { libc::execvpe(program.as_ptr(), arguments.as_ptr(), environment.as_ptr()) };
        Err(io::Error::last_os_error())
    };
    let child = || {
        let number = become_program().err().and_then(|error| error.raw_os_error());
        failure.store(number.unwrap_or(libc::EINVAL), Ordering::Relaxed);
        1
    };
    let mut stack = vec![0; STACK_BYTES + size_of_val(arguments.as_slice())];
    let flags = CloneFlags::CLONE_VM | CloneFlags::CLONE_VFORK;
    // SAFETY: this process has one thread, which stands still until the child is the program or gone, and no handlers of signals. The child has
    // a stack of its own, makes system calls with what was prepared, allocates nothing and changes no memory but `failure` and `errno`. Once it
    // changes its user, the kernel lets nobody but root look into that memory.
    let pid = unsafe { clone(Box::new(child), &mut stack, flags, Some(libc::SIGCHLD)) }?;
    match failure.load(Ordering::Relaxed) {
        0 => Ok(pid),
        number => {
            let _collected = waitpid(pid, None);
            Err(io::Error::from_raw_os_error(number))
        }
    }
}

fn variable(name: &[u8], value: &[u8]) -> io::Result<CString> {
    // With its zero, so that it need not grow for that.
    CString::from_vec_with_nul([name, b"=", value, b"\0"].concat()).map_err(io::Error::other)
}

fn pointers<'a>(strings: impl Iterator<Item = &'a CString>) -> Vec<*const c_char> {
    strings.map(|string| string.as_ptr()).chain([ptr::null()]).collect()
}
