//! Top-level help: lists the commands in groups by task, where clap would print a single list.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// The headings with their commands. Every visible command is in exactly one group.
const GROUPS: [(&str, &[&str]); 9] = [
    ("Try it", &["demo", "local"]),
    ("Run work", &["job", "run", "stream", "volume", "spark", "flink"]),
    ("Supervise drivers", &["submit", "drivers", "wait", "restart-driver", "kill-driver"]),
    (
        "Inspect the cluster",
        &["status", "dismiss", "events", "queue", "top", "usage", "state", "frameworks", "explain"],
    ),
    ("Debug tasks", &["tasks", "describe", "logs", "exec", "attach", "kill"]),
    ("Run servers", &["cluster", "master", "agent", "doctor", "config"]),
    (
        "Administer the cluster",
        &["agents", "maintenance", "raft", "roles", "quota", "policy", "weights", "reservations", "webhook"],
    ),
    ("Control access", &["context", "auth", "token", "secret", "security", "ca"]),
    ("About this program", &["version", "completions", "man", "help"]),
];

/// clap adds the `help` command only when it parses.
const HELP_DESCRIPTION: &str = "Print this message, or the help of a command";

/// Replaces the list of commands in the help of `tepui` with the groups.
pub(crate) fn group_commands(tepui: clap::Command) -> clap::Command {
    let header = *tepui.get_styles().get_header();
    let literal = *tepui.get_styles().get_literal();
    let width = tepui.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = tepui.find_subcommand(name).and_then(clap::Command::get_about);
            let description = about.map_or(HELP_DESCRIPTION.to_owned(), ToString::to_string);
            template += &format!("  {literal}{name:<width$}{literal:#} {description}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");

    tepui.help_template(template)
}

/// Suggests `job stop` for `tepui stop`, and likewise for the other commands of jobs. clap would suggest `top`.
pub(crate) fn suggest_job_command(mut error: clap::Error, arguments: &[OsString]) -> clap::Error {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    let Some(name) = arguments.get(1).and_then(|name| name.to_str()) else { return error };

    let tepui = crate::program::settings::command_line();
    let is_job_command = tepui.find_subcommand("job").is_some_and(|job| job.find_subcommand(name).is_some());
    if is_job_command && tepui.find_subcommand(name).is_none() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(format!("tepui job {name}")));
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let mut tepui = crate::program::settings::command_line();
        tepui.build();
        let visible = tepui.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<&str> = visible.map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.into_iter().flat_map(|(_, names)| names).copied().collect();

        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }
}
