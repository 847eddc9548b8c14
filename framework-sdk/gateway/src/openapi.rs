//! The OpenAPI description, generated from the route table and the types, and the schemas of job files.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::RESOURCE_ROUTES;
use super::call::{JSON, KEY_HEADER, MAX_KEY_BYTES, Reply, TOML};
use super::error::{ErrorCode, ErrorResponse};
use super::route::{BodyKind, Effect, MAX_TEXT_CHARS, NAME_SEGMENT, Route, ValueKind, schema_of};

/// What no table or type of this crate says: the title, the credentials and the master's own health routes.
const BASE: &str = include_str!("openapi_base.json");
const SCHEMAS_PATH: &str = "/components/schemas";
const JOB_EXAMPLE: &str = r#"{"name": "hello", "kind": "batch", "command": "echo hello"}"#;
const STREAM_EXAMPLE: &str = r#"{"name": "events", "sink": {"kind": "stdout"},
    "source": {"kind": "files", "path": "/data/in", "columns": [{"name": "user"}]}}"#;

static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| generate().to_string().into());

const DESCRIPTION: Route = Route {
    method: "GET",
    path: "/tepui/v1/openapi.json",
    id: "get_openapi",
    summary: "Returns this description.",
    effect: Effect::Read,
    parameters: &[],
    body: BodyKind::None,
    responses: &[(200, "The document.")],
    response: schema_of::<Map<String, Value>>,
    errors: &[],
    handler: |_| Box::pin(async { Ok(Reply::from_json(DOCUMENT.clone())) }),
};

/// The routes that need no credentials.
pub(super) const ROUTES: &[Route] = &[
    DESCRIPTION,
    Route {
        path: "/tepui/v1/schemas/job.json",
        id: "get_job_schema",
        summary: "Returns the JSON Schema of the files of services and batch jobs.",
        handler: |_| Box::pin(async { Ok(Reply::from_json(tepui_jobs::job_file::SCHEMA.into())) }),
        ..DESCRIPTION
    },
    Route {
        path: "/tepui/v1/schemas/stream.json",
        id: "get_stream_schema",
        summary: "Returns the JSON Schema of stream files.",
        handler: |_| Box::pin(async { Ok(Reply::from_json(tepui_streaming::job::SCHEMA.into())) }),
        ..DESCRIPTION
    },
];

pub(super) fn generate() -> Value {
    let settings = SchemaSettings::draft2020_12().for_serialize();
    let mut generator = settings.with(|it| it.definitions_path = SCHEMAS_PATH.into()).into_generator();
    let mut document: Value = serde_json::from_str(BASE).unwrap_or_default();
    document["info"]["version"] = env!("CARGO_PKG_VERSION").into();

    for route in RESOURCE_ROUTES.iter().copied().flatten().chain(ROUTES) {
        document["paths"][route.path][route.method.to_lowercase()] = describe(route, &mut generator);
    }

    let schemas = &mut document["components"]["schemas"];
    for (name, schema) in generator.take_definitions(true) {
        schemas[name] = schema;
    }
    for (name, text) in
        [("JobFile", tepui_jobs::job_file::SCHEMA), ("StreamFile", tepui_streaming::job::SCHEMA)]
    {
        let mut schema: Map<String, Value> = serde_json::from_str(text).unwrap_or_default();
        schema.remove("$schema");
        schema.remove("$id");
        schemas[name] = schema.into();
    }
    document
}

fn describe(route: &Route, generator: &mut SchemaGenerator) -> Value {
    let is_open = ROUTES.iter().any(|open| open.id == route.id);
    let tag = if is_open { "description" } else { route.path.split('/').nth(3).unwrap_or_default() };
    let mut operation = json!({"operationId": route.id, "summary": route.summary, "tags": [tag]});
    operation["parameters"] = list_parameters(route).into();
    if is_open {
        operation["security"] = json!([]);
    }

    let content = match route.body {
        BodyKind::None => None,
        BodyKind::JobFile => Some(describe_file("JobFile", JOB_EXAMPLE)),
        BodyKind::StreamFile => Some(describe_file("StreamFile", STREAM_EXAMPLE)),
        BodyKind::Json(schema) => Some(to_content(schema(generator).to_value())),
    };
    if let Some(content) = content {
        operation["requestBody"] = json!({"required": true, "content": content});
    }

    let responses = &mut operation["responses"];
    for (status, meaning) in route.responses {
        let response = &mut responses[status.to_string()];
        *response = describe_response(meaning, (route.response)(generator).to_value());
        if *status == 201 {
            response["headers"]["Location"] = describe_header("The path of the object.");
        }
    }
    for (status, meaning) in list_errors(route, is_open) {
        let response = &mut responses[status.to_string()];
        *response = describe_response(meaning.trim_end(), schema_of::<ErrorResponse>(generator).to_value());
        if matches!(status, 429 | 503) {
            response["headers"]["Retry-After"] = describe_header("The seconds to wait before a retry.");
        }
    }
    operation
}

