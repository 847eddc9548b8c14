//! Command line, default environment and stop signal of a container, as Mesos' Docker containerizer and `docker run`
//! determine them.

use std::io;

use nix::sys::signal::Signal;
use tepui_agent_core::container::ContainerOptions;
use tepui_proto::v1;

use crate::containerizer::isolators::ImageAccounts;
use crate::images::Image;
use crate::runtime_dir::spec::ContainerSpec;

pub(crate) const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns the program, no `argv[0]`, and the arguments. The command's value and arguments replace the image's cmd,
/// and a shell command replaces its entrypoint too.
pub(super) fn command_line(
    image: &Image,
    options: &ContainerOptions,
    command: &v1::CommandInfo,
) -> io::Result<(String, Option<String>, Vec<String>)> {
    if command.shell() {
        return Ok(super::launcher::command_line(command));
    }

    let non_empty = |text: &Option<String>| Vec::from_iter(text.clone().filter(|text| !text.is_empty()));
    let (entrypoint, cmd) = match options.entrypoint {
        Some(_) => (Some(non_empty(&options.entrypoint)), None),
        None => (image.runtime.entrypoint.clone().filter(|argv| argv != &[""]), image.runtime.cmd.clone()),
    };
    let requested = [non_empty(&command.value), command.arguments.clone()].concat();
    let rest = if requested.is_empty() { cmd.unwrap_or_default() } else { requested };

    let mut argv = entrypoint.into_iter().flatten().chain(rest);
    let program =
        argv.next().ok_or_else(|| io::Error::other("neither the task nor its image has a command"))?;
    Ok((program, None, argv.collect()))
}

/// Returns the variables that the image and the task can override.
pub(super) fn default_variables(image: &Image, spec: &ContainerSpec) -> Vec<(String, String)> {
    let uid = spec.confinement.user.as_ref().map_or(0, |user| user.uid);
    let home = ImageAccounts::read(&image.root).ok().and_then(|accounts| accounts.home(uid));
    let hostname = spec.namespaces.as_ref().and_then(|namespaces| namespaces.hostname.clone());

    let variables = [
        ("PATH", Some(DEFAULT_PATH.to_owned())),
        ("HOME", home.or_else(|| Some("/".to_owned()))),
        ("HOSTNAME", hostname.or_else(|| nix::unistd::gethostname().ok()?.into_string().ok())),
        ("TERM", spec.streams.as_ref().map(|_| "xterm".to_owned())),
        ("MESOS_CONTAINER_NAME", Some(format!("mesos-{}", spec.container_id))),
    ];
    variables.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

/// Returns the stop signal of a Docker container or its image. An image with an unsupported one gets SIGTERM.
pub(super) fn stop_signal(image: Option<&Image>, options: &ContainerOptions) -> io::Result<Option<i32>> {
    let Some(name) = &options.stop_signal else {
        if !options.is_docker {
            return Ok(None);
        }
        return Ok(image.and_then(|image| parse_signal(image.runtime.stop_signal.as_deref()?)));
    };

    let reason = "docker parameter 'stop-signal': expected a signal such as SIGQUIT, and not a real-time one";
    parse_signal(name).map(Some).ok_or_else(|| io::Error::other(reason))
}

fn parse_signal(text: &str) -> Option<i32> {
    let signal = match text.parse::<i32>() {
        Ok(number) => Signal::try_from(number),
        Err(_) => format!("SIG{}", text.to_ascii_uppercase().trim_start_matches("SIG")).parse(),
    };
    signal.ok().map(|signal| signal as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_and_numbers() {
        assert_eq!(["SIGQUIT", "int", "9"].map(parse_signal), [3, 2, 9].map(Some));
        assert_eq!(["0", "65", "SIGFLY", "SIGRTMIN+3"].map(parse_signal), [None; 4]);
    }
}
