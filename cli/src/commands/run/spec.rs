//! Task specification of `tepui run`: the command, user and resources, built from the flags and the local environment.

use anyhow::Context;
use tepui_proto::resources::{Millis, Resources};
use tepui_sdk::v1;

use super::RunArgs;
use crate::terminal;

/// A validated task specification.
#[derive(Clone, Debug)]
pub(super) struct TaskSpec {
    pub(super) name: String,
    pub(super) user: String,
    resources: Resources,
    pub(super) command: v1::CommandInfo,
    /// Set if the task needs a terminal.
    container: Option<v1::ContainerInfo>,
}

impl TaskSpec {
    pub(super) fn new(args: &RunArgs) -> anyhow::Result<Self> {
        let resources = match &args.resources {
            Some(text) => Resources::parse(text).context("parse --resources")?,
            None => Resources::from_scalars([
                ("cpus", parse_amount("--cpus", args.cpus)?),
                ("mem", parse_amount("--mem", args.mem)?),
                ("disk", parse_amount("--disk", args.disk)?),
            ]),
        };
        anyhow::ensure!(!resources.is_empty(), "a task needs some resources");
        let user = match &args.user {
            Some(user) => user.clone(),
            None => current_user(),
        };
        let base = base_name(args.command.first().context("no command given")?);
        // `TERM` comes first, so that `--env TERM=...` overrides it.
        let term = std::env::var("TERM").ok().filter(|_| args.tty).map(|term| format!("TERM={term}"));
        let variables: Vec<String> = term.into_iter().chain(args.env.iter().cloned()).collect();
        Ok(TaskSpec {
            name: args.name.clone().unwrap_or_else(|| base.to_owned()),
            user,
            resources,
            command: command(&args.command, &variables)?,
            container: args.tty.then(|| v1::ContainerInfo {
                r#type: Some(v1::container_info::Type::Mesos.into()),
                tty_info: Some(terminal::tty_info()),
                ..Default::default()
            }),
        })
    }

    /// Returns whether the task has a terminal.
    pub(super) fn has_terminal(&self) -> bool {
        self.container.is_some()
    }

    /// Returns whether an offer's unreserved resources cover the task's.
    pub(super) fn fits(&self, offer: &v1::Offer) -> bool {
        Resources::from_proto(&offer.resources)
            .is_ok_and(|offered| offered.unallocated().contains(&self.resources))
    }

    pub(super) fn task(&self, task_id: &str, offer: &v1::Offer) -> v1::TaskInfo {
        v1::TaskInfo {
            name: Some(self.name.clone()),
            task_id: Some(v1::TaskId { value: Some(task_id.to_owned()) }),
            agent_id: offer.agent_id.clone(),
            resources: self.resources.to_proto(),
            command: Some(self.command.clone()),
            container: self.container.clone(),
            ..Default::default()
        }
    }

    /// Formats the task's scalar resources for display.
    pub(super) fn format_resources(&self) -> String {
        let scalars = self.resources.scalars();
        scalars.iter().map(|(name, amount)| format!("{name}:{amount}")).collect::<Vec<_>>().join(";")
    }
}

fn parse_amount(flag: &str, value: f64) -> anyhow::Result<Millis> {
    let millis = Millis::from_f64(value).filter(|_| value >= 0.0);
    millis.with_context(|| format!("{flag} {value} is not a valid non-negative amount"))
}

fn current_user() -> String {
    let uid = nix::unistd::geteuid();
    match nix::unistd::User::from_uid(uid) {
        Ok(Some(user)) => user.name,
        _ => uid.to_string(),
    }
}

/// Returns a program's name without its directory and arguments.
pub(crate) fn base_name(program: &str) -> &str {
    let first_word = program.split_whitespace().next().unwrap_or(program);
    first_word.rsplit('/').next().unwrap_or(first_word)
}

/// Builds a `CommandInfo`. A single argument is a shell command; several are a program and its arguments.
pub(crate) fn command(arguments: &[String], variables: &[String]) -> anyhow::Result<v1::CommandInfo> {
    let variable = |text: &String| -> anyhow::Result<v1::environment::Variable> {
        let (name, value) =
            text.split_once('=').with_context(|| format!("--env {text} is not of the form NAME=VALUE"))?;
        anyhow::ensure!(!name.is_empty(), "--env {text} has an empty name");
        Ok(v1::environment::Variable {
            name: Some(name.to_owned()),
            value: Some(value.to_owned()),
            ..Default::default()
        })
    };
    let variables = variables.iter().map(variable).collect::<anyhow::Result<Vec<_>>>()?;
    let is_shell = arguments.len() == 1;
    Ok(v1::CommandInfo {
        shell: Some(is_shell),
        value: arguments.first().cloned(),
        arguments: if is_shell { Vec::new() } else { arguments.to_vec() },
        environment: (!variables.is_empty()).then_some(v1::Environment { variables }),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Command;

    fn parse_spec(line: &[&str]) -> anyhow::Result<TaskSpec> {
        let line = ["tepui", "run"].iter().chain(line).map(Into::into);
        let Command::Run(args) = crate::settings::parse(line).unwrap().command else { panic!("not a run") };
        TaskSpec::new(&args)
    }

    #[test]
    fn one_argument_is_a_shell_command_and_several_are_a_program() {
        let shell = parse_spec(&["echo a; echo b"]).unwrap();
        assert_eq!((shell.command.shell(), shell.command.value()), (true, "echo a; echo b"));
        assert_eq!(shell.name, "echo");
        let program = parse_spec(&["--env", "A=b=c", "--", "/bin/ls", "-l"]).unwrap();
        assert_eq!((program.command.shell(), program.command.value()), (false, "/bin/ls"));
        assert_eq!(program.command.arguments, ["/bin/ls", "-l"]);
        let variables = program.command.environment.clone().unwrap().variables;
        assert_eq!((variables[0].name(), variables[0].value()), ("A", "b=c"));
        assert_eq!(program.name, "ls");
    }

    #[test]
    fn an_offer_fits_if_it_covers_all_resources() {
        let spec = parse_spec(&["--cpus", "1", "--mem", "100", "true"]).unwrap();
        let offer = |text: &str| {
            let resources = Resources::parse(text).unwrap().allocate("*").to_proto();
            v1::Offer { resources, ..Default::default() }
        };
        assert!(spec.fits(&offer("cpus:1;mem:100;disk:5")));
        assert!(!spec.fits(&offer("cpus:0.9;mem:100")));
        assert!(!spec.fits(&offer("cpus:2")));
        assert_eq!(spec.format_resources(), "cpus:1;mem:100");
    }

    #[test]
    fn invalid_flags_are_rejected_with_a_specific_error() {
        for (line, expected) in [
            (vec!["--env", "A", "true"], "--env A"),
            (vec!["--cpus=-1", "true"], "--cpus"),
            (vec!["--cpus", "0", "--mem", "0", "true"], "needs some resources"),
        ] {
            let error = parse_spec(&line).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
