//! Checks for what container tests need: root with the right to create namespaces, and third-party programs.

use std::env;
use std::io::Write;
use std::process::Command;

/// Returns whether containers can run here and all `programs` are installed, each a name on `PATH` or an absolute path.
/// Otherwise reports that the test is skipped.
///
/// # Panics
/// Something is missing although `TEPUI_CONTAINERS_REQUIRED` is set.
pub fn require(programs: &[&str]) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    let is_installed = |program: &str| env::split_paths(&path).any(|dir| dir.join(program).exists());
    let mut missing: Vec<_> = programs.iter().copied().filter(|program| !is_installed(program)).collect();
    let probe = Command::new("unshare").args(["-m", "-n", "true"]).output();
    if !probe.is_ok_and(|output| output.status.success()) {
        missing.push("root with the right to create namespaces");
    }
    if !missing.is_empty() {
        let needs =
            format!("{} needs {}", std::thread::current().name().unwrap_or("a test"), missing.join(", "));
        assert!(env::var_os("TEPUI_CONTAINERS_REQUIRED").is_none(), "{needs}");
        // The test harness would hide the output of `eprintln!`.
        let _closed = writeln!(std::io::stderr(), "skipped: {needs}; see .ci/containers");
    }
    missing.is_empty()
}
