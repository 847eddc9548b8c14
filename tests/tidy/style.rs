//! Style rules of the Rust product code: one binding to a `let`, and `if` for a condition.
//!
//! The checks read text, and rely on rustfmt to start each statement on its own line.

use std::path::Path;

use crate::{files, is_code};

pub(crate) fn is_product_file(path: &Path) -> bool {
    let is_test_name = |name: &str| matches!(name, "tests" | "testing") || name.ends_with("_tests");
    !path.with_extension("").iter().any(|name| is_test_name(&name.to_string_lossy()))
}

/// Splits text that starts with `(` into what the parentheses enclose and what follows them.
fn split_parenthesized(text: &str) -> Option<(&str, &str)> {
    let text = text.trim_start().strip_prefix('(')?;
    let mut depth = 0;
    for (at, character) in text.char_indices() {
        match character {
            '(' => depth += 1,
            ')' if depth == 0 => return Some((&text[..at], text[at + 1..].trim_start())),
            ')' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Returns whether the code starts with `let (a, b) = (x, y)` or `(a, b) = (x, y)`.
fn starts_with_tuple_binding(code: &str) -> bool {
    let code = code.trim_start_matches(' ');
    let Some((_, mut rest)) = split_parenthesized(code.strip_prefix("let ").unwrap_or(code)) else {
        return false;
    };
    if let Some((_, after_type)) = rest.strip_prefix(':').and_then(split_parenthesized) {
        rest = after_type;
    }

    let Some((_, end)) = rest.strip_prefix('=').and_then(split_parenthesized) else { return false };
    end.starts_with([';', ',', '}']) || end.starts_with("else")
}

/// Returns whether the parenthesized argument at the start of the code is a chain with `then` or `then_some`.
fn has_conditional_argument(code: &str) -> bool {
    let Some((argument, _)) = split_parenthesized(code) else { return false };
    let mut calls = argument.match_indices(".then(").chain(argument.match_indices(".then_some("));
    calls.any(|(at, _)| argument[..at].matches('(').count() == argument[..at].matches(')').count())
}

/// Returns advice if a banned form starts in `line`, which is the first line of `code`.
fn check_line(line: &str, code: &str) -> Option<&'static str> {
    let after = |marker: &str| line.find(marker).map(|at| &code[at + marker.len()..]);
    if starts_with_tuple_binding(code) || after("=> ").is_some_and(starts_with_tuple_binding) {
        Some("bind or assign one name per statement")
    } else if line.contains(".filter(|_|") || line.contains(".filter(move |_|") {
        Some("use `if`, not a filter that ignores its argument")
    } else if after(".extend").is_some_and(has_conditional_argument) {
        Some("use `if` to add an element conditionally")
    } else {
        None
    }
}

/// Returns the line number and the advice for each banned form before the file's unit tests.
fn check_file(text: &str) -> Vec<(usize, &'static str)> {
    let mut code = text.split_once("\nmod tests {").map_or(text, |(product, _)| product);
    let mut found = Vec::new();
    for (index, line) in code.split_inclusive('\n').enumerate() {
        if is_code(line)
            && let Some(advice) = check_line(line, code)
        {
            found.push((index + 1, advice));
        }
        code = &code[line.len()..];
    }
    found
}

#[test]
fn product_code_takes_one_step_at_a_time() {
    let mut found = Vec::new();
    for (path, text) in files("rs").iter().filter(|(path, _)| is_product_file(path)) {
        for (line, advice) in check_file(text) {
            found.push(format!("{}:{line}: {advice}", path.display()));
        }
    }
    assert!(found.is_empty(), "see CONTRIBUTING.md:\n{}", found.join("\n"));
}

#[test]
fn each_compressed_form_is_found() {
    for code in [
        "    let (a, mut b) = (f(1), 2);",
        "let (a, b): (u8, u8) =\n    (1, 2);",
        "let (Some(a), true) = (x, y) else { return };",
        "(self.a, self.b) = (1, 2);",
        "None => (a, b) = (1, 2),",
        "let a = b.filter(|_| is_wanted);",
        "list.extend(\n    (a && b).then_some(index),\n);",
    ] {
        assert_eq!(check_file(code).len(), 1, "{code}");
    }
}

#[test]
fn destructuring_comments_and_unit_tests_are_allowed() {
    for code in [
        "let (sender, receiver) = channel();",
        "let (even, odd) = (0..9).partition(is_even);",
        "(true, false) => (1, 2),",
        "list.extend(all.filter_map(|a| a.is_ready.then_some(a.id)));",
        "// b.filter(|_| is_wanted)",
        "#[cfg(test)]\nmod tests {\n    let (a, b) = (1, 2);\n}",
    ] {
        assert!(check_file(code).is_empty(), "{code}");
    }
}

#[test]
fn only_the_handlers_of_the_master_core_see_the_whole_master() {
    let takes_master = |line: &str| {
        let mut words = line.split(|character: char| !character.is_alphanumeric() && character != ':');
        is_code(line) && words.any(|word| word == "Master")
    };

    let mut users = files("rs");
    users.retain(|(path, text)| {
        path.starts_with("scheduler/core/src/master")
            && is_product_file(path)
            && text.lines().any(takes_master)
    });
    assert!(!users.is_empty(), "the master core has moved");
    for (path, _) in users {
        let is_handler = path.with_extension("").starts_with("scheduler/core/src/master/core");
        assert!(is_handler, "{}: take `&Context`, and return the decision", path.display());
    }
}
