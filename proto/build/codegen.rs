//! Code generator for each message's `json::Message` implementation: its JSON mapping and post-decode validation.
//!
//! Logic that does not depend on the message lives in `src/json/`, which keeps the generated code small and fast to
//! compile.

use std::collections::BTreeSet;
use std::fmt::{Error, Write};

use crate::schema::{Enum, Field, Kind, Message, Schema, Shape};

/// Messages that also accept a string form, such as `"10mins"`.
const TEXT_FORMS: [&str; 2] = ["mesos.v1.DurationInfo", "google.protobuf.Duration"];

/// Name suffixes of the messages that are complete request or response bodies.
const ENVELOPES: [&str; 3] = [".Call", ".Event", ".Response"];

/// The only message type with a nesting limit of its own.
const RECURSIVE_MESSAGE: &str = "mesos.v1.ContainerID";

pub(crate) fn generate(schema: &Schema) -> Result<String, Error> {
    let mut out = String::new();
    for Enum { path, names } in &schema.enums {
        writeln!(out, "impl crate::json::Enumeration for {path} {{")?;
        writeln!(out, "    const NAMES: &'static [&'static str] = &{names:?};")?;
        writeln!(
            out,
            "    fn name(number: i32) -> Option<&'static str> {{ Self::try_from(number).ok().map(|v| v.as_str_name()) }}"
        )?;
        writeln!(
            out,
            "    fn number(name: &str) -> Option<i32> {{ Self::from_str_name(name).map(|v| v as i32) }}"
        )?;
        writeln!(out, "}}")?;
    }

    let with_enums = messages_with_enums(schema);
    for message in &schema.messages {
        let path = &message.path;
        writeln!(out, "impl crate::json::Message for {path} {{")?;
        writeln!(out, "    const NAME: &'static str = {:?};", message.name)?;
        if TEXT_FORMS.contains(&message.name.as_str()) {
            writeln!(
                out,
                "    fn from_text(text: &str) -> Option<Self> {{ crate::json::TextForm::parse(text) }}"
            )?;
        }
        if ENVELOPES.iter().any(|suffix| message.name.ends_with(suffix)) {
            writeln!(out, "    crate::wire::compile_here!();")?;
        }

        generate_field_names(&mut out, message)?;
        generate_read(&mut out, message)?;
        generate_write(&mut out, message)?;
        generate_packed(&mut out, message)?;
        generate_missing(&mut out, message)?;
        if with_enums.contains(path.as_str()) {
            generate_forget_unknown(&mut out, message, &with_enums)?;
        }

        writeln!(out, "}}")?;
        writeln!(out, "crate::json::message!({path});")?;
    }

    Ok(out)
}

fn codec(kind: &Kind) -> String {
    match kind {
        Kind::Plain(name) => format!("crate::json::kinds::{name}"),
        Kind::Enum(path) => format!("crate::json::kinds::Name<{path}>"),
        Kind::Message(path) => format!("crate::json::kinds::Object<{path}>"),
    }
}

/// Generates the lookup from a JSON key to its field index. Unknown keys map to `None`.
fn generate_field_names(out: &mut String, message: &Message) -> Result<(), Error> {
    writeln!(out, "    const FIELDS: &'static [&'static str] = &[")?;
    for field in &message.fields {
        writeln!(out, "        {:?},", field.name)?;
    }
    writeln!(out, "    ];")?;
    if message.fields.is_empty() {
        return Ok(());
    }

    writeln!(out, "    fn place(name: &str) -> Option<usize> {{\n        match name {{")?;
    for (index, field) in message.fields.iter().enumerate() {
        let alias = field.name == "agent_id" && message.name.starts_with("mesos.");
        let alias = if alias { " | \"slave_id\"" } else { "" };
        writeln!(out, "            {:?}{alias} => Some({index}),", field.name)?;
    }
    writeln!(out, "            _ => None,\n        }}\n    }}")
}

fn generate_read(out: &mut String, message: &Message) -> Result<(), Error> {
    if message.fields.is_empty() {
        return Ok(());
    }

    writeln!(
        out,
        "    fn read<'de, A: serde::de::MapAccess<'de>>(&mut self, place: usize, input: &mut A) -> Result<(), A::Error> {{"
    )?;
    writeln!(out, "        match place {{")?;
    for (index, field) in message.fields.iter().enumerate() {
        let codec = codec(&field.kind);
        let ident = &field.ident;
        let call = match field.shape {
            Shape::One => format!("crate::json::read::one::<{codec}, _, _>(input, &mut self.{ident})"),
            Shape::Many => format!("crate::json::read::many::<{codec}, _>(input, &mut self.{ident})"),
            Shape::Map => format!("crate::json::read::entries::<{codec}, _>(input, &mut self.{ident})"),
            Shape::Member(oneof) => {
                let oneof = &message.oneofs[oneof];
                let slot = &oneof.ident;
                let path = &oneof.path;
                format!(
                    "crate::json::read::member::<{codec}, _, _, _>(input, &mut self.{slot}, {path}::{ident})"
                )
            }
        };
        writeln!(out, "            {index} => {call},")?;
    }

    writeln!(out, "            _ => Ok(()),\n        }}\n    }}")
}

