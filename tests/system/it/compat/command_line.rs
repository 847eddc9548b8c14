//! Command line and protocol compatibility: released commands, flags, environment variables and protobuf messages are
//! still declared.
//!
//! These are read from the source of this build, so they must be recorded in a checkout of the release.

use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

use super::interface::Interface;

const COMMANDS: &str = "commands.txt";
const MESSAGES: &str = "messages.txt";

/// Adds a command under all its names, so that a renamed command or flag passes if its old name is an alias.
fn add_command(interface: &mut Interface, path: &str, command: &clap::Command) {
    interface.add(path.to_owned());
    for argument in command.get_arguments() {
        let long = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
        let short =
            argument.get_short().into_iter().chain(argument.get_all_short_aliases().unwrap_or_default());
        let names = long
            .map(|name| format!("--{name}"))
            .chain(short.map(|letter| format!("-{letter}")))
            .chain(argument.get_index().map(|index| format!("<{index}>")))
            .chain(argument.get_env().map(|name| format!("${}", name.display())));
        let values = argument.get_num_args().unwrap_or_default();
        let choices = argument.get_possible_values();
        for name in names {
            if values.min_values() == 0 {
                interface.add(format!("{path} {name}"));
            }
            if values.takes_values() {
                interface.add(format!("{path} {name} VALUE"));
            }
            for choice in choices.iter().flat_map(clap::builder::PossibleValue::get_name_and_aliases) {
                interface.add(format!("{path} {name} {choice}"));
            }
        }
    }
    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        for name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
            add_command(interface, &format!("{path} {name}"), subcommand);
        }
    }
}

fn commands() -> Interface {
    let (mut interface, mut command) = (Interface::default(), tepui::command_line());
    command.build();
    add_command(&mut interface, "tepui", &command);
    interface
}

fn add_types(
    interface: &mut Interface,
    scope: &str,
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
) {
    for enumeration in enums {
        for value in &enumeration.value {
            interface.add(format!("{scope}.{}.{} = {}", enumeration.name(), value.name(), value.number()));
        }
    }
    for message in messages {
        let scope = format!("{scope}.{}", message.name());
        for field in &message.field {
            let kind = field.type_name.as_deref().unwrap_or(field.r#type().as_str_name());
            interface.add(format!(
                "{scope}.{} = {} {:?} {kind}",
                field.name(),
                field.number(),
                field.label()
            ));
        }
        add_types(interface, &scope, &message.nested_type, &message.enum_type);
    }
}

/// Records names and numbers: the names of fields and enum values are used in JSON, the numbers in protobuf.
fn messages() -> anyhow::Result<Interface> {
    let mut interface = Interface::default();
    for file in FileDescriptorSet::decode(tepui_proto::DESCRIPTORS)?.file {
        add_types(&mut interface, file.package(), &file.message_type, &file.enum_type);
    }
    Ok(interface)
}

#[test]
fn released_commands_and_flags_are_accepted() -> anyhow::Result<()> {
    commands().ensure_covers(&Interface::released(COMMANDS)?)
}

#[test]
fn released_messages_keep_their_fields() -> anyhow::Result<()> {
    messages()?.ensure_covers(&Interface::released(MESSAGES)?)
}

#[test]
#[ignore = "writes a fixture into the source tree"]
fn record() -> anyhow::Result<()> {
    commands().record(COMMANDS)?;
    messages()?.record(MESSAGES)
}
