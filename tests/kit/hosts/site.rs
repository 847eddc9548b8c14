//! A site: the switch that connects hosts, and the directory that holds their disks.

use std::fs;
use std::path::{Path, PathBuf};

use super::cgroups;
use super::namespaces::{Namespaces, clean_command};

/// Returns whether hosts can run here.
pub(crate) fn is_supported() -> bool {
    let script = "ip link add type bridge && ip link add type veth && command -v nsenter";
    let flags = ["--net", "--pid", "--fork", "--mount-proc"];
    let probe = clean_command("unshare").args(flags).args(["bash", "-c", script]).output();
    probe.is_ok_and(|output| output.status.success())
}

/// A network 192.0.2.0/24 for hosts.
pub struct Site {
    dir: PathBuf,
    pub(super) switch: Namespaces,
    pub(super) executable: PathBuf,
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

        Ok(Self { dir: dir.keep(), switch, executable, parent_cgroups })
    }

    /// Returns the directory with the disks, `logs/`, and `shared/`, which every host mounts at `/run/shared`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the switch's network namespace. A thread that enters it reaches all hosts, from 192.0.2.254.
    pub fn network(&self) -> PathBuf {
        self.switch.network()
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
