//! Wrong wall clocks, through a preloaded library. The machine's clock, monotonic clocks and file times stay true.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

/// Names the file from which the library reads its offset.
pub const OFFSET_VARIABLE: &str = "LOCAL_CHAOS_CLOCK";

/// Compiles `clock.so` in a directory, and returns its path.
pub fn build_library(dir: &Path) -> anyhow::Result<PathBuf> {
    let source = dir.join("clock.c");
    let library = dir.join("clock.so");
    fs::create_dir_all(dir)?;
    fs::write(&source, include_str!("clock.c"))?;

    let mut command = Command::new("cc");
    command.args(["-shared", "-fPIC", "-O1", "-o"]).args([&library, &source]).arg("-ldl");
    let built = command.output().context("start cc")?;
    anyhow::ensure!(built.status.success(), "cc: {}", String::from_utf8_lossy(&built.stderr));
    Ok(library)
}

/// Writes in place, because running processes have the file mapped.
pub fn write_offset(path: &Path, seconds_ahead: i64) -> anyhow::Result<()> {
    let mut file = File::options().create(true).truncate(false).write(true).open(path)?;
    Ok(file.write_all(&seconds_ahead.to_ne_bytes())?)
}
