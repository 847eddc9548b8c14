//! Lookup of third-party programs.

use std::path::{Path, PathBuf};
use std::{env, fs};

/// Finds a program that `.ci/peers` has installed or that is on `PATH`. `name` may also be an absolute path.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let executable = env::current_exe().ok()?;
    let installed = executable.ancestors().take(4).map(|dir| dir.join("peers").join(name).join("bin"));

    let path = env::var_os("PATH").unwrap_or_default();
    installed.chain(env::split_paths(&path)).map(|dir| dir.join(name)).find(|program| program.is_file())
}

/// Finds the directory with `postgres`: on `PATH`, or else the newest version in Debian's location outside it.
pub fn find_postgres_dir() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut versions: Vec<PathBuf> = versions.map(|version| version.path().join("bin")).collect();
    versions.sort_by_key(|dir| dir.parent().and_then(Path::file_name)?.to_str()?.parse::<u32>().ok());

    let path = env::var_os("PATH").unwrap_or_default();
    let mut dirs = env::split_paths(&path).chain(versions.into_iter().rev());
    dirs.find(|dir| dir.join("postgres").is_file() && dir.join("initdb").is_file())
}