fn generate_write(out: &mut String, message: &Message) -> Result<(), Error> {
    if message.fields.is_empty() {
        return Ok(());
    }

    writeln!(
        out,
        "    fn write<S: serde::ser::SerializeMap>(&self, output: &mut S) -> Result<(), S::Error> {{"
    )?;
    for field in &message.fields {
        let codec = codec(&field.kind);
        let name = &field.name;
        let ident = &field.ident;
        let call = match (&field.default, field.shape) {
            (Some(default), Shape::One) => {
                format!("one_or::<{codec}, _>(output, {name:?}, &self.{ident}, || {default})")
            }
            (_, Shape::One) => format!("one::<{codec}, _, _>(output, {name:?}, &self.{ident})"),
            (_, Shape::Many) => format!("many::<{codec}, _>(output, {name:?}, &self.{ident})"),
            (_, Shape::Map) => format!("entries::<{codec}, _>(output, {name:?}, &self.{ident})"),
            (_, Shape::Member(oneof)) => {
                let oneof = &message.oneofs[oneof];
                writeln!(out, "        if let Some({}::{ident}(v)) = &self.{} {{", oneof.path, oneof.ident)?;
                writeln!(
                    out,
                    "            crate::json::write::value::<{codec}, _, _>(output, {name:?}, v)?;"
                )?;
                writeln!(out, "        }}")?;
                continue;
            }
        };
        writeln!(out, "        crate::json::write::{call}?;")?;
    }

    writeln!(out, "        Ok(())\n    }}")
}

/// Generates the field table for transcoding protobuf bytes directly to JSON, and for estimating decoded sizes.
fn generate_packed(out: &mut String, message: &Message) -> Result<(), Error> {
    if message.fields.is_empty() {
        return Ok(());
    }

    writeln!(out, "    fn packed() -> &'static [crate::json::packed::Field] {{")?;
    writeln!(out, "        use crate::json::packed::{{Field, Form, Shape}};")?;
    writeln!(out, "        const ALL: &[Field] = &[")?;
    for field in &message.fields {
        let (shape, open) = match field.shape {
            Shape::One | Shape::Member(_) => ("One", ""),
            Shape::Many => ("Many", "["),
            Shape::Map => ("Map", "{"),
        };
        let number = field.number;
        let key = format!("{:?}:{open}", field.name);

        let form = match &field.kind {
            Kind::Plain(name) => (*name).to_owned(),
            Kind::Enum(path) => {
                let enumeration = format!("<{path} as crate::json::Enumeration>");
                format!("Name({enumeration}::name, {enumeration}::NAMES)")
            }
            Kind::Message(path) => {
                let is_boxed = *path == message.path
                    || crate::BOXED.contains(&format!(".{}.{}", message.name, field.name).as_str());
                let size =
                    if is_boxed || shape != "One" { format!("size_of::<{path}>()") } else { "0".to_owned() };
                format!("Message(<{path} as crate::json::Message>::packed, {size})")
            }
        };

        let unset = match (&field.default, field.shape) {
            (Some(default), Shape::One) => {
                let codec = codec(&field.kind);
                format!("Some(|out| crate::json::write::text::<{codec}>({default}, out))")
            }
            _ => "None".to_owned(),
        };

        writeln!(
            out,
            "            Field {{ number: {number}, key: {key:?}, shape: Shape::{shape}, form: Form::{form}, unset: {unset} }},"
        )?;
    }

    writeln!(out, "        ];\n        ALL\n    }}")
}

fn generate_missing(out: &mut String, message: &Message) -> Result<(), Error> {
    let mut body = String::new();
    for field in &message.fields {
        generate_missing_field(&mut body, message, field)?;
    }
    if message.name == RECURSIVE_MESSAGE {
        let check = "        if crate::json::check::too_deep(self) { return Some(crate::json::check::TOO_DEEP.to_owned()); }\n";
        body.insert_str(0, check);
    }

    if body.is_empty() {
        return Ok(());
    }
    writeln!(
        out,
        "    #[inline(never)]\n    fn missing_field(&self) -> Option<String> {{\n{body}        None\n    }}"
    )
}

