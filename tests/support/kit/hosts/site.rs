//! A site: the switch that connects hosts, and the directory that holds their disks.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use super::cgroups;
use super::name_server::{self, NameServer};
use super::namespaces::{Namespaces, clean_command};

/// Returns whether hosts can run here.
pub(crate) fn is_supported() -> bool {
    let script = "ip link add type bridge && ip link add type veth && command -v nsenter";
    let flags = ["--net", "--pid", "--fork", "--mount-proc"];
    let probe = clean_command("unshare").args(flags).args(["bash", "-c", script]).output();
    probe.is_ok_and(|output| output.status.success())
}

/// Returns whether hosts can have packet filters and wrong clocks here.
pub(crate) fn supports_impairments() -> bool {
    let script = "hash cc curl python3; nft add table bridge probe";
    let probe = clean_command("unshare").args(["--net", "bash", "-ec", script]).output();
    probe.is_ok_and(|output| output.status.success())
}

/// A network 192.0.2.0/24 for hosts.
pub struct Site {
    dir: PathBuf,
    pub(super) switch: Namespaces,
    pub(super) executable: PathBuf,
    pub(super) name_server: OnceLock<NameServer>,
    parent_cgroups: Vec<PathBuf>,
}

impl Site {
    /// Creates a site whose hosts have `executable` on their `PATH` as `tepui`.
    pub fn create(executable: &Path) -> anyhow::Result<Self> {
        let executable = executable.canonicalize()?;
        let dir = tempfile::Builder::new().prefix("tepui-hosts-").tempdir()?;
        fs::create_dir(dir.path().join("shared"))?;

        let parent_cgroups = cgroups::find_own();
        let mut arguments = vec![dir.path().as_os_str()];
        arguments.extend(parent_cgroups.iter().map(|cgroup| cgroup.as_os_str()));
        let switch = Namespaces::create(None, &["--net"], include_str!("site.sh"), &arguments)?;

        Ok(Self { dir: dir.keep(), switch, executable, name_server: OnceLock::new(), parent_cgroups })
    }

    /// Returns the directory with the disks, `logs/`, and `shared/`, which every host mounts at `/run/shared`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the switch's network namespace. A thread that enters it reaches all hosts, from 192.0.2.254.
    pub fn network(&self) -> PathBuf {
        self.switch.network()
    }

    /// Makes the switch the only resolver of the hosts that boot from now on, and returns their `resolv.conf`.
    pub fn write_resolver_file(&self) -> anyhow::Result<PathBuf> {
        let path = self.dir.join("resolv.conf");
        fs::write(&path, format!("nameserver {}\n", name_server::IP))?;
        Ok(path)
    }

    /// Serves the names `host-N.test` on the switch. The current runtime must be in [`Self::network`].
    pub async fn start_name_server(&self) -> anyhow::Result<()> {
        let server = NameServer::start().await?;
        anyhow::ensure!(self.name_server.set(server).is_ok(), "the site already has a name server");
        Ok(())
    }

    /// Keeps the directory after the site is dropped.
    pub fn keep_dir(&self) -> std::io::Result<()> {
        fs::write(self.dir.join("keep"), "")
    }

    pub(super) fn cgroups_of(&self, host: &str) -> Vec<PathBuf> {
        let name = format!("{}-{host}", self.dir.file_name().unwrap().display());
        self.parent_cgroups.iter().map(|parent| parent.join(&name)).collect()
    }
}
