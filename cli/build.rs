//! Build script that embeds the Java sources of the engine plugins, and the build time and git revision for `/version`.
//! It needs neither Java nor git.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

const JVM_DIR: &str = "../framework-sdk/jvm";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    embed_origin();
    embed_build_time();
    embed_jvm_sources()
}

/// Generates the table of files that `src/jvm/sources.rs` includes.
fn embed_jvm_sources() -> io::Result<()> {
    println!("cargo::rerun-if-changed={JVM_DIR}");
    let mut files = Vec::new();
    for module in std::fs::read_dir(JVM_DIR)? {
        let module = module?.path();
        for part in ["src", "resources"] {
            list_files(module.join(part), &mut files)?;
        }
    }
    files.sort();
    let mut table = String::new();
    for file in files {
        let name = file.strip_prefix(JVM_DIR).map_err(io::Error::other)?;
        table +=
            &format!("({name:?}, include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), '/', {file:?}))),\n");
    }
    let out_dir = std::env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;
    std::fs::write(Path::new(&out_dir).join("jvm_sources.rs"), format!("&[\n{table}]"))
}

fn list_files(path: PathBuf, files: &mut Vec<PathBuf>) -> io::Result<()> {
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            list_files(entry?.path(), files)?;
        }
    } else if path.is_file() {
        files.push(path);
    }
    Ok(())
}

/// Embeds the current time, or `SOURCE_DATE_EPOCH` for a reproducible build.
fn embed_build_time() {
    println!("cargo::rerun-if-env-changed=SOURCE_DATE_EPOCH");
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let seconds = std::env::var("SOURCE_DATE_EPOCH").ok().and_then(|text| text.parse().ok()).unwrap_or(now);
    let date = Command::new("date").args(["-u", "-d", &format!("@{seconds}"), "+%F %T"]).output();
    let date = date.map(|output| output.stdout).unwrap_or_default();
    println!("cargo::rustc-env=TEPUI_BUILD_TIME={seconds}");
    println!("cargo::rustc-env=TEPUI_BUILD_DATE={}", String::from_utf8_lossy(&date).trim());
}

fn embed_origin() {
    // These files change with every commit and every branch switch.
    for log in ["logs/HEAD", "HEAD"] {
        if let Some(path) = git(&["rev-parse", "--git-path", log])
            && Path::new(&path).exists()
        {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    let variables = [
        ("TEPUI_GIT_SHA", git(&["rev-parse", "HEAD"])),
        ("TEPUI_GIT_BRANCH", git(&["symbolic-ref", "--quiet", "HEAD"])),
        ("TEPUI_GIT_TAG", git(&["describe", "--exact-match", "--tags"])),
    ];
    for (name, value) in variables {
        if let Some(value) = value {
            println!("cargo::rustc-env={name}={value}");
        }
    }
}

/// Runs git and returns its output, if it succeeds and prints exactly one line.
fn git(arguments: &[&str]) -> Option<String> {
    // A source tree unpacked inside another repository must not report that repository's commit.
    if !Path::new("../.git").exists() {
        return None;
    }
    let output = Command::new("git").args(arguments).output().ok()?;
    let line = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    (output.status.success() && !line.is_empty() && !line.contains('\n')).then_some(line)
}
