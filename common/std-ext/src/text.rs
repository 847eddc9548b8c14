//! Wording that messages share.

use std::fmt::Display;

/// Returns `1 task` or `2 tasks`. The plural of the noun must be the noun with an `s`.
pub fn format_count(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let suffix = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_takes_the_singular() {
        let texts = [0, 1, 2, 11, 21].map(|count| format_count(count, "row"));
        assert_eq!(texts, ["0 rows", "1 row", "2 rows", "11 rows", "21 rows"]);
    }
}
