//! Build information: the Git fields of `/version`, and the capabilities of this version's agents.
//!
//! The binary's build supplies the Git values.

use serde_json::{Map, Value};

use crate::v1::VersionInfo;
use crate::v1::agent_info::capability::Type as CapabilityType;

/// The capabilities of every agent of this version. The agent link does not carry a capability list.
pub const AGENT_CAPABILITIES: [CapabilityType; 7] = [
    CapabilityType::MultiRole,
    CapabilityType::HierarchicalRole,
    CapabilityType::ReservationRefinement,
    CapabilityType::ResizeVolume,
    CapabilityType::AgentOperationFeedback,
    CapabilityType::AgentDraining,
    CapabilityType::TaskResourceLimits,
];

/// The Git revision of a build. All fields are `None` if it was not built from a repository.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The commit hash.
    pub git_sha: Option<&'static str>,
    /// The branch, such as `refs/heads/main`.
    pub git_branch: Option<&'static str>,
    /// The tag that points to the commit.
    pub git_tag: Option<&'static str>,
}

impl Origin {
    /// Adds the known fields to a JSON object. Unknown fields are omitted, as in Mesos.
    pub fn add_to(&self, object: &mut Map<String, Value>) {
        for (name, value) in
            [("git_sha", self.git_sha), ("git_branch", self.git_branch), ("git_tag", self.git_tag)]
        {
            if let Some(value) = value {
                object.insert(name.to_owned(), value.into());
            }
        }
    }

    /// Sets the Git fields of a `VersionInfo`.
    pub fn add_to_info(&self, info: &mut VersionInfo) {
        info.git_sha = self.git_sha.map(str::to_owned);
        info.git_branch = self.git_branch.map(str::to_owned);
        info.git_tag = self.git_tag.map(str::to_owned);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_fields_are_omitted() {
        let origin = Origin { git_sha: Some("abc"), git_branch: Some("refs/heads/main"), git_tag: None };
        let mut object = Map::new();
        origin.add_to(&mut object);
        assert_eq!(Value::Object(object).to_string(), r#"{"git_branch":"refs/heads/main","git_sha":"abc"}"#);
        let mut info = VersionInfo::default();
        origin.add_to_info(&mut info);
        assert_eq!((info.git_sha.as_deref(), info.git_tag), (Some("abc"), None));
    }
}
