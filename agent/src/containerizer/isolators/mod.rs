//! Isolators, which confine a container. Each one prepares before the command starts and cleans up after it has
//! terminated. This module defines the order of preparation.

mod groups;
mod posix;
mod rights;
mod views;
mod volumes;

use std::io;

pub(crate) use rights::{rlimits, user};
use tepui_agent_core::ResourceLimits;
pub(super) use views::{ROOT, Source, refuse, root_of, source};

use super::cgroups::Cgroups;
use crate::Error;
use crate::containerizer::start::Start;
use crate::isolation::Isolation;
use crate::layout::Layout;
use crate::supervise::records::Spec;
use crate::supervise::view;

/// One kind of confinement.
pub(crate) trait Isolator: Send + Sync {
    /// Prepares the isolation of a command. May modify its spec.
    ///
    /// # Errors
    /// The command cannot be confined and must not start.
    fn prepare(&self, layout: &Layout, start: &Start, spec: &mut Spec) -> io::Result<()>;

    /// Changes the limits of a running container.
    ///
    /// # Errors
    /// The change failed; the container keeps its previous limits.
    fn resize(&self, _container_id: &str, _allowance: &ResourceLimits) -> io::Result<()> {
        Ok(())
    }

    /// Transfers what was prepared for a terminated container to another one of the same framework and size, or cleans
    /// it up. Returns whether the next `prepare` can rely on the state that it would inherit.
    fn pass_on(&self, layout: &Layout, from: &str, _to: &str) -> bool {
        self.clean_up(layout, from);
        true
    }

    /// Undoes the preparation. No process of the command is running any more.
    fn clean_up(&self, _layout: &Layout, _container_id: &str) {}
}

/// Returns all isolators in order of preparation.
///
/// # Errors
/// The settings name an unknown capability.
pub(crate) fn all(isolation: &Isolation, cgroups: Option<Cgroups>) -> Result<Vec<Box<dyn Isolator>>, Error> {
    let rights = rights::Rights {
        switch_user: isolation.switch_user,
        forbidden_capabilities: isolation.forbidden_capabilities()?,
    };
    let (own_tmp, own_processes) = (isolation.own_tmp, isolation.own_processes);
    let views = views::Views { own_tmp, own_processes, are_possible: view::is_possible() };
    let mut all: Vec<Box<dyn Isolator>> =
        vec![Box::new(posix::Posix), Box::new(volumes::Volumes), Box::new(rights), Box::new(views)];
    all.extend(cgroups.map(|cgroups| Box::new(groups::Groups(cgroups)) as Box<dyn Isolator>));
    Ok(all)
}
