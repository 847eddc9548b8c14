//! Init steps: shell commands that run in a container before its command, and the working directory of both.
//!
//! The process that is about to exec the command, and so is in the container and confined, runs them as its children.
//! A shell in its place would drop variables such as `discovery.type` from the command's environment.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, OsString, c_char};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr;

use nix::errno::Errno;
use nix::libc;
use nix::unistd::{ForkResult, fork};
use rustix::process::{WaitOptions, wait};
use tepui_proto::outcome::{Cause, TaskOutcome};
use tepui_proto::redact::redact_text;
use tepui_proto::task_setup::TaskSetup;
use tepui_proto::text::truncate;

use crate::runtime_dir::init_progress::InitProgress;
use crate::runtime_dir::spec::ContainerSpec;

const SHELL: &CStr = c"/bin/sh";
const MAX_QUOTED_BYTES: usize = 80;
/// Exit code of the container if a step fails or the command cannot be executed. The progress file has the cause.
const FAILED: i32 = 1;

#[expect(
    unsafe_code,
    reason = "libc searches the `PATH` of this variable, and has no call that takes another"
)]
unsafe extern "C" {
    static mut environ: *const *const c_char;
}

/// A null-terminated array of C strings.
struct StringArray {
    _strings: Vec<CString>,
    pointers: Vec<*const c_char>,
}

// SAFETY: the pointers refer to the heap data of the strings, which the array owns and never changes.
#[expect(unsafe_code, reason = "`Command::pre_exec` needs a closure that is `Send`")]
unsafe impl Send for StringArray {}
// SAFETY: as above.
#[expect(unsafe_code, reason = "`Command::pre_exec` needs a closure that is `Sync`")]
unsafe impl Sync for StringArray {}

impl StringArray {
    fn new<T: Into<Vec<u8>>>(items: impl IntoIterator<Item = T>) -> io::Result<Self> {
        let strings = items.into_iter().map(CString::new).collect::<Result<Vec<_>, _>>()?;
        let pointers = strings.iter().map(|string| string.as_ptr()).chain([ptr::null()]).collect();
        Ok(Self { _strings: strings, pointers })
    }
}

/// The init steps and the command of a container, prepared so that running them does not allocate.
pub(in crate::shim) struct InitRunner {
    working_dir: Option<CString>,
    steps: Vec<StringArray>,
    program: CString,
    arguments: StringArray,
    environment: StringArray,
    progress: File,
}

impl InitRunner {
    /// Returns `None` if there are no steps and no working directory. Otherwise records in the runtime directory that
    /// the first step is running.
    pub(in crate::shim) fn new(
        dir: &Path,
        spec: &ContainerSpec,
        setup: &TaskSetup,
    ) -> io::Result<Option<Self>> {
        if !is_needed(setup) {
            return Ok(None);
        }

        let steps =
            setup.init.iter().map(|step| StringArray::new([SHELL.to_bytes(), b"-c", step.as_bytes()]));
        let argv = [spec.name.as_ref().unwrap_or(&spec.program)].into_iter().chain(&spec.arguments);
        Ok(Some(Self {
            working_dir: setup.working_dir.as_deref().map(CString::new).transpose()?,
            steps: steps.collect::<io::Result<_>>()?,
            program: CString::new(spec.program.as_str())?,
            arguments: StringArray::new(argv.map(String::as_str))?,
            environment: build_environment(spec)?,
            progress: InitProgress::create(dir)?,
        }))
    }

    /// Runs the steps and execs the command. Runs between fork and exec, so it makes only system calls.
    #[expect(unsafe_code, reason = "only the process that will exec the command is in its container")]
    pub(in crate::shim) fn run(&self) -> ! {
        // This also closes the pipe on which the shim waits for an exec, so that it can kill a step.
        close_all_except(self.progress.as_raw_fd());
        // SAFETY: this process has one thread, and the array lives until it execs or exits.
        unsafe { environ = self.environment.pointers.as_ptr() };

        // The privileges are dropped by now, so the path leads nowhere that the command could not go itself.
        if let Some(dir) = &self.working_dir
            && let Err(errno) = nix::unistd::chdir(dir.as_c_str())
        {
            self.fail(InitProgress::NoDirectory { errno: errno as i32 });
        }

        for (step, arguments) in (0..).zip(&self.steps) {
            self.record(InitProgress::Running { step });
            match run_step(arguments) {
                Ok(0) => {}
                Ok(status) => self.fail(InitProgress::Failed { step, status }),
                Err(errno) => self.fail(InitProgress::NoShell { step, errno: errno as i32 }),
            }
        }

        self.record(InitProgress::Done);
        // SAFETY: the strings are NUL-terminated, and the array ends with a null pointer.
        unsafe { libc::execvp(self.program.as_ptr(), self.arguments.pointers.as_ptr()) };
        self.fail(InitProgress::NoCommand { errno: Errno::last_raw() })
    }

