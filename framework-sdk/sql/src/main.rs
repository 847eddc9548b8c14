//! `tepui-sql`: prints the job that a SQL statement translates to, or passes it to `tepui submit`.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::Context;
use clap::Parser;
use tepui_streaming::Job;

/// Translate a SQL statement into a Tepui streaming job.
#[derive(Debug, Parser)]
#[command(name = "tepui-sql", version)]
enum Cli {
    /// Print the translated job as TOML for `tepui submit`. Relative paths in it are relative to the directory of FILE.
    Plan {
        /// Job file with `sql` instead of `operators`, `window` and `aggregate`.
        file: PathBuf,
    },
    /// Translate the job and submit it with `tepui submit`, which must be in the PATH.
    Submit {
        /// Job file with `sql` instead of `operators`, `window` and `aggregate`.
        file: PathBuf,
        /// Flags to pass to `tepui submit`, such as `--check` or `--replace`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<OsString>,
    },
}

fn main() -> ExitCode {
    let result = match Cli::parse() {
        Cli::Plan { file } => plan(&file),
        Cli::Submit { file, flags } => submit(&file, &flags),
    };
    result.unwrap_or_else(|error| {
        // A failure to write to standard error cannot be reported.
        let _ = writeln!(io::stderr(), "error: {error:#}");
        ExitCode::FAILURE
    })
}

fn read(file: &Path) -> anyhow::Result<Job> {
    let text = std::fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
    tepui_sql::job(&text).with_context(|| format!("invalid job file {}", file.display()))
}

fn plan(file: &Path) -> anyhow::Result<ExitCode> {
    let job = read(file)?;
    io::stdout().write_all(job.as_toml().as_bytes()).context("write the job")?;
    Ok(ExitCode::SUCCESS)
}

fn submit(file: &Path, flags: &[OsString]) -> anyhow::Result<ExitCode> {
    let path =
        std::path::absolute(file).with_context(|| format!("resolve the directory of {}", file.display()))?;
    let job = read(file)?.with_base(path.parent().unwrap_or(&path)).context("make the paths absolute")?;
    let mut tepui = Command::new("tepui")
        .arg("submit")
        .args(flags)
        .arg("/dev/stdin")
        .stdin(Stdio::piped())
        .spawn()
        .context("start `tepui`, which must be in the PATH")?;
    // `tepui submit` may exit before it reads its input. It then reports the reason itself.
    let sent = tepui.stdin.take().map(|mut input| input.write_all(job.as_toml().as_bytes()));
    let status = tepui.wait().context("wait for `tepui submit`")?;
    if status.success() {
        sent.transpose().context("send the job to `tepui submit`")?;
    }
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(code.map_or(ExitCode::FAILURE, ExitCode::from))
}
