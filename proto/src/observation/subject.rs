//! The subject of a wait: the checked form of an observation's target.

use super::{Cause, Wait};
use crate::tepui::observation::Target;
use crate::tepui::observation::target::Kind;

const MAX_NAME_BYTES: usize = 64;

/// What a process can wait for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Subject {
    OwnDisk,
    /// Whichever master leads.
    Leader,
    /// The master with this node ID.
    Master(u64),
    /// The agent with this ID, or a process on its host.
    Agent(String),
    /// A server outside the cluster, by `host:port`. The name is shown to operators, so it must hold no credentials.
    Service(String),
}

impl Subject {
    /// Returns `None` for a target that this release does not know.
    #[must_use]
    pub fn from_target(target: &Target) -> Option<Self> {
        match target.kind() {
            Kind::Unknown => None,
            Kind::OwnDisk => Some(Self::OwnDisk),
            Kind::Leader => Some(Self::Leader),
            Kind::Master => target.name().parse().ok().map(Self::Master),
            Kind::Agent => Some(Self::Agent(shorten(target.name()))),
            Kind::Service => Some(Self::Service(shorten(target.name()))),
        }
    }

    #[must_use]
    pub fn to_target(&self) -> Target {
        let build = |kind: Kind, name| Target { kind: Some(kind.into()), name };
        match self {
            Self::OwnDisk => build(Kind::OwnDisk, None),
            Self::Leader => build(Kind::Leader, None),
            Self::Master(node_id) => build(Kind::Master, Some(node_id.to_string())),
            Self::Agent(id) => build(Kind::Agent, Some(shorten(id))),
            Self::Service(name) => build(Kind::Service, Some(shorten(name))),
        }
    }

    #[must_use]
    pub fn to_wait(&self, cause: Cause, waited_ms: u64) -> Wait {
        Wait { target: Some(self.to_target()), cause: Some(cause.into()), waited_ms: Some(waited_ms) }
    }
}

fn shorten(name: &str) -> String {
    name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_owned()
}