fn list_parameters(route: &Route) -> Vec<Value> {
    let describe = |place: &str, name: &str, description: &str, schema: Value| {
        let is_required = place == "path";
        json!({"in": place, "name": name, "required": is_required, "description": description, "schema": schema})
    };

    let mut parameters = Vec::new();
    if route.path.contains(NAME_SEGMENT) {
        let schema = json!({"type": "string", "minLength": 1});
        parameters.push(describe("path", "name", "The name of the job or the stream.", schema));
    }
    for parameter in route.parameters {
        parameters.push(describe(
            "query",
            parameter.name,
            parameter.description,
            describe_value(parameter.kind),
        ));
    }
    if route.effect == Effect::Change {
        let schema =
            json!({"type": "string", "pattern": "^[!-~]([ -~]*[!-~])?$", "maxLength": MAX_KEY_BYTES});
        let description =
            "Makes the request safe to repeat: with the same key and the same bytes, it takes effect once.";
        parameters.push(describe("header", KEY_HEADER, description, schema));
    }
    parameters
}

fn describe_value(kind: ValueKind) -> Value {
    match kind {
        ValueKind::Text => json!({"type": "string", "maxLength": MAX_TEXT_CHARS}),
        ValueKind::Boolean => json!({"type": "boolean"}),
        ValueKind::Integer { min, max } => json!({"type": "integer", "minimum": min, "maximum": max}),
        ValueKind::Duration { max } => json!({"type": "string", "description": format!("At most {max:?}.")}),
        ValueKind::Choice(choices) => json!({"type": "string", "enum": choices}),
    }
}

/// Returns the codes that a route can return, with their meanings, by status.
fn list_errors(route: &Route, is_open: bool) -> BTreeMap<u16, String> {
    let mut codes = vec![
        ErrorCode::InvalidRequest,
        ErrorCode::Forbidden,
        ErrorCode::NotAcceptable,
        ErrorCode::TooManyRequests,
        ErrorCode::Internal,
        ErrorCode::Unavailable,
    ];
    if !is_open {
        codes.push(ErrorCode::Unauthenticated);
    }
    if !matches!(route.body, BodyKind::None) {
        codes.extend([ErrorCode::RequestTimeout, ErrorCode::TooLarge, ErrorCode::UnsupportedMediaType]);
    }
    if matches!(route.body, BodyKind::JobFile | BodyKind::StreamFile) {
        codes.extend([ErrorCode::InvalidJob, ErrorCode::NeedsClient]);
    }
    if route.effect == Effect::Change {
        codes.push(ErrorCode::UnknownOutcome);
    }
    let own: Vec<_> = route.errors.iter().filter(|code| !codes.contains(code)).collect();

    let mut errors = BTreeMap::<u16, String>::new();
    for code in codes.iter().chain(own) {
        let (status, meaning) = code.describe();
        let name = json!(code);
        *errors.entry(status).or_default() += &format!("`{}`: {meaning} ", name.as_str().unwrap_or_default());
    }
    errors
}

fn describe_file(schema: &str, example: &str) -> Value {
    let mut content = to_content(json!({"$ref": format!("#{SCHEMAS_PATH}/{schema}")}));
    content[JSON]["example"] = serde_json::from_str(example).unwrap_or_default();
    content[TOML]["example"] = tepui_job_file::json::to_toml(example).unwrap_or_default().into();
    content[TOML]["schema"] = json!({"type": "string", "description": "The same keys in TOML."});
    content
}

fn describe_response(description: &str, schema: Value) -> Value {
    json!({"description": description, "content": to_content(schema)})
}

fn describe_header(description: &str) -> Value {
    json!({"description": description, "schema": {"type": "string"}})
}

fn to_content(schema: Value) -> Value {
    json!({JSON: {"schema": schema}})
}
