//! Build script that embeds the git commit, branch and tag for `/version`. Without git, or outside a repository, it
//! sets nothing and does not fail.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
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
