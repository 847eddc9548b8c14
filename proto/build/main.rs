//! Build script that compiles every `.proto` file under `protos/` without `protoc`.
//!
//! protox parses the files into descriptors, and prost generates the Rust types. In between, every `required` field is
//! relabeled `optional`, because prost would silently use a default for a missing required field. Generated code checks
//! the required fields instead.

mod codegen;
mod schema;

use std::error::Error;
use std::io::{Write, stdout};
use std::path::{Path, PathBuf};
use std::{env, fs};

use prost::Message as _;
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

/// Large, rarely set fields of very numerous messages. For example, a `Resource` would take 1,208 bytes with `disk`
/// inline.
const BOXED: [&str; 6] = [
    ".tepui.agent_link.Event.run_task",
    ".mesos.v1.Resource.disk",
    ".mesos.v1.TaskStatus.container_status",
    ".mesos.v1.TaskStatus.tepui_agents",
    ".mesos.v1.TaskStatus.tepui_outcome",
    ".mesos.v1.TaskStatus.tepui_preemption",
];

fn main() -> Result<(), Box<dyn Error>> {
    writeln!(stdout(), "cargo:rerun-if-changed=build\ncargo:rerun-if-changed=protos")?;
    let root = PathBuf::from("protos");
    let mut files = Vec::new();
    find_protos(&root, &mut files)?;
    files.sort();

    let mut descriptors = protox::compile(&files, [&root])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let schema = schema::Schema::new(&descriptors);
    fs::write(out.join("impls.rs"), codegen::generate(&schema)?)?;

    relabel(&mut descriptors);
    let mut config = prost_build::Config::new();
    config.bytes(["."]).btree_map(["."]);
    for field in BOXED {
        config.boxed(field);
    }
    // prost derives neither for a message with a list of messages, but the released `RenewLease` has both.
    for message in [".tepui.observation.Observation", ".tepui.operator.Call.RenewLease"] {
        config.message_attribute(message, "#[derive(Eq, Hash)]");
    }
    config.compile_well_known_types().out_dir(&out).include_file("modules.rs").compile_fds(descriptors)?;
    Ok(())
}

fn find_protos(dir: &Path, files: &mut Vec<PathBuf>) -> Result<(), Box<dyn Error>> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            find_protos(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    Ok(())
}

/// Removes `required` labels and `deprecated` options from the descriptors. prost would turn the latter into Rust
/// deprecations, although wire compatibility requires using those fields.
fn relabel(descriptors: &mut FileDescriptorSet) {
    fn message(descriptor: &mut DescriptorProto) {
        for field in &mut descriptor.field {
            if field.label() == Label::Required {
                field.set_label(Label::Optional);
            }
            if let Some(options) = &mut field.options {
                options.deprecated = None;
            }
        }
        for nested in &mut descriptor.enum_type {
            enumeration(nested);
        }
        for nested in &mut descriptor.nested_type {
            message(nested);
        }
    }

    fn enumeration(descriptor: &mut EnumDescriptorProto) {
        for options in descriptor.value.iter_mut().filter_map(|value| value.options.as_mut()) {
            options.deprecated = None;
        }
    }

    for file in &mut descriptors.file {
        // `google.protobuf.Duration` is proto3, whose fields have no presence, so treat every file as proto2.
        file.syntax = Some("proto2".to_owned());
        for descriptor in &mut file.message_type {
            message(descriptor);
        }
        for descriptor in &mut file.enum_type {
            enumeration(descriptor);
        }
    }
}
