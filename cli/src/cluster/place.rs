//! Network placement of a server in a local cluster: on loopback, behind a fault-injecting proxy, or in its own network
//! namespace.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

/// Network placement of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// Listen address.
    pub listen: Ipv4Addr,
    /// Address that clients and peers connect to. The ports are the same.
    pub reached: Ipv4Addr,
    /// Wrapper command that is prepended to the server's command, such as `nsenter`. It must exec the command.
    pub through: Vec<String>,
    /// Extra environment variables.
    pub environment: Vec<(String, String)>,
}

impl Default for Place {
    fn default() -> Self {
        let (listen, reached) = (Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST);
        Place { listen, reached, through: Vec::new(), environment: Vec::new() }
    }
}

impl Place {
    /// Returns the executable and its arguments, with the wrapper command applied.
    pub(super) fn command(&self, executable: &Path, arguments: &[String]) -> (PathBuf, Vec<String>) {
        let Some((first, rest)) = self.through.split_first() else {
            return (executable.to_path_buf(), arguments.to_vec());
        };
        let own = std::iter::once(executable.display().to_string());
        let all = rest.iter().cloned().chain(own).chain(arguments.iter().cloned()).collect();
        (PathBuf::from(first), all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wrapper_command_is_prepended() {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let (executable, arguments) = (Path::new("/x/tepui"), words("master --port 1"));
        assert_eq!(
            Place::default().command(executable, &arguments),
            (executable.to_path_buf(), arguments.clone())
        );
        let inside = Place { through: words("nsenter --net=/n"), ..Place::default() };
        let expected = (PathBuf::from("nsenter"), words("--net=/n /x/tepui master --port 1"));
        assert_eq!(inside.command(executable, &arguments), expected);
    }
}
