//! Spark settings, and the Java properties format in which Spark reads them.

use std::collections::BTreeMap;

use anyhow::Context;

const WHITESPACE: [char; 3] = [' ', '\t', '\x0c'];

/// Sorted, so that the same submission always produces the same file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Properties(BTreeMap<String, String>);

impl Properties {
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    pub(super) fn set(&mut self, key: &str, value: &str) {
        self.0.insert(key.to_owned(), value.to_owned());
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<String> {
        self.0.remove(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    pub(super) fn is_true(&self, key: &str) -> bool {
        self.get(key).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
    }

    pub(super) fn get_list(&self, key: &str) -> Vec<&str> {
        self.get(key).unwrap_or_default().split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
    }

    pub(super) fn get_positive(&self, key: &str) -> anyhow::Result<Option<f64>> {
        let Some(text) = self.get(key) else { return Ok(None) };
        let number = text.trim().parse::<f64>().ok().filter(|number| number.is_finite() && *number > 0.0);
        number.map(Some).with_context(|| format!("{key} is '{text}'; expected a positive number"))
    }

    /// Parses a size in Spark's syntax, where a plain number means MiB.
    pub(super) fn get_mib(&self, key: &str) -> anyhow::Result<Option<u64>> {
        let Some(text) = self.get(key) else { return Ok(None) };
        let lower = text.trim().to_ascii_lowercase();
        let digits = lower.trim_end_matches(char::is_alphabetic);
        let shift = match &lower[digits.len()..] {
            "b" => Some(0),
            "k" | "kb" => Some(10),
            "" | "m" | "mb" => Some(20),
            "g" | "gb" => Some(30),
            "t" | "tb" => Some(40),
            _ => None,
        };

        let bytes = shift.and_then(|shift| digits.parse::<u64>().ok()?.checked_mul(1 << shift));
        let bytes =
            bytes.with_context(|| format!("{key} is '{text}'; expected a size such as 512m or 2g"))?;
        Ok(Some(bytes >> 20))
    }

    /// Adds the settings of a properties file.
    pub(super) fn load(&mut self, text: &str) -> anyhow::Result<()> {
        let mut lines = text.lines().map(|line| line.trim_start_matches(WHITESPACE)).zip(1..);
        while let Some((first, number)) = lines.next() {
            if first.is_empty() || first.starts_with(['#', '!']) {
                continue;
            }

            let mut line = first.to_owned();
            while ends_in_escape(&line) {
                line.pop();
                line.push_str(lines.next().map_or("", |(next, _)| next));
            }

            let mut separators = line.match_indices([' ', '\t', '\x0c', '=', ':']).map(|(at, _)| at);
            let end = separators.find(|at| !ends_in_escape(&line[..*at])).unwrap_or(line.len());
            let rest = line[end..].trim_start_matches(WHITESPACE);
            let (key, value) = unescape(&line[..end])
                .zip(unescape(rest.strip_prefix(['=', ':']).unwrap_or(rest)))
                .with_context(|| format!("line {number} has an invalid \\u escape"))?;
            // Spark trims the values of a file.
            self.set(&key, value.trim_matches(WHITESPACE));
        }
        Ok(())
    }

    pub(super) fn render(&self) -> String {
        self.iter().map(|(key, value)| [&escape(key), "=", &escape(value), "\n"].concat()).collect()
    }
}

fn ends_in_escape(text: &str) -> bool {
    text.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
}

fn unescape(text: &str) -> Option<String> {
    let mut units = Vec::new();
    let mut characters = text.chars();
    while let Some(mut character) = characters.next() {
        if character == '\\' {
            character = match characters.next()? {
                'u' => {
                    let (digits, rest) = characters.as_str().split_at_checked(4)?;
                    units.push(u16::from_str_radix(digits, 16).ok()?);
                    characters = rest.chars();
                    continue;
                }
                'f' => '\x0c',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                other => other,
            };
        }
        units.extend_from_slice(character.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).ok()
}

fn escape(text: &str) -> String {
    let escape_character = |character: char| match character {
        '\\' | ' ' | '=' | ':' | '#' | '!' => format!("\\{character}"),
        _ if character.is_ascii_control() => format!("\\u{:04x}", u32::from(character)),
        _ => character.to_string(),
    };
    text.chars().map(escape_character).collect()
}
