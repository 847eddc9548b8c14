//! Memory protection in cgroup v2. The kernel honors a container's `memory.low` only up to that of each ancestor, so
//! the two parents that agents create carry the sum of their children. `max` would also protect memory that no
//! container requested, where the host mounts with `memory_recursiveprot`.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Once;

use tepui_std_ext::sync::lock;

use super::hierarchy::CgroupVersion;
use super::{Cgroups, limits};
use crate::kernel_files::read_number;

const LOW: &str = "memory.low";
const MAX_ATTEMPTS: usize = 4;

impl Cgroups {
    /// Sets the protection of a container, and adjusts that of its parents.
    pub(super) fn protect(&self, container_id: &str, bytes: u64) -> io::Result<()> {
        self.update_parents(&|agent| {
            let cgroup = agent.join(container_id);
            let others = read_low(agent).saturating_sub(read_low(&cgroup));
            limits::write(&cgroup, LOW, &bytes.to_string())?;
            if bytes > 0 {
                static CHECK: Once = Once::new();
                CHECK.call_once(|| log_if_ineffective(agent));
            }

            // The request of an executor includes those of its tasks.
            let is_nested = cgroup.parent() != Some(agent);
            Ok(if is_nested { read_low(agent) } else { others.saturating_add(read_low(&cgroup)) })
        })
    }

    /// Corrects the sums, which a crash or an older version may have left wrong.
    pub(super) fn recount_protection(&self) {
        if let Err(error) = self.update_parents(&|agent| Ok(sum_children(agent))) {
            tracing::warn!(%error, "failed to protect the memory of running containers");
        }
    }

    fn update_parents(&self, total: &dyn Fn(&Path) -> io::Result<u64>) -> io::Result<()> {
        let memory = self.memory.as_ref().filter(|memory| memory.version == CgroupVersion::V2);
        let Some((agent, root)) = memory.and_then(|memory| Some((&memory.dir, memory.dir.parent()?))) else {
            return Ok(());
        };
        let _guard = lock(&self.protection);
        limits::write(agent, LOW, &total(agent)?.to_string())?;

        // Other agents write here too, so repeat if the sum has changed meanwhile.
        for _ in 0..MAX_ATTEMPTS {
            let sum = sum_children(root);
            if sum == read_low(root) {
                break;
            }
            limits::write(root, LOW, &sum.to_string())?;
        }
        Ok(())
    }
}

fn read_low(cgroup: &Path) -> u64 {
    read_number(cgroup, LOW).unwrap_or(0)
}

fn sum_children(cgroup: &Path) -> u64 {
    let entries = fs::read_dir(cgroup).into_iter().flatten().flatten();
    let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    children.map(|child| read_low(&child.path())).fold(0, u64::saturating_add)
}

/// The cgroups further up belong to the service manager.
fn log_if_ineffective(agent: &Path) {
    if let Some(cgroup) = agent.ancestors().skip(2).filter(|dir| read_number(dir, LOW) == Some(0)).last() {
        tracing::info!(
            cgroup = %cgroup.display(),
            "memory.low is 0 in a parent cgroup; set MemoryLow= on its systemd unit to protect the tasks' memory requests"
        );
    }
}
