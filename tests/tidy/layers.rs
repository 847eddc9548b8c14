//! Layers of the streaming crate: imports point one way, and operators do no I/O. Test code is exempt.

use std::path::Path;

const SOURCE_DIR: &str = "framework-sdk/streaming/src";
/// Each layer may import those before it.
const LAYERS: [&str; 6] = ["language", "operators", "storage", "connectors", "runtime", "tools"];
/// Adds methods to the types of a job. Lower layers could call them without an import.
const STORAGE_METHODS_FILE: &str = "storage/job_locations.rs";

const IO_MODULES_OF_STD: &str = "env fs io net os path process";
const IO_CRATES: &str = "axum krafka nix object_store rand reqwest tepui_sdk tepui_tls tokio tokio_postgres";
/// Clocks, printing, and the functions of the language layer and of shared crates that access files.
const IO_NAMES: &str = "Instant SystemTime sleep unix_time unix_time_ms println eprintln \
                        AtomicWrite load_password read_job_text";
/// The methods of `Path` that access the file system.
const IO_METHODS: &str = "canonicalize exists is_dir is_file metadata read_dir read_link try_exists";

#[test]
fn the_streaming_crate_keeps_to_its_layers() {
    let storage_code = product_code(&crate::read(Path::new(SOURCE_DIR).join(STORAGE_METHODS_FILE)));
    let storage_methods: Vec<&str> = storage_code
        .lines()
        .filter_map(|line| Some(line.split_once(" fn ")?.1.split_once("(&self")?.0))
        .collect();
    assert!(storage_methods.contains(&"state_dir"), "{storage_methods:?}");

    let mut problems = Vec::new();
    for (path, text) in crate::files("rs") {
        let Ok(file) = path.strip_prefix(SOURCE_DIR) else { continue };
        for problem in check_file(&file.to_string_lossy(), &text, &storage_methods) {
            problems.push(format!("{}: {problem}", path.display()));
        }
    }
    assert!(problems.is_empty(), "see the layers in {SOURCE_DIR}/lib.rs:\n{}", problems.join("\n"));
}

#[test]
fn upward_imports_and_io_are_found_in_every_spelling() {
    let rejected = [
        ("storage/a.rs", "use crate::runtime::driver;"),
        ("storage/a.rs", "use crate::{language::{job, value},\n tools::local};"),
        ("storage/a.rs", "fn f() { crate::driver::run() }"),
        ("storage/a.rs", "use crate::*;"),
        ("storage/a.rs", "use crate as root;"),
        ("storage/a.rs", "use super::super::runtime;"),
        ("storage/mod.rs", "use super::runtime;"),
        ("storage/a.rs", "#[path = \"../tools/a.rs\"]\nmod a;"),
        ("storage/a.rs", "#[cfg(test)]\nmod tests {\n}\nuse crate::tools;"),
        ("language/a.rs", "fn f() { job.checkpoint.state_dir(); }"),
        ("operators/a.rs", "use std::{fmt, fs};"),
        ("operators/a.rs", "fn f() { tokio::spawn(work); }"),
        ("operators/a.rs", "fn f() { table.path.exists(); }"),
        ("helpers.rs", ""),
    ];
    for (file, text) in rejected {
        assert_eq!(check_file(file, text, &["state_dir"]).len(), 1, "{file}: {text}");
    }

    let accepted = [
        ("storage/a.rs", "pub(crate) use crate::{language::job, operators};\nuse std::fs;"),
        ("storage/a/b.rs", "use super::super::Disk;"),
        ("storage/mod.rs", "/// See [`crate::local`].\npub(super) fn f() {}"),
        ("operators/a.rs", "#[cfg(test)]\nmod tests {\n    use crate::tools;\n}"),
    ];
    for (file, text) in accepted {
        assert_eq!(check_file(file, text, &["state_dir"]), [""; 0], "{file}: {text}");
    }
}

/// Returns the violations in a file, which is named relative to [`SOURCE_DIR`].
fn check_file(file: &str, text: &str, storage_methods: &[&str]) -> Vec<String> {
    let module: Vec<&str> = file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
    let layer = module[0];
    if matches!(layer, "lib" | "testing") || module.iter().any(|name| name.ends_with("tests")) {
        return Vec::new();
    }
    let Some(rank) = LAYERS.iter().position(|name| *name == layer) else {
        return vec!["the file is in no layer".to_owned()];
    };

    let allowed = &LAYERS[..=rank];
    let is_pure = layer == "operators";
    let code = product_code(text);
    let mut problems = Vec::new();
    for path in list_paths(&code) {
        if leaves_layers(&path, module.len(), allowed) {
            problems.push(format!("`{}` must start with `crate::` and one of {allowed:?}", path.join("::")));
        } else if is_pure && is_io(&path) {
            problems.push(format!("`{}` does I/O or reads a clock", path.join("::")));
        }
    }

    let mut banned = ["#[path", "include!(", "use crate as ", "use super as ", "extern crate "]
        .map(str::to_owned)
        .to_vec();
    if !allowed.contains(&"storage") {
        banned.extend(storage_methods.iter().map(|method| format!(".{method}(")));
    }
    if is_pure {
        banned.extend(IO_METHODS.split_whitespace().map(|method| format!(".{method}(")));
    }
    for pattern in banned {
        if code.contains(&pattern) {
            problems.push(format!("`{pattern}` is not allowed in this layer"));
        }
    }
    problems
}

/// The crate root re-exports every layer, so a path may pass through it only into an allowed layer.
fn leaves_layers(path: &[&str], module_depth: usize, allowed: &[&str]) -> bool {
    match path {
        [_] => false,
        ["crate", layer, ..] => !allowed.contains(layer),
        _ => path.iter().filter(|name| **name == "super").count() >= module_depth,
    }
}

fn is_io(path: &[&str]) -> bool {
    let is_in = |list: &str, name: &str| list.split_whitespace().any(|listed| listed == name);
    match path {
        ["std", module, ..] if is_in(IO_MODULES_OF_STD, module) => true,
        [package, _, ..] if is_in(IO_CRATES, package) => true,
        _ => path.iter().any(|name| is_in(IO_NAMES, name)),
    }
}

/// Removes comment lines and the test module from formatted code.
fn product_code(text: &str) -> String {
    let (before, tests) = text.split_once("#[cfg(test)]\nmod tests {").unwrap_or((text, ""));
    let after = tests.split_once("\n}").map_or("", |(_, after)| after);

    let lines = before.lines().chain(after.lines());
    lines.filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

/// Returns every path in `code`, with groups expanded: `a::{b, c}` gives `a::b` and `a::c`. Any word is a path.
fn list_paths(code: &str) -> Vec<Vec<&str>> {
    let mut paths = Vec::new();
    let mut group_prefixes = Vec::new();
    let mut path = Vec::new();
    let mut rest = code;
    while !rest.is_empty() {
        let after = rest.trim_start_matches(|letter: char| letter.is_alphanumeric() || letter == '_');
        let word = &rest[..rest.len() - after.len()];
        path.push(word);

        if let Some(inside) = after.strip_prefix("::{") {
            group_prefixes.push(path.clone());
            rest = inside;
        } else if let Some(next) = after.strip_prefix("::") {
            rest = next;
        } else {
            let mut letters = after.chars();
            let separator = letters.next();
            if !word.is_empty() || separator == Some('*') {
                paths.push(path);
            }
            if separator == Some('}') {
                group_prefixes.pop();
            }
            path = group_prefixes.last().cloned().unwrap_or_default();
            rest = letters.as_str();
        }
    }
    paths
}
