//! Typed reader for one table of a TOML document. Records every problem under its full key, and finally reports unread
//! keys as unknown.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use toml::{Table, Value};

use crate::trace::{self, Request};
use crate::{Problem, units};

/// A table being read, and the list that collects its problems.
pub struct Section<'a> {
    path: String,
    table: Table,
    /// The keys that readers asked for. An unknown key may be a misspelling of one.
    known_keys: RefCell<BTreeSet<String>>,
    /// Follows "unknown key" if no known key is close.
    unknown_key_hint: &'static str,
    problems: &'a mut Vec<Problem>,
}

impl<'a> Section<'a> {
    pub fn root(table: Table, problems: &'a mut Vec<Problem>) -> Self {
        Self { path: String::new(), table, known_keys: RefCell::default(), unknown_key_hint: "", problems }
    }

    /// Sets the remedy for an unknown key that resembles no other, in this table and those below it.
    #[must_use]
    pub fn with_unknown_key_hint(self, unknown_key_hint: &'static str) -> Self {
        Self { unknown_key_hint, ..self }
    }

    /// Returns the full dotted path of `key`.
    pub fn full_key(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    pub fn report(&mut self, key: &str, message: impl Into<String>) {
        let key = if key.is_empty() { self.path.clone() } else { self.full_key(key) };
        self.problems.push(Problem::new(key, &message.into()));
    }

    /// Reports a key and discards its value.
    pub fn reject(&mut self, key: &str, message: &str) {
        self.table.remove(key);
        self.report(key, message);
    }

    pub fn has(&self, key: &str) -> bool {
        self.note(key, Request::Presence);
        self.known_keys.borrow_mut().insert(key.to_owned());
        self.table.contains_key(key)
    }

    /// Returns a value without reading it, for a key that has several forms.
    pub fn peek(&self, key: &str) -> Option<&Value> {
        self.note(key, Request::Peek);
        self.table.get(key)
    }

    fn note(&self, key: &str, request: Request) {
        trace::note(&self.path, key, request);
    }

    /// Every value is read through this function, so no key can be missing from the trace.
    fn take(&mut self, key: &str, request: Request) -> Option<Value> {
        self.note(key, request);
        self.known_keys.get_mut().insert(key.to_owned());
        self.table.remove(key)
    }

    /// Returns the keys that have not been read yet.
    pub fn unread_keys(&self) -> Vec<String> {
        self.note("", Request::Keys);
        self.table.keys().cloned().collect()
    }

    /// Reads the sub-table `key`. A missing table reads as empty, so that its required keys are reported.
    pub fn section<T>(&mut self, key: &str, read: impl FnOnce(&mut Section<'_>) -> T) -> T {
        let table = match self.take(key, Request::Table) {
            None => Table::new(),
            Some(Value::Table(table)) => table,
            Some(other) => {
                self.report(key, format!("expected a table, found {}", other.type_str()));
                Table::new()
            }
        };

        let mut section = Section {
            path: self.full_key(key),
            table,
            known_keys: RefCell::default(),
            unknown_key_hint: self.unknown_key_hint,
            problems: self.problems,
        };
        let result = read(&mut section);
        section.finish();
        result
    }

    /// Reads a table of named sub-tables. A missing table reads as empty.
    pub fn named_sections<T>(
        &mut self,
        key: &str,
        limit: usize,
        mut read: impl FnMut(&str, &mut Section<'_>) -> T,
    ) -> Vec<T> {
        self.section(key, |section| {
            let names = section.unread_keys();
            if names.len() > limit {
                section.report("", format!("has {} entries, at most {limit} are allowed", names.len()));
            }
            let is_valid = |name: &str| !name.is_empty() && !name.contains('.');
            for name in names.iter().filter(|name| !is_valid(name)) {
                section.report("", format!("invalid name `{name}`: must not be empty or contain dots"));
            }

            names.iter().take(limit).map(|name| section.section(name, |s| read(name, s))).collect()
        })
    }

    /// Reads an array of tables. A missing array reads as empty.
    pub fn sections<T>(
        &mut self,
        key: &str,
        limit: usize,
        mut read: impl FnMut(&mut Section<'_>) -> T,
    ) -> Vec<T> {
        let items = match self.take(key, Request::Tables { limit }) {
            None => Vec::new(),
            Some(Value::Array(items)) => items,
            Some(other) => {
                self.report(key, format!("expected an array of tables, found {}", other.type_str()));
                Vec::new()
            }
        };
        if items.len() > limit {
            self.report(key, format!("has {} entries, at most {limit} are allowed", items.len()));
        }

        let mut results = Vec::new();
        for (index, item) in items.into_iter().take(limit).enumerate() {
            let path = format!("{}[{index}]", self.full_key(key));
            let Value::Table(table) = item else {
                let message = format!("expected a table, found {}", item.type_str());
                self.problems.push(Problem { key: path, message });
                continue;
            };

            let mut section = Section {
                path,
                table,
                known_keys: RefCell::default(),
                unknown_key_hint: self.unknown_key_hint,
                problems: self.problems,
            };
            results.push(read(&mut section));
            section.finish();
        }
        results
    }

    pub fn optional_text(&mut self, key: &str) -> Option<String> {
        self.take_text(key, Request::Text)
    }

    fn take_text(&mut self, key: &str, request: Request) -> Option<String> {
        match self.take(key, request)? {
            Value::String(text) => Some(text),
            other => {
                self.report(key, format!("expected a string, found {}", other.type_str()));
                None
            }
        }
    }

    /// Reads a required, non-empty string. Returns an empty string after recording a problem.
    pub fn text(&mut self, key: &str) -> String {
        let present = self.has(key);
        if !present {
            self.note(key, Request::Required);
        }

        match self.optional_text(key) {
            Some(text) if !text.is_empty() => return text,
            Some(_) => self.report(key, "must not be empty"),
            None if !present => self.report(key, "missing"),
            None => {}
        }
        String::new()
    }

    /// Reads one of `choices`. A missing key yields `default`, or a problem if there is no default.
    pub fn choice<T: Copy>(&mut self, key: &str, choices: &[(&str, T)], default: Option<T>) -> T {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        match self.choose(key, &names, default.is_none()) {
            Some(index) => choices[index].1,
            None => default.unwrap_or(choices[0].1),
        }
    }

    /// Returns the index of the value among `names`.
    fn choose(&mut self, key: &str, names: &[&str], is_required: bool) -> Option<usize> {
        if is_required && !self.has(key) {
            self.note(key, Request::Required);
            self.report(key, format!("missing, expected {}", one_of(names)));
        }

        let text =
            self.take_text(key, Request::Choice(names.iter().map(|name| (*name).to_owned()).collect()))?;
        let index = names.iter().position(|name| *name == text);
        if index.is_none() {
            self.report(key, format!("unknown value `{text}`, expected {}", one_of(names)));
        }
        index
    }

    pub fn boolean(&mut self, key: &str, default: bool) -> bool {
        match self.take(key, Request::Boolean) {
            None => default,
            Some(Value::Boolean(value)) => value,
            Some(other) => {
                self.report(key, format!("expected true or false, found {}", other.type_str()));
                default
            }
        }
    }

    pub fn integer(&mut self, key: &str, default: u64, min: u64, max: u64) -> u64 {
        let value = match self.take(key, Request::Integer { min, max }) {
            None => return default,
            Some(Value::Integer(value)) => u64::try_from(value).ok(),
            Some(other) => {
                self.report(key, format!("expected an integer, found {}", other.type_str()));
                return default;
            }
        };

        match value {
            Some(value) if (min..=max).contains(&value) => value,
            _ => {
                self.report(key, format!("must be between {min} and {max}"));
                default
            }
        }
    }

    pub fn number(&mut self, key: &str, default: f64, min: f64, max: f64) -> f64 {
        let value = match self.take(key, Request::Number { min, max }) {
            None => return default,
            #[expect(clippy::cast_precision_loss, reason = "the accepted range is far below 2^53")]
            Some(Value::Integer(value)) => value as f64,
            Some(Value::Float(value)) => value,
            Some(other) => {
                self.report(key, format!("expected a number, found {}", other.type_str()));
                return default;
            }
        };

        if value >= min && value <= max {
            return value;
        }
        self.report(key, format!("must be between {min} and {max}"));
        default
    }

    /// Reads a size in bytes: an integer, or a string such as `8MiB`.
    pub fn bytes(&mut self, key: &str, default: u64, min: u64, max: u64) -> u64 {
        if let Some(Value::String(text)) = self.peek(key) {
            let parsed = tepui_proto::size::parse(text).ok();
            self.take(key, Request::Text);
            return match parsed {
                Some(value) if (min..=max).contains(&value) => value,
                Some(_) => {
                    self.report(key, format!("must be between {min} and {max} bytes"));
                    default
                }
                None => {
                    self.report(key, "expected a size such as 65536, \"64KiB\" or \"8MiB\"");
                    default
                }
            };
        }

        self.integer(key, default, min, max)
    }

    /// Reads a size in MiB: an integer, or a string such as `4GiB`, which is rounded up.
    pub fn mebibytes(&mut self, key: &str, default: u64, min: u64, max: u64) -> u64 {
        let Some(Value::String(text)) = self.peek(key) else {
            return self.integer(key, default, min, max);
        };

        let parsed = tepui_proto::size::parse_mib(text).map(|mib| mib.ceil() as u64);
        self.take(key, Request::Text);
        match parsed {
            Ok(mib) if (min..=max).contains(&mib) => return mib,
            Ok(_) => self.report(key, format!("must be between {min} and {max} MiB")),
            Err(_) => self.report(key, "expected a number of MiB such as 512, or a size such as \"2GiB\""),
        }
        default
    }

    /// Reads a duration such as `500ms`, `10s`, `1h` or `1d`. Returns `None` if it is missing or invalid.
    pub fn duration(&mut self, key: &str, min: Duration, max: Duration) -> Option<Duration> {
        let text = self.optional_text(key)?;
        match units::parse_duration(&text) {
            None => self.report_invalid_duration(key, &text),
            Some(value) if value < min || value > max => {
                self.report(key, format!("must be between {min:?} and {max:?}"));
            }
            Some(value) => return Some(value),
        }
        None
    }

    /// Reads a duration that may be negative, such as `-8h`. Returns `None` if it is missing or invalid.
    pub fn signed_duration_ms(&mut self, key: &str, max: Duration) -> Option<i64> {
        let text = self.optional_text(key)?;
        match units::parse_signed_duration_ms(&text) {
            None => self.report_invalid_duration(key, &text),
            Some(ms) if Duration::from_millis(ms.unsigned_abs()) > max => {
                self.report(key, format!("must be between -{max:?} and {max:?}"));
            }
            Some(ms) => return Some(ms),
        }
        None
    }

    fn report_invalid_duration(&mut self, key: &str, text: &str) {
        let rule = if units::parse_months(text).is_some() {
            "a fixed length"
        } else {
            "a number and a unit, in whole milliseconds"
        };
        let examples = "\"500ms\", \"10s\", \"5m\", \"1h\" or \"1d\"";
        self.report(key, format!("expected a duration such as {examples}: {rule}, not {text:?}"));
    }

    /// Reads a number of calendar months, such as `1 month` or `1 year`. Leaves any other value unread.
    pub fn months(&mut self, key: &str, max: u32) -> Option<u32> {
        let months = units::parse_months(self.peek(key)?.as_str()?)?;
        self.take(key, Request::Text);
        let months = u32::try_from(months).ok().filter(|months| (1..=max).contains(months));
        if months.is_none() {
            self.report(key, format!("must be between 1 and {max} months"));
        }
        months.or(Some(1))
    }

    pub fn texts(&mut self, key: &str, limit: usize) -> Option<Vec<String>> {
        let items = match self.take(key, Request::Texts { limit })? {
            Value::Array(items) => items,
            other => {
                self.report(key, format!("expected an array of strings, found {}", other.type_str()));
                return None;
            }
        };
        if items.len() > limit {
            self.report(key, format!("has {} entries, at most {limit} are allowed", items.len()));
        }

        let mut texts = Vec::new();
        for (index, item) in items.into_iter().take(limit).enumerate() {
            match item {
                Value::String(text) => texts.push(text),
                other => {
                    let message = format!("expected a string, found {}", other.type_str());
                    self.report(&format!("{key}[{index}]"), message);
                }
            }
        }
        Some(texts)
    }

    /// Reports every unread key as unknown.
    pub fn finish(self) {
        let known = self.known_keys.take();
        for key in self.table.keys() {
            let suggestion = suggest_name(key, known.iter().map(String::as_str));
            let remedy = if suggestion.is_empty() { self.unknown_key_hint } else { &suggestion };
            let message = format!("unknown key{remedy}");
            let key = self.full_key(key);
            self.problems.push(Problem { key, message });
        }
    }
}

/// Names the closest of the `known` names, if one is close to `name`, as a suffix for an error message.
pub fn suggest_name<'n>(name: &str, known: impl Iterator<Item = &'n str> + Clone) -> String {
    if known.clone().any(|other| other == name) {
        return String::new();
    }

    let name = name.to_lowercase();
    let extends =
        |long: &str, short: &str| short.len() >= 4 && (long.starts_with(short) || long.ends_with(short));
    let close = known.map(|other| (strsim::osa_distance(&name, other), other)).filter(|(distance, other)| {
        *distance <= name.len() / 3 || extends(&name, other) || extends(other, &name)
    });
    close.min().map(|(_, other)| format!("; did you mean `{other}`?")).unwrap_or_default()
}

fn one_of(names: &[&str]) -> String {
    let names: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
    if names.len() == 1 { names.join("") } else { format!("one of {}", names.join(", ")) }
}
