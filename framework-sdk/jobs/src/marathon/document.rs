//! A JSON document whose values are removed as they are read, addressed by JSON pointers.

use serde_json::Value as Json;
use toml::{Table, Value};

pub(super) struct AppDocument {
    json: Json,
    warnings: Vec<String>,
}

impl AppDocument {
    pub(super) fn new(json: Json) -> Self {
        Self { json, warnings: Vec::new() }
    }

    pub(super) fn get(&self, pointer: &str) -> &Json {
        self.json.pointer(pointer).unwrap_or(&Json::Null)
    }

    /// Returns the pointers of an array's items.
    pub(super) fn list(&self, pointer: &str) -> Vec<String> {
        (0..self.get(pointer).as_array().map_or(0, Vec::len))
            .map(|index| format!("{pointer}/{index}"))
            .collect()
    }

    /// Returns the keys of an object, each with its pointer.
    pub(super) fn entries(&self, pointer: &str) -> Vec<(String, String)> {
        let entries = self.get(pointer).as_object().into_iter().flatten();
        entries
            .map(|(key, _)| (key.clone(), format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"))))
            .collect()
    }

    pub(super) fn take(&mut self, pointer: &str) -> Json {
        self.json.pointer_mut(pointer).map(Json::take).unwrap_or_default()
    }

    pub(super) fn take_if(&mut self, pointer: &str, expected: &Json) -> bool {
        self.get(pointer) == expected && !self.take(pointer).is_null()
    }

    pub(super) fn take_text(&mut self, pointer: &str) -> Option<String> {
        let text = self.get(pointer).as_str()?.to_owned();
        self.take(pointer);
        Some(text)
    }

    pub(super) fn take_number(&mut self, pointer: &str) -> Option<f64> {
        self.get(pointer).as_f64().and_then(|_| self.take(pointer).as_f64())
    }

    pub(super) fn take_value(&mut self, pointer: &str) -> Option<Value> {
        let value = Value::try_from(self.get(pointer)).ok()?;
        self.take(pointer);
        Some(value)
    }

    /// Takes fields of an object, given as pairs of the new and the old name.
    pub(super) fn take_table(&mut self, pointer: &str, fields: &[(&str, &str)]) -> Table {
        fields
            .iter()
            .filter_map(|(key, field)| {
                Some(((*key).to_owned(), self.take_value(&format!("{pointer}/{field}"))?))
            })
            .collect()
    }

    pub(super) fn warn(&mut self, pointer: &str, message: &str) {
        self.warnings.push(format!("{}: {message}", pointer.trim_start_matches('/').replace('/', ".")));
    }

    /// Removes a value with a warning, if it is present.
    pub(super) fn reject(&mut self, pointer: &str, message: &str) {
        if !self.take(pointer).is_null() {
            self.warn(pointer, message);
        }
    }

    /// Returns the warnings, with one for each remaining value that is neither empty nor false.
    pub(super) fn into_warnings(mut self) -> Vec<String> {
        let mut pending = vec![String::new()];
        while let Some(pointer) = pending.pop() {
            match self.get(&pointer) {
                Json::Array(_) => pending.extend(self.list(&pointer)),
                Json::Object(_) => pending.extend(self.entries(&pointer).into_iter().map(|(_, child)| child)),
                Json::Null | Json::Bool(false) => {}
                Json::String(text) if text.is_empty() => {}
                _ => self.warn(&pointer, "not converted"),
            }
        }

        self.warnings.sort();
        self.warnings.dedup();
        self.warnings
    }
}
