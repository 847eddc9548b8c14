//! Renders the shapes of a file's tables as a JSON Schema of draft 7, which editors support best.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use tepui_job_file::trace::Request;

use super::references::{Reference, join_path};
use super::search::{ANY_NAME, Shapes};

/// A greater bound only means that the reader has none, and JavaScript could not hold it.
const MAX_BOUND: u64 = 1 << 53;

pub(super) struct Renderer<'a> {
    pub(super) shapes: &'a Shapes,
    pub(super) references: &'a [Reference],
    /// The path of every key so far, with and without its kind.
    pub(super) rendered: BTreeSet<String>,
}

impl Renderer<'_> {
    pub(super) fn render_table(&mut self, path: &str) -> Value {
        let shapes = self.shapes;
        let Some(shape) = shapes.get(path) else { return self.render_variants(path) };
        if path.ends_with(ANY_NAME) && shape.requests.contains_key("") {
            return json!({"type": "object"});
        }

        let mut properties = Map::new();
        for (key, requests) in &shape.requests {
            if let Some(schema) = self.render_key(&join_path(path, key), requests) {
                properties.insert(key.clone(), schema);
            }
        }

        let others = properties.remove(ANY_NAME).unwrap_or(Value::Bool(false));
        let mut table = json!({"type": "object", "additionalProperties": others});
        if !properties.is_empty() {
            table["properties"] = properties.into();
        }
        if !shape.list_required().is_empty() {
            table["required"] = shape.list_required().into();
        }
        table
    }

    fn render_variants(&mut self, path: &str) -> Value {
        let shapes = self.shapes;
        let kinds =
            shapes.keys().filter_map(|name| name.strip_prefix(path)?.strip_prefix('(')?.strip_suffix(')'));

        let mut variants = Vec::new();
        for kind in kinds {
            let variant = format!("{path}({kind})");
            let mut table = self.render_table(&variant);
            table["title"] = format!("{kind} {path}").into();
            table["properties"]["kind"]["enum"] = json!([kind]);
            table["required"] = [vec!["kind"], shapes[&variant].list_required()].concat().into();
            variants.push(table);
        }

        assert!(!variants.is_empty(), "the reader asks for no key of the table {path}");
        json!({"anyOf": variants})
    }

    /// Returns `None` for a key that the reader only looks for in order to reject it.
    pub(super) fn render_key(&mut self, path: &str, requests: &[Request]) -> Option<Value> {
        let mut forms: Vec<Value> = Vec::new();
        for form in requests.iter().filter_map(|request| self.render_form(path, request)) {
            match forms.iter_mut().find(|other| is_same_form(other, &form)) {
                Some(other) => widen(other, &form),
                None => forms.push(form),
            }
        }

        let mut schema = if forms.len() > 1 { json!({"anyOf": forms}) } else { forms.pop()? };
        let paths = [path.to_owned(), remove_kind(path)];
        let find = |path: &String| self.references.iter().find(|reference| reference.paths.contains(path));
        if let Some(reference) = paths.iter().find_map(find) {
            schema["description"] = reference.description.as_str().into();
        }

        self.rendered.extend(paths);
        Some(schema)
    }

    fn render_form(&mut self, path: &str, request: &Request) -> Option<Value> {
        let mut form = match request {
            Request::Presence | Request::Peek | Request::Keys | Request::Required => return None,
            Request::Table => return Some(self.render_table(path)),
            Request::Tables { limit } => {
                json!({"type": "array", "maxItems": limit, "items": self.render_table(&format!("{path}[]"))})
            }
            Request::Text => json!({"type": "string"}),
            Request::Texts { limit } => {
                json!({"type": "array", "maxItems": limit, "items": {"type": "string"}})
            }
            Request::Choice(names) => json!({"type": "string", "enum": names}),
            Request::Boolean => json!({"type": "boolean"}),
            Request::Integer { min, max } => json!({"type": "integer", "minimum": min, "maximum": max}),
            Request::Number { min, max } => json!({"type": "number", "minimum": min, "maximum": max}),
        };

        let is_unbounded =
            |value: &Value| value.as_f64().is_some_and(|bound| bound.abs() >= MAX_BOUND as f64);
        form.as_object_mut()?.retain(|_, value| !is_unbounded(value));
        Some(form)
    }
}

fn is_same_form(left: &Value, right: &Value) -> bool {
    left["type"] == right["type"]
        && left["items"] == right["items"]
        && left["enum"].is_null() == right["enum"].is_null()
}

/// Makes `form` accept what `other` accepts.
fn widen(form: &mut Value, other: &Value) {
    if let Some(names) = form.get_mut("enum").and_then(Value::as_array_mut) {
        for name in other["enum"].as_array().unwrap() {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
    }

    for (key, sign) in [("minimum", -1.0), ("maximum", 1.0), ("maxItems", 1.0)] {
        match form[key].as_f64().zip(other[key].as_f64()) {
            Some((own, wider)) if sign * wider > sign * own => form[key] = other[key].clone(),
            Some(_) => {}
            None => _ = form.as_object_mut().unwrap().remove(key),
        }
    }
}

/// Turns `source(kafka).topic` into `source.topic`.
fn remove_kind(path: &str) -> String {
    match path.split_once('(').zip(path.split_once(')')) {
        Some(((table, _), (_, rest))) => format!("{table}{rest}"),
        None => path.to_owned(),
    }
}
