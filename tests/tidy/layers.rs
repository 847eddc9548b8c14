//! Layers of the large crates: imports point one way, and stream operators do no I/O. Test code is exempt.
//!
//! The first `text` block of a crate's `lib.rs` lists its top-level modules, the lowest layer first. A module may
//! import only those listed before it, so there is no cycle, even within a layer.

use std::collections::BTreeSet;
use std::path::Path;

const STREAMING_DIR: &str = "framework-sdk/streaming/src";
const LAYERED_CRATES: &[&str] =
    &["agent/src", "cli/src", "framework-sdk/workloads/src", STREAMING_DIR, "scheduler/src"];
/// The list of layers must end within this many lines.
const FIRST_SCREEN_LINES: usize = 40;
/// Ways to reach a module without naming it in a path.
const HIDDEN_IMPORTS: [&str; 5] = ["#[path", "include!(", "use crate as ", "use super as ", "extern crate "];
/// Includes the output of a build script, which is no module of the crate.
const GENERATED_INCLUDE: &str = "include!(concat!(env!(\"OUT_DIR\")";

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
fn imports_point_one_way() {
    let files = crate::files("rs");
    let mut problems = Vec::new();
    for source_dir in LAYERED_CRATES {
        let crate_root = crate::read(Path::new(source_dir).join("lib.rs"));
        let order = list_modules(&crate_root);
        let mut missing: BTreeSet<&str> = order.iter().copied().collect();
        assert_eq!(missing.len(), order.len(), "{source_dir}/lib.rs lists a module twice");

        for (path, text) in &files {
            let Ok(file) = path.strip_prefix(source_dir) else { continue };
            let file = file.to_string_lossy();
            missing.remove(split_module_path(&file)[0]);
            for problem in check_imports(&file, text, &order) {
                problems.push(format!("{}: {problem}", path.display()));
            }
        }
        for module in missing {
            problems.push(format!("{source_dir}/lib.rs: `{module}` is not a module"));
        }
    }
    assert!(problems.is_empty(), "see the layers in the crate's lib.rs:\n{}", problems.join("\n"));
}

#[test]
fn the_lower_layers_of_streaming_use_no_storage() {
    let storage_code = product_code(&crate::read(Path::new(STREAMING_DIR).join(STORAGE_METHODS_FILE)));
    let storage_methods: Vec<&str> = storage_code
        .lines()
        .filter_map(|line| Some(line.split_once(" fn ")?.1.split_once("(&self")?.0))
        .collect();
    assert!(storage_methods.contains(&"state_dir"), "{storage_methods:?}");

    let mut problems = Vec::new();
    for (path, text) in crate::files("rs") {
        let Ok(file) = path.strip_prefix(STREAMING_DIR) else { continue };
        for problem in check_purity(&file.to_string_lossy(), &text, &storage_methods) {
            problems.push(format!("{}: {problem}", path.display()));
        }
    }
    assert!(problems.is_empty(), "see the layers in {STREAMING_DIR}/lib.rs:\n{}", problems.join("\n"));
}

#[test]
fn the_order_of_modules_comes_from_the_first_screen() {
    let head =
        "//! ```text\n//! a/, b,   what they do,\n//!   c      and\n//!          more\n//!\n//! d\n//! ```\n";
    assert_eq!(list_modules(head), ["a", "b", "c", "d"]);
    assert_eq!(list_modules(&("//!\n".repeat(FIRST_SCREEN_LINES) + head)), [""; 0]);
}

#[test]
fn upward_imports_and_io_are_found_in_every_spelling() {
    let order = ["language", "operators", "storage", "connectors", "runtime", "tools"];
    let check_file = |file, text, storage_methods: &[&str]| {
        [check_imports(file, text, &order), check_purity(file, text, storage_methods)].concat()
    };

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

/// Returns the modules in the first column of the first `text` block. Two spaces end the column, and it may be indented
/// by two.
fn list_modules(crate_root: &str) -> Vec<&str> {
    let first_screen =
        crate_root.lines().take(FIRST_SCREEN_LINES).filter_map(|line| line.strip_prefix("//! "));
    let block = first_screen.skip_while(|line| *line != "```text").skip(1).take_while(|line| *line != "```");
    block
        .filter_map(|line| line.strip_prefix("  ").unwrap_or(line).split("  ").next())
        .flat_map(|column| column.split([',', '/', ' ']))
        .filter(|name| !name.is_empty())
        .collect()
}

/// Returns the module path of a file, which is named relative to its crate's source directory.
fn split_module_path(file: &str) -> Vec<&str> {
    file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect()
}

fn is_test_code(module: &[&str]) -> bool {
    module[0] == "testing" || module.iter().any(|name| name.ends_with("tests"))
}

/// Returns the imports of a file that go against `order`.
fn check_imports(file: &str, text: &str, order: &[&str]) -> Vec<String> {
    let module = split_module_path(file);
    if matches!(module[0], "lib" | "main" | "bin") || is_test_code(&module) {
        return Vec::new();
    }
    let Some(rank) = order.iter().position(|name| *name == module[0]) else {
        return vec!["the file is in no layer".to_owned()];
    };

    let code = product_code(text);
    let mut problems = find_banned(&code, HIDDEN_IMPORTS.map(str::to_owned));
    for path in list_paths(&code) {
        if leaves_layers(&path, module.len(), &order[..=rank]) {
            problems.push(format!("`{}` must start with `crate::` and a lower module", path.join("::")));
        }
    }
    problems
}

/// Returns the uses of storage in the streaming layers below it, and any I/O in the operators.
fn check_purity(file: &str, text: &str, storage_methods: &[&str]) -> Vec<String> {
    let module = split_module_path(file);
    if !matches!(module[0], "language" | "operators") || is_test_code(&module) {
        return Vec::new();
    }

    let code = product_code(text);
    let mut problems = find_banned(&code, storage_methods.iter().map(|method| format!(".{method}(")));
    if module[0] == "operators" {
        problems
            .extend(find_banned(&code, IO_METHODS.split_whitespace().map(|method| format!(".{method}("))));
        for path in list_paths(&code).into_iter().filter(|path| is_io(path)) {
            problems.push(format!("`{}` does I/O or reads a clock", path.join("::")));
        }
    }
    problems
}

fn find_banned(code: &str, patterns: impl IntoIterator<Item = String>) -> Vec<String> {
    let code = code.replace(GENERATED_INCLUDE, "");
    let found = patterns.into_iter().filter(|pattern| code.contains(pattern));
    found.map(|pattern| format!("`{pattern}` is not allowed in this layer")).collect()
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
