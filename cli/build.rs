//! Build script that embeds the Java sources of the engine plugins. It needs no Java.

use std::io;
use std::path::{Path, PathBuf};

const JVM_DIR: &str = "../framework-sdk/jvm";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    embed_jvm_sources()
}

/// Generates the table of files that `src/commands/work/jvm/sources.rs` includes.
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
