//! Cgroups isolator: limits CPU, memory and the number of processes.

use std::io;

use tepui_agent_core::ResourceLimits;

use super::Isolator;
use crate::containerizer::cgroups::Cgroups;
use crate::containerizer::start::Start;
use crate::layout::Layout;
use crate::supervise::records::Spec;

pub(super) struct Groups(pub(super) Cgroups);

impl Isolator for Groups {
    fn prepare(&self, _: &Layout, start: &Start, spec: &mut Spec) -> io::Result<()> {
        let groups = &mut spec.confinement.groups;
        *groups = match start.inherits {
            true => self.0.of(&start.container_id),
            false => self.0.create(&start.container_id, &start.allowance)?,
        };
        if start.allowance.has_nested_limits {
            self.0.divide(&start.container_id, groups)?;
        }
        Ok(())
    }

    fn resize(&self, container_id: &str, allowance: &ResourceLimits) -> io::Result<()> {
        self.0.resize(container_id, allowance)
    }

    fn pass_on(&self, _: &Layout, from: &str, to: &str) -> bool {
        self.0.pass_on(from, to)
    }

    fn clean_up(&self, _: &Layout, container_id: &str) {
        self.0.remove(container_id);
    }
}
