//! Hierarchical container IDs: the top-level container of a task or executor, and the containers nested in it.
//! Validates IDs and maps them to runtime directories.

use std::fmt;
use std::path::{Path, PathBuf};

use tepui_proto::v1;

use crate::layout::Layout;

/// Subdirectory of a runtime directory that holds those of the nested containers.
pub(super) const INNER: &str = "nested";
/// Maximum length of a full ID, with dots between its components; as in Mesos.
const BYTES_MAX: usize = 242;

/// A container ID as the path from the top-level container down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lineage {
    outermost: String,
    inner: Vec<String>,
}

impl Lineage {
    /// Validates a `ContainerID`.
    ///
    /// # Errors
    /// A component is invalid; the message names its field.
    pub(crate) fn new(container_id: &v1::ContainerId) -> Result<Self, String> {
        let mut names = Vec::new();
        let mut next = Some(container_id);
        while let Some(id) = next {
            let name = id.value();
            let wrong = |what| {
                let field = format!("container_id{}.value", ".parent".repeat(names.len()));
                Err(format!("expecting '{field}' {what}"))
            };
            if name.is_empty() {
                return wrong("not to be empty");
            }
            if name
                .contains(|letter: char| matches!(letter, '/' | '.') || letter <= ' ' || letter.is_control())
            {
                return wrong("to have no dot, slash, space or control character");
            }
            names.push(name.to_owned());
            next = id.parent.as_deref();
        }
        let length = names.iter().map(|name| name.len() + 1).sum::<usize>() - 1;
        if length > BYTES_MAX {
            let what = "with all its parents to have at most";
            return Err(format!("expecting 'container_id' {what} {BYTES_MAX} bytes, but it has {length}"));
        }
        let outermost = names.pop().unwrap_or_default();
        Ok(Self { outermost, inner: names.into_iter().rev().collect() })
    }

    /// Returns the ID of the top-level container, which belongs to a task or an executor.
    pub(crate) fn outermost(&self) -> &str {
        &self.outermost
    }

    pub(crate) fn is_nested(&self) -> bool {
        !self.inner.is_empty()
    }

    /// Returns the last component.
    pub(crate) fn own(&self) -> &str {
        self.inner.last().unwrap_or(&self.outermost)
    }

    /// Returns the parent's ID, or the same ID for a top-level container.
    pub(super) fn outer(&self) -> Self {
        let mut outer = self.clone();
        outer.inner.pop();
        outer
    }

    pub(super) fn with(&self, name: &str) -> Self {
        let mut longer = self.clone();
        longer.inner.push(name.to_owned());
        longer
    }

    /// Returns the container's runtime directory, which exists if this agent started it.
    pub(crate) fn folder(&self, layout: &Layout) -> PathBuf {
        let folder = layout.container(&self.outermost);
        self.inner.iter().fold(folder, |folder, name| folder.join(INNER).join(name))
    }

    /// Returns the ID under which this agent knows the container. The container of a task in a task group is managed by
    /// its executor, not by the agent, unless it has an image or its own limits. Containers nested in it are therefore
    /// nested directly in the executor's container.
    pub(crate) fn known(mut self, layout: &Layout) -> Self {
        let own_folder = |name: &String| layout.container(&self.outermost).join(INNER).join(name).exists();
        if self.inner.len() > 1 && !self.inner.first().is_some_and(own_folder) {
            self.inner.remove(0);
        }
        self
    }

    pub(crate) fn to_id(&self) -> v1::ContainerId {
        let id = v1::ContainerId { value: Some(self.outermost.clone()), parent: None };
        self.inner.iter().fold(id, |outer, name| v1::ContainerId {
            value: Some(name.clone()),
            parent: Some(Box::new(outer)),
        })
    }
}

impl fmt::Display for Lineage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.outermost)?;
        self.inner.iter().try_for_each(|name| write!(formatter, ".{name}"))
    }
}

/// Returns the runtime directories of a container's direct children.
pub(super) fn inner_folders(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder.join(INNER)).into_iter().flatten();
    entries.filter_map(|entry| Some(entry.ok()?.path())).collect()
}

/// Returns whether a nested container was ever created in the container with this runtime directory.
pub(crate) fn has_inner(folder: &Path) -> bool {
    folder.join(INNER).exists()
}

/// Returns the runtime directories of a container and all its descendants. Blocking.
pub(crate) fn with_inner(folder: PathBuf) -> Vec<PathBuf> {
    let (mut found, mut open) = (Vec::new(), vec![folder]);
    while let Some(folder) = open.pop() {
        open.extend(inner_folders(&folder));
        found.push(folder);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(names: &[&str]) -> v1::ContainerId {
        let mut next = None;
        for name in names {
            next = Some(v1::ContainerId { value: Some((*name).to_owned()), parent: next.map(Box::new) });
        }
        next.unwrap()
    }

    #[test]
    fn ids_round_trip_in_order_from_the_top_level_container() {
        let lineage = Lineage::new(&id(&["a", "b", "c"])).unwrap();
        assert_eq!((lineage.to_string().as_str(), lineage.own()), ("a.b.c", "c"));
        assert_eq!((lineage.outermost(), lineage.is_nested()), ("a", true));
        assert_eq!(lineage.to_id(), id(&["a", "b", "c"]));
        assert_eq!(lineage.outer().with("d").to_string(), "a.b.d");
        assert!(!Lineage::new(&id(&["a"])).unwrap().is_nested());
    }

    #[test]
    fn children_of_a_task_group_task_are_nested_in_its_executor() {
        let folder = tempfile::tempdir().unwrap();
        let (layout, _lock) = Layout::open(folder.path()).unwrap();
        let known = |names: &[&str]| Lineage::new(&id(names)).unwrap().known(&layout).to_string();
        assert_eq!(known(&["a", "b"]), "a.b");
        assert_eq!(known(&["a", "b", "c"]), "a.c");
        std::fs::create_dir_all(layout.container("a").join(INNER).join("b")).unwrap();
        assert_eq!(known(&["a", "b", "c"]), "a.b.c");
    }

    #[test]
    fn invalid_components_are_rejected_with_their_field_name() {
        for wrong in ["", "..", "a.b", "a/b", "a b", "a\n"] {
            let error = Lineage::new(&id(&["a", wrong, "c"])).unwrap_err();
            assert!(error.contains("'container_id.parent.value'"), "{wrong:?}: {error}");
        }
        let long = "x".repeat(121);
        assert!(Lineage::new(&id(&[&long, &long[1..]])).is_ok());
        assert!(Lineage::new(&id(&[&long, &long])).unwrap_err().contains("has 243"));
    }
}
