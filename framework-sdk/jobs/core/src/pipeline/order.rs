//! Topological order of jobs by their `after`.

use std::collections::BTreeSet;

use crate::context::JobName;
use crate::scheduler::JobScheduler;

impl JobScheduler {
    /// Returns the jobs so that each comes after those of them that it names. A cycle is cut anywhere.
    pub(crate) fn sort_by_dependency(&self, mut unvisited: BTreeSet<JobName>) -> Vec<JobName> {
        let mut sorted = Vec::with_capacity(unvisited.len());
        let mut path: Vec<JobName> = Vec::new();
        while let Some(name) = path.pop().or_else(|| unvisited.pop_first()) {
            let mut after = self.spec(&name).into_iter().flat_map(|spec| &spec.after);
            match after.find_map(|dependency| unvisited.take(dependency.as_str())) {
                Some(dependency) => path.extend([name, dependency]),
                None => sorted.push(name),
            }
        }
        sorted
    }
}
