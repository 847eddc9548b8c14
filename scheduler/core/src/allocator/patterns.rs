//! Regular expressions of offer constraints: RE2's character classes, and the cost that counts against a framework's
//! budget. The unit of cost is roughly one state of the compiled program.

use regex_syntax::hir::{Class, Hir, HirKind};

/// Fixed cost of an expression.
const BASE_COST: usize = 16;
/// Cost of looking up a Unicode property.
const PROPERTY_COST: usize = 200;
/// Cost of case folding a class that may span all of Unicode.
const FOLD_COST: usize = 2_500;
/// Additional states that a class needs to match multibyte characters.
const UTF8_COST: usize = 8;

/// Restricts `\d`, `\s`, `\w`, `\b` and their negations in a valid pattern to ASCII, as in RE2. The Unicode `\w` has
/// hundreds of ranges. Classes nest, so the replacements are also valid inside brackets.
pub(super) fn use_ascii_classes(pattern: &str) -> String {
    let mut rewritten = String::new();
    let mut chars = pattern.chars();
    while let Some(ch) = chars.next() {
        let escaped = if ch == '\\' { chars.next() } else { None };
        match escaped {
            Some('d') => rewritten.push_str("[0-9]"),
            Some('D') => rewritten.push_str("[^0-9]"),
            Some('s') => rewritten.push_str(r"[\t\n\f\r\x20]"),
            Some('S') => rewritten.push_str(r"[^\t\n\f\r\x20]"),
            Some('w') => rewritten.push_str("[0-9A-Za-z_]"),
            Some('W') => rewritten.push_str("[^0-9A-Za-z_]"),
            Some('b') if !chars.as_str().starts_with('{') => rewritten.push_str(r"(?-u:\b)"),
            Some('B') => rewritten.push_str(r"(?-u:\B)"),
            _ => rewritten.extend(std::iter::once(ch).chain(escaped)),
        }
    }
    rewritten
}

/// Estimates the cost of parsing a pattern. It inspects only the text, because parsing alone can take a second.
pub(super) fn estimate_parse_cost(pattern: &str) -> usize {
    let count = |parts: &[&str]| parts.iter().map(|part| pattern.matches(part).count()).sum::<usize>();
    let properties = count(&[r"\p", r"\P"]);

    let has_flag_i = |rest: &str| rest.chars().take_while(char::is_ascii_alphabetic).any(|flag| flag == 'i');
    let ignores_case = pattern.split('?').skip(1).any(has_flag_i);
    let has_wide_class = !pattern.is_ascii()
        || properties + count(&[r"\x", r"\u", r"\U", r"\D", r"\S", r"\W"]) > 0
        || pattern.split_once('[').is_some_and(|(_, rest)| rest.contains('[') && rest.contains('^'));
    let folds = if ignores_case && has_wide_class { properties + count(&["[", "&&", "--", "~~"]) } else { 0 };

    BASE_COST + pattern.len() / 4 + properties * PROPERTY_COST + folds * FOLD_COST
}

/// Estimates the cost of the compiled program. The matcher keeps the capture groups once for each state.
pub(super) fn estimate_program_cost(tree: &Hir) -> usize {
    program_size(tree, true).saturating_mul(1 + tree.properties().explicit_captures_len() / 4)
}

/// Estimates the number of instructions in the compiled expression. `as_utf8` counts those for multibyte characters.
pub(super) fn program_size(tree: &Hir, as_utf8: bool) -> usize {
    let size = |tree| program_size(tree, as_utf8);
    match tree.kind() {
        HirKind::Empty | HirKind::Look(_) | HirKind::Class(Class::Bytes(_)) => 1,
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Class(Class::Unicode(class)) => match (as_utf8, class.is_ascii()) {
            (true, true) => 1,
            (true, false) => class.ranges().len() + UTF8_COST,
            (false, _) => class.ranges().len().max(1),
        },
        HirKind::Repetition(repetition) => {
            let copies = repetition.max.unwrap_or(repetition.min).max(1) as usize;
            size(&repetition.sub).saturating_add(1).saturating_mul(copies)
        }
        HirKind::Capture(capture) => size(&capture.sub).saturating_add(2),
        HirKind::Concat(parts) => parts.iter().map(size).fold(0, usize::saturating_add),
        HirKind::Alternation(parts) => parts.iter().map(size).fold(parts.len() - 1, usize::saturating_add),
    }
}