    /// A command whose start the agent cannot learn of would never be checked, so it must not start.
    fn record(&self, progress: InitProgress) {
        if progress.write(&self.progress).is_err() {
            exit(FAILED);
        }
    }

    fn fail(&self, progress: InitProgress) -> ! {
        self.record(progress);
        exit(FAILED)
    }
}

fn is_needed(setup: &TaskSetup) -> bool {
    !setup.init.is_empty() || setup.working_dir.is_some()
}

/// Returns the environment that the command would get without init steps.
fn build_environment(spec: &ContainerSpec) -> io::Result<StringArray> {
    let mut variables: BTreeMap<OsString, OsString> = BTreeMap::new();
    if !spec.confinement.clean_environment {
        variables.extend(std::env::vars_os());
    }
    for name in &spec.confinement.hidden_variables {
        variables.remove(&OsString::from(name));
    }
    for (name, value) in &spec.environment {
        variables.insert(name.into(), value.into());
    }

    StringArray::new(variables.iter().map(|(name, value)| [name.as_bytes(), b"=", value.as_bytes()].concat()))
}

/// Returns the step's raw wait status.
#[expect(unsafe_code, reason = "`Command` allocates, which a forked process must not do")]
fn run_step(arguments: &StringArray) -> Result<i32, Errno> {
    nix::unistd::access(SHELL, nix::unistd::AccessFlags::X_OK)?;

    // SAFETY: this process has one thread, since it has just been forked itself.
    let ForkResult::Parent { child } = unsafe { fork() }? else {
        // SAFETY: the strings are NUL-terminated, and the array ends with a null pointer.
        unsafe { libc::execv(SHELL.as_ptr(), arguments.pointers.as_ptr()) };
        // What a shell reports for a program that it cannot execute.
        exit(126)
    };

    loop {
        match wait(WaitOptions::empty()) {
            Ok(Some((pid, status))) if pid.as_raw_pid() == child.as_raw() => return Ok(status.as_raw()),
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(Errno::from_raw(error.raw_os_error())),
        }
    }
}

#[expect(unsafe_code, reason = "the exit handlers belong to the shim")]
fn exit(code: i32) -> ! {
    // SAFETY: the call takes only an integer.
    unsafe { libc::_exit(code) }
}

/// Closes every file descriptor but the standard streams and `kept`.
#[expect(unsafe_code, reason = "the file descriptors are owned by the shim and unused here")]
fn close_all_except(kept: i32) {
    for (first, last) in [(3, kept - 1), (kept + 1, i32::MAX)] {
        // SAFETY: the calls take only integers. This process uses none of these file descriptors from here on.
        unsafe {
            if first <= last && libc::syscall(libc::SYS_close_range, first, last, 0) != 0 {
                // Linux before 5.9 has no `close_range`.
                for fd in first..=last.min(4096) {
                    libc::close(fd);
                }
            }
        }
    }
}

/// Returns why the command of a terminated container did not start, or `None` if it did. `status` is the container's
/// raw wait status.
pub(in crate::shim) fn describe_failure(
    dir: &Path,
    spec: &ContainerSpec,
    setup: &TaskSetup,
    status: i32,
) -> Option<String> {
    if !is_needed(setup) {
        return None;
    }

    let steps = &setup.init;
    let name = |step: u8| {
        let text = steps.get(usize::from(step)).map_or("", |text| text.trim());
        let text = redact_text(text);
        format!(
            "init step {} of {} ({:?})",
            u32::from(step) + 1,
            steps.len(),
            truncate(&text, MAX_QUOTED_BYTES)
        )
    };
    let describe_exit =
        |step, status| TaskOutcome::from_wait_status(Cause::Other, status).describe_exit(&name(step));

    match InitProgress::read(dir).ok()? {
        InitProgress::Done => None,
        InitProgress::Running { .. } if steps.is_empty() => None,
        InitProgress::Running { step } => describe_exit(step, status),
        InitProgress::Failed { step, status } => describe_exit(step, status),
        InitProgress::NoShell { step, errno } => {
            Some(format!("{} needs /bin/sh: {}", name(step), io::Error::from_raw_os_error(errno)))
        }
        InitProgress::NoDirectory { errno } => Some(format!(
            "failed to enter the working directory {:?} {}: {}",
            setup.working_dir.as_deref().unwrap_or_default(),
            if spec.has_image() { "in the container" } else { "on the agent's host" },
            io::Error::from_raw_os_error(errno)
        )),
        InitProgress::NoCommand { errno } => {
            Some(format!("failed to start {}: {}", spec.program, io::Error::from_raw_os_error(errno)))
        }
    }
}
