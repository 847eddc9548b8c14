//! Checks the examples, and the TOML in the manual, against the JSON Schemas.

use serde_json::Value;

use super::{FILE_TYPES, schema};
use crate::files;

/// The pages whose TOML is a settings file.
const SETTINGS_PAGES: [&str; 2] = ["deploy.md", "configuration.md"];

/// Validates with the keywords that the schemas use. An excerpt of a file may lack required keys.
fn accepts(schema: &Value, value: &Value, is_excerpt: bool) -> bool {
    if let Some(forms) = schema["anyOf"].as_array() {
        return forms.iter().any(|form| accepts(form, value, is_excerpt));
    }

    match (schema["type"].as_str().unwrap_or_default(), value) {
        ("object", Value::Object(members)) => {
            let mut required = schema["required"].as_array().into_iter().flatten();
            let fits = |(key, member): (&String, &Value)| {
                let schema = schema["properties"].get(key).or(schema.get("additionalProperties"));
                schema.is_none_or(|schema| accepts(schema, member, is_excerpt))
            };
            members.iter().all(fits)
                && (is_excerpt || required.all(|key| members.contains_key(key.as_str().expect("a name"))))
        }
        ("array", Value::Array(items)) => {
            schema["maxItems"].as_u64() >= Some(items.len() as u64)
                && items.iter().all(|item| accepts(&schema["items"], item, is_excerpt))
        }
        ("string", Value::String(_)) => schema["enum"].as_array().is_none_or(|names| names.contains(value)),
        ("boolean", Value::Bool(_)) => true,
        (kind @ ("integer" | "number"), Value::Number(number)) => {
            (kind == "number" || !number.is_f64())
                && number.as_f64() >= schema["minimum"].as_f64()
                && schema["maximum"].as_f64().is_none_or(|max| number.as_f64() <= Some(max))
        }
        _ => false,
    }
}

#[test]
fn the_schemas_accept_the_examples_and_refuse_a_misspelled_key() {
    let schemas = FILE_TYPES.map(|file| schema::render(file.title, file.keys));
    let is_valid = |text: &str, is_excerpt: bool| {
        let document = serde_json::to_value(text.parse::<toml::Table>().unwrap()).unwrap();
        schemas.iter().any(|schema| accepts(schema, &document, is_excerpt))
    };

    let mut examples = files("toml");
    examples.retain(|(path, _)| path.starts_with("examples"));
    assert!(examples.len() > 30);
    for (path, text) in examples {
        assert!(is_valid(&text, false), "{}", path.display());

        for key in ["kind", "name", "path", "interval_ms", "function", "application"] {
            let misspelled = text.replacen(&format!("\n{key} = "), &format!("\n{key}s = "), 1);
            assert!(misspelled == text || !is_valid(&misspelled, true), "{key} in {}", path.display());
        }
    }

    let mut pages = files("md");
    pages.retain(|(path, _)| {
        path.starts_with("docs") && !SETTINGS_PAGES.iter().any(|page| path.ends_with(page))
    });
    for (path, text) in pages {
        for rest in text.split("```toml\n").skip(1) {
            let block = rest.split("```").next().unwrap();
            assert!(is_valid(block, true), "{}:\n{block}", path.display());
        }
    }
}
