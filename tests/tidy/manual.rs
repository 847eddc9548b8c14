//! Consistency of the Markdown pages with the repository: links, paths and the test command.

use std::collections::BTreeSet;
use std::path::Path;

use crate::{files, read, root};

#[test]
fn ci_runs_the_test_command_of_the_readme() {
    let readme = read("README.md");
    let command = readme
        .lines()
        .find_map(|line| line.strip_prefix("    ").filter(|line| line.starts_with("cargo test")));
    let stage = format!("stage tests {}", command.expect("README.md has a test command"));
    assert!(read(".ci/run").lines().any(|line| line == stage), ".ci/run lacks `{stage}`");
}

/// Returns the targets of a page's relative links.
fn links(page: &str) -> impl Iterator<Item = &str> {
    page.split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next())
        .filter(|target| !target.contains("://") && !target.starts_with("mailto:"))
}

/// Returns the anchors that GitHub derives from a page's headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let is_kept = |character: &char| character.is_alphanumeric() || " -_".contains(*character);
    page.lines()
        .filter(|line| line.starts_with('#'))
        .map(|heading| heading.trim_start_matches('#').trim().chars().filter(is_kept).collect::<String>())
        .map(|heading| heading.to_lowercase().replace(' ', "-"))
        .collect()
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    root().join(&target).exists() && (anchor.is_empty() || anchors(&read(target)).contains(anchor))
}

#[test]
fn links_resolve() {
    let mut dead = Vec::new();
    for (page, text) in files("md") {
        let unresolved = links(&text).filter(|link| !resolves(&page, link));
        dead.extend(unresolved.map(|link| format!("{}: {link}", page.display())));
    }
    assert!(dead.is_empty(), "dead links:\n{}", dead.join("\n"));
}

/// Pages and comments refer to files in backticks, by their path from the root.
#[test]
fn mentioned_paths_exist() {
    const TOP_LEVEL: [&str; 10] = [
        ".ci",
        "agent",
        "cli",
        "docs",
        "examples",
        "framework-sdk",
        "proto",
        "raft-store",
        "scheduler",
        "tests",
    ];
    let is_path = |word: &&str| {
        word.split_once('/').is_some_and(|(top, _)| TOP_LEVEL.contains(&top))
            && [".md", ".rs", ".toml", ".proto", ".java", ".py", ".sql"]
                .iter()
                .any(|extension| word.ends_with(extension))
            && !word.contains(['*', '{', ' '])
    };
    let mut missing = Vec::new();
    for (file, text) in files("md").into_iter().chain(files("rs")) {
        for path in text.lines().flat_map(|line| line.split('`').skip(1).step_by(2)).filter(is_path) {
            // A file may also refer to one in its own package.
            if !file.ancestors().any(|base| root().join(base).join(path).exists()) {
                missing.push(format!("{}: {path}", file.display()));
            }
        }
    }
    assert!(missing.is_empty(), "paths that do not exist:\n{}", missing.join("\n"));
}

/// A word in backticks with more than three underscores is taken for the name of a test, a metric or a key.
#[test]
fn mentioned_tests_exist() {
    let sources: String = files("rs").into_iter().map(|(_, text)| text).collect();
    let is_long_name = |word: &&str| {
        word.matches('_').count() > 3 && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
    };
    for page in ["CONTRIBUTING.md", "docs/internals/testing.md", "docs/internals/streaming.md"] {
        for name in read(page).split('`').skip(1).step_by(2).filter(is_long_name) {
            assert!(sources.contains(name), "{page} mentions {name}, which is in no source file");
        }
    }
}