fn generate_missing_field(body: &mut String, message: &Message, field: &Field) -> Result<(), Error> {
    let name = &field.name;
    let ident = &field.ident;
    if field.required {
        match &field.kind {
            Kind::Enum(path) => {
                writeln!(
                    body,
                    "        if !crate::json::check::is_known::<{path}>(self.{ident}) {{ return Some({name:?}.to_owned()); }}"
                )?;
            }
            _ => writeln!(body, "        if self.{ident}.is_none() {{ return Some({name:?}.to_owned()); }}")?,
        }
    }

    if !matches!(field.kind, Kind::Message(_)) {
        return Ok(());
    }

    let found = "v.missing_field()";
    let under = "return Some(crate::json::check::under";
    match field.shape {
        Shape::One => writeln!(
            body,
            "        if let Some(path) = self.{ident}.as_ref().and_then(|v| {found}) {{ {under}({name:?}, &path)); }}"
        ),
        Shape::Many => writeln!(
            body,
            "        if let Some(path) = crate::json::check::many(&self.{ident}) {{ {under}({name:?}, &path)); }}"
        ),
        Shape::Map => writeln!(
            body,
            "        if let Some(path) = crate::json::check::entries(&self.{ident}) {{ {under}({name:?}, &path)); }}"
        ),
        Shape::Member(oneof) => {
            let oneof = &message.oneofs[oneof];
            writeln!(body, "        if let Some({}::{ident}(v)) = &self.{}", oneof.path, oneof.ident)?;
            writeln!(body, "            && let Some(path) = {found} {{ {under}({name:?}, &path)); }}")
        }
    }
}

/// Returns the Rust paths of the messages that contain an enum at any depth.
fn messages_with_enums(schema: &Schema) -> BTreeSet<&str> {
    let mut found: BTreeSet<&str> = BTreeSet::new();
    loop {
        let before = found.len();
        for message in &schema.messages {
            let occurs = message.fields.iter().any(|field| match &field.kind {
                Kind::Plain(_) => false,
                Kind::Enum(_) => true,
                Kind::Message(path) => found.contains(path.as_str()),
            });
            if occurs {
                found.insert(&message.path);
            }
        }

        if found.len() == before {
            return found;
        }
    }
}

fn generate_forget_unknown(
    out: &mut String,
    message: &Message,
    with_enums: &BTreeSet<&str>,
) -> Result<(), Error> {
    writeln!(out, "    #[inline(never)]\n    fn forget_unknown(&mut self) {{")?;
    for field in &message.fields {
        let ident = &field.ident;
        match (&field.kind, field.shape) {
            (Kind::Plain(_), _) => {}
            (Kind::Message(path), _) if !with_enums.contains(path.as_str()) => {}
            (Kind::Message(_), Shape::One) => {
                writeln!(out, "        if let Some(v) = &mut self.{ident} {{ v.forget_unknown(); }}")?;
            }
            (Kind::Message(_), Shape::Many) => {
                writeln!(out, "        self.{ident}.iter_mut().for_each(|v| v.forget_unknown());")?;
            }
            (Kind::Message(_), Shape::Map) => {
                writeln!(out, "        self.{ident}.values_mut().for_each(|v| v.forget_unknown());")?;
            }
            (Kind::Message(_), Shape::Member(oneof)) => {
                let oneof = &message.oneofs[oneof];
                let pattern = format!("Some({}::{ident}(v))", oneof.path);
                writeln!(
                    out,
                    "        if let {pattern} = &mut self.{} {{ v.forget_unknown(); }}",
                    oneof.ident
                )?;
            }
            (Kind::Enum(path), Shape::One) => {
                writeln!(out, "        crate::json::check::forget_one::<{path}>(&mut self.{ident});")?;
            }
            (Kind::Enum(path), Shape::Many) => {
                writeln!(out, "        crate::json::check::forget_many::<{path}>(&mut self.{ident});")?;
            }
            (Kind::Enum(path), Shape::Map) => {
                writeln!(out, "        crate::json::check::forget_entries::<{path}>(&mut self.{ident});")?;
            }
            (Kind::Enum(path), Shape::Member(oneof)) => {
                let oneof = &message.oneofs[oneof];
                let slot = &oneof.ident;
                let pattern = format!("Some({}::{ident}(v))", oneof.path);
                writeln!(
                    out,
                    "        if matches!(&self.{slot}, {pattern} if !crate::json::check::is_known::<{path}>(Some(*v))) {{"
                )?;
                writeln!(out, "            self.{slot} = None;\n        }}")?;
            }
        }
    }

    writeln!(out, "    }}")
}
