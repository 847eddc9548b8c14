//! The writer's type of a message: its name, and where it has the fields of the job's columns.

use std::collections::BTreeSet;

use prost_reflect::{Kind, MessageDescriptor};
use serde_json::Value;

use super::avro::{AvroSchema, Shape, TypeIndex};
use super::cache::Schema;
use super::field_types::{FieldType, RecordType, classify_avro, classify_json, classify_protobuf};
use super::framing::Frame;
use crate::storage::register::FieldPlaces;

/// Maximum number of unread fields of a type that a slot reports.
const MAX_UNREAD_FIELDS: usize = 1024;

/// The type of one key or value.
#[derive(Clone)]
pub(super) enum WriterType<'s> {
    Avro(&'s AvroSchema, TypeIndex),
    Protobuf(MessageDescriptor),
    Json(&'s Value),
}

impl<'s> WriterType<'s> {
    /// Returns `None` if the message does not match its schema.
    pub(super) fn find(schema: &'s Schema, frame: &Frame<'_>) -> Option<Self> {
        Some(match schema {
            Schema::Avro(schema) => Self::Avro(schema, schema.find_type(frame.payload).ok()?),
            Schema::Protobuf(schema) => Self::Protobuf(schema.find_type(frame).ok()?.0),
            Schema::Json(schema) => Self::Json(schema),
        })
    }

    /// Returns the types of a schema's messages. Of a Protobuf schema, only the first is certain to be one.
    pub(super) fn list(schema: &'s Schema) -> Vec<Self> {
        match schema {
            Schema::Avro(schema) => {
                let mut branches = schema.list_branches(schema.root);
                if branches.iter().any(|branch| !matches!(schema.types[*branch].shape, Shape::Record(_))) {
                    branches = vec![schema.root];
                }
                branches.into_iter().map(|branch| Self::Avro(schema, branch)).collect()
            }
            Schema::Protobuf(schema) => schema.file.messages().take(1).map(Self::Protobuf).collect(),
            Schema::Json(schema) => vec![Self::Json(schema)],
        }
    }

    /// Returns the full name, which is empty for a JSON schema without a title.
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Avro(schema, index) => &schema.types[*index].name,
            Self::Protobuf(message) => message.full_name(),
            Self::Json(schema) => schema["title"].as_str().unwrap_or_default(),
        }
    }

    pub(super) fn classify(&self) -> FieldType<'s> {
        match *self {
            Self::Avro(schema, index) => classify_avro(schema, index),
            Self::Protobuf(ref message) => classify_protobuf(Kind::Message(message.clone())),
            Self::Json(schema) => classify_json(schema, schema),
        }
    }

    /// Returns whether the schema as a whole is a record, and not a union or a map.
    pub(super) fn has_fixed_fields(&self) -> bool {
        let root = match *self {
            Self::Avro(schema, _) => classify_avro(schema, schema.root),
            _ => self.classify(),
        };
        matches!(root, FieldType::Record(_))
    }

    /// Returns false if this is a JSON schema that lists the properties along `path`, and lacks one.
    pub(super) fn allows_member(&self, mut path: &str) -> bool {
        let mut kind = self.classify();
        while let FieldType::Record(RecordType::Json(root, object)) = kind {
            let properties = &object["properties"];
            if properties.get(path).is_some() {
                return true;
            }

            let Some((parent, rest)) = path.split_once('.') else { return false };
            let Some(property) = properties.get(parent) else { return false };
            kind = classify_json(root, property);
            path = rest;
        }
        true
    }

    /// Returns the places of the `declared` fields, and those of their siblings.
    pub(super) fn list_places(&self, declared: &BTreeSet<&str>) -> Places {
        let mut places = Places::default();
        places.add(&self.classify(), "", "", declared);
        places
    }
}

/// The fields of a type, by path.
#[derive(Default)]
pub(super) struct Places {
    pub(super) declared: FieldPlaces,
    pub(super) unread: FieldPlaces,
}

impl Places {
    fn add(&mut self, kind: &FieldType<'_>, prefix: &str, parent_place: &str, declared: &BTreeSet<&str>) {
        let FieldType::Record(record) = kind else { return };
        let fields = record.list_fields();
        for (position, field) in fields.iter().enumerate() {
            let place = match field.number {
                Some(number) => format!("{parent_place}{number}."),
                None => format!("{parent_place}{position}/{}.", fields.len()),
            };

            let mut is_read = false;
            for name in [&field.name].into_iter().chain(&field.aliases) {
                let path = format!("{prefix}{name}");
                let inner = format!("{path}.");
                if declared.iter().any(|column| column.starts_with(&inner)) {
                    is_read = true;
                    self.add(&field.kind, &inner, &place, declared);
                }
                if declared.contains(path.as_str()) {
                    is_read = true;
                    self.declared.insert(path, place.clone());
                }
            }

            if !is_read && self.unread.len() < MAX_UNREAD_FIELDS {
                self.unread.insert(format!("{prefix}{}", field.name), place);
            }
        }
    }
}
