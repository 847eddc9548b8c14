//! Generates the schemas, and checks them against the readers' source, the manual and the examples.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::{Value, json};
use tepui_job_file::trace::Request;
use tepui_jobs::job_file::JobFile;
use tepui_streaming::Job;

use super::references::read_section;
use super::render::Renderer;
use super::search::find_shapes;

/// What precedes a key in the source of a reader.
const CALLS: &str = ".optional_text( .text( .texts( .choice( .boolean( .integer( .number( .bytes( .mebibytes( \
    .duration( .signed_duration_ms( .months( .section( .sections( .named_sections( (section, (root, (s,";
/// Calls that take the first part of two keys, `KEY_file` and `KEY_secret`.
const KEY_SUFFIXES: [&str; 2] = ["", "_file"];
/// The pages whose TOML is a settings file.
const SETTINGS_PAGES: [&str; 2] = ["deploy.md", "configuration.md"];

/// One table of `sources.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Sources {
    title: String,
    readers: String,
    #[serde(default)]
    variants: Vec<String>,
    #[serde(default)]
    texts: Vec<String>,
    seeds: Vec<toml::Table>,
    references: BTreeMap<String, BTreeMap<String, Vec<String>>>,
}

/// Tests run in the directory of their package.
fn locate(path: &str) -> PathBuf {
    Path::new("..").join(path)
}

fn read_text(path: &str) -> String {
    fs::read_to_string(locate(path)).unwrap()
}

fn list_files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(list_files(&path, extension));
        } else if path.extension().is_some_and(|end| end == extension) {
            files.push(path);
        }
    }
    files
}

/// Returns the schema, and the keys of the manual and of the readers' source that it lacks.
fn generate(sources: &Sources, read: fn(&str)) -> (Value, Vec<String>) {
    let mut references = Vec::new();
    for (page, sections) in &sources.references {
        let page = read_text(page);
        references.extend(sections.iter().flat_map(|(heading, tables)| read_section(&page, heading, tables)));
    }

    let shapes = find_shapes(read, &sources.seeds, &sources.variants);
    let mut renderer = Renderer { shapes: &shapes, references: &references, rendered: BTreeSet::new() };
    let mut schema = renderer.render_table("");
    for key in &sources.texts {
        schema["properties"][key] = renderer.render_key(key, &[Request::Text]).unwrap();
    }

    let required = shapes[""].list_required().into_iter().chain(sources.variants.iter().map(String::as_str));
    schema["required"] = required.collect();
    schema["properties"]["$schema"] =
        json!({"type": "string", "description": "In JSON: this schema, for editors."});
    schema["$schema"] = "http://json-schema.org/draft-07/schema#".into();
    schema["title"] = sources.title.as_str().into();

    let rendered = renderer.rendered;
    let documented = references.iter().filter(|key| !key.paths.iter().any(|path| rendered.contains(path)));
    let mut missing: Vec<String> = documented.map(|key| key.paths[0].clone()).collect();

    let names: BTreeSet<&str> = rendered.iter().filter_map(|path| path.rsplit('.').next()).collect();
    let is_rendered =
        |key: &String| KEY_SUFFIXES.iter().any(|end| names.contains(format!("{key}{end}").as_str()));
    missing.extend(list_keys_in_source(&sources.readers).into_iter().filter(|key| !is_rendered(key)));
    (schema, missing)
}

fn list_keys_in_source(dir: &str) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for path in list_files(&locate(dir), "rs") {
        let source = fs::read_to_string(path).unwrap();
        if !source.contains("Section<'_>") {
            continue;
        }

        for rest in CALLS.split_whitespace().flat_map(|call| source.split(call).skip(1)) {
            let literal = rest.trim_start().strip_prefix('"').and_then(|text| text.split('"').next());
            keys.extend(literal.map(str::to_owned));
        }
    }
    keys
}

fn check_current(name: &str, read: fn(&str)) {
    let sources: BTreeMap<String, Sources> = toml::from_str(&read_text("cli/schemas/sources.toml")).unwrap();
    let (schema, missing) = generate(&sources[name], read);

    let path = format!("cli/schemas/{name}.json");
    let text = serde_json::to_string_pretty(&schema).unwrap() + "\n";
    if std::env::var_os("TEPUI_WRITE_DOCS").is_some() {
        fs::write(locate(&path), &text).unwrap();
    }

    assert!(
        missing.is_empty(),
        "the search did not reach {missing:?}; add a seed to cli/schemas/sources.toml"
    );
    let advice = "run TEPUI_WRITE_DOCS=1 cargo test --workspace json_schemas";
    assert!(read_text(&path) == text, "{path} is outdated; {advice}");
}

#[test]
fn json_schemas_have_every_key_of_jobs() {
    check_current("job", |text| drop(JobFile::parse(text)));
}

#[test]
fn json_schemas_have_every_key_of_streams() {
    check_current("stream", |text| drop(Job::from_toml_str(text)));
}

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
                && (is_excerpt || required.all(|key| members.contains_key(key.as_str().unwrap())))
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
    let schemas = ["job", "stream"].map(|name| read_text(&format!("cli/schemas/{name}.json")));
    let schemas = schemas.map(|text| serde_json::from_str::<Value>(&text).unwrap());
    let is_valid = |text: &str, is_excerpt: bool| {
        let document = serde_json::to_value(text.parse::<toml::Table>().unwrap()).unwrap();
        schemas.iter().any(|schema| accepts(schema, &document, is_excerpt))
    };

    let examples = list_files(&locate("examples"), "toml");
    assert!(examples.len() > 30);
    for path in examples {
        let text = fs::read_to_string(&path).unwrap();
        assert!(is_valid(&text, false), "{}", path.display());

        for key in ["kind", "name", "path", "interval_ms", "function", "application"] {
            let misspelled = text.replacen(&format!("\n{key} = "), &format!("\n{key}s = "), 1);
            assert!(misspelled == text || !is_valid(&misspelled, true), "{key} in {}", path.display());
        }
    }

    let mut pages = list_files(&locate("docs"), "md");
    pages.retain(|path| !SETTINGS_PAGES.iter().any(|page| path.ends_with(page)));
    for path in pages {
        for rest in fs::read_to_string(&path).unwrap().split("```toml\n").skip(1) {
            let block = rest.split("```").next().unwrap();
            assert!(is_valid(block, true), "{}:\n{block}", path.display());
        }
    }
}
