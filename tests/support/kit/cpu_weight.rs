//! CPU weight of the tasks of test clusters, on cgroup v1.
//!
//! Agents put all tasks under `<their own cgroup>/tepui`, which weighs as much as one thread beside it. In a test run,
//! the threads beside it are those of dozens of masters, agents and JVMs, which starve the tasks of all clusters. A
//! terminal hides this, because the kernel's autogroup gives its whole session the weight of one thread too. A
//! container or a service has no autogroup. On cgroup v2, `tepui` is a sibling of the tests' cgroup and gets its half.

use std::path::{Path, PathBuf};
use std::sync::Once;
use std::{fs, io};

const CPU_MOUNT: &str = "/sys/fs/cgroup/cpu";
const TEST_CGROUP: &str = "tepui-tests";
/// The weight of 16 threads, which is about how many others are runnable during a test run.
const TASK_SHARES: u32 = 16 * 1024;

static WEIGHT_CHOSEN: Once = Once::new();

/// Moves this process into a CPU cgroup for tests, in which tasks and servers have a similar weight. It must be called
/// before an agent starts.
pub fn balance_cpu_weight() {
    WEIGHT_CHOSEN.call_once(|| {
        let own_cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        if let Some(cgroup) = find_test_cgroup(&own_cgroups, Path::exists) {
            // If this fails, agents cannot create cgroups either, and their tasks compete as ordinary threads.
            let _no_permission = enter(&cgroup);
        }
    });
}

/// Disables [`balance_cpu_weight`] in this process. In a benchmark, it would favor Tepui's tasks over those of a peer.
pub fn keep_default_cpu_weight() {
    WEIGHT_CHOSEN.call_once(|| {});
}

/// Returns the cgroup to enter, given the contents of `/proc/self/cgroup`.
fn find_test_cgroup(own_cgroups: &str, exists: impl Fn(&Path) -> bool) -> Option<PathBuf> {
    let (_, own_path) = own_cgroups
        .lines()
        .filter_map(|line| line.split_once(':')?.1.split_once(':'))
        .find(|(controllers, _)| controllers.split(',').any(|name| name == "cpu"))?;
    if own_path.ends_with(TEST_CGROUP) {
        return None;
    }

    // In a container, the mount may start at the container's own cgroup.
    let mount = Path::new(CPU_MOUNT);
    let candidates = [mount.join(own_path.trim_start_matches('/')), mount.to_owned()];
    let own_cgroup = candidates.into_iter().find(|dir| exists(dir))?;
    Some(own_cgroup.join(TEST_CGROUP))
}

fn enter(cgroup: &Path) -> io::Result<()> {
    let tasks = cgroup.join("tepui");

    // Without a child of its own, `tepui` would be removed with the last agent and lose its weight.
    fs::create_dir_all(tasks.join("placeholder"))?;
    fs::write(tasks.join("cpu.shares"), TASK_SHARES.to_string())?;
    fs::write(cgroup.join("cgroup.procs"), std::process::id().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_test_cgroup_is_a_child_of_the_own_cpu_cgroup() {
        let find = |own_cgroups| find_test_cgroup(own_cgroups, |dir| !dir.ends_with("container"));
        let mounted = |path| Some(Path::new(CPU_MOUNT).join(path));

        assert_eq!(find("3:cpuset:/a\n1:cpu,cpuacct:/b\n0::/c"), mounted("b/tepui-tests"));
        assert_eq!(find("1:cpu:/"), mounted("tepui-tests"));
        assert_eq!(find("1:cpu:/container"), mounted("tepui-tests"));
        assert_eq!(find("1:cpu:/tepui-tests"), None);
        assert_eq!(find("0::/c"), None);
    }
}
