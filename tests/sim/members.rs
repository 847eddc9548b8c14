//! Master replacement in the simulation: the new master joins as a learner and is promoted to voter, then the old one
//! is removed and stopped.
//!
//! The current leader makes one membership change at a time. Node IDs are never reused.

use super::event::Event;
use super::log::{Members, Payload};
use super::masters::Node;
use super::world::World;

/// Once a run has had this many masters, faults trigger no more replacements.
const MOST_MASTERS: usize = 9;
/// Maximum lag, in entries, at which a learner is promoted.
const CAUGHT_UP: usize = 20;

/// A replacement in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Replacement {
    old: usize,
    pub(crate) new: Option<usize>,
}

impl World {
    /// Returns the voter set of the replica with the highest commit index.
    pub(crate) fn voters(&self) -> Members {
        let known = self.nodes.iter().filter(|node| !node.gone).max_by_key(|node| node.log.committed);
        known.map(|node| node.log.members().0.clone()).unwrap_or_default()
    }

    pub(crate) fn may_replace(&self) -> bool {
        self.nodes.len() < MOST_MASTERS
    }

    /// Starts replacing this master, unless a replacement is in progress. Returns whether it started.
    pub(crate) fn plan_replacement(&mut self, old: usize) -> bool {
        // Exceed the limit for a corrupt master: another replacement may have used the last node ID since the
        // corruption.
        let may = self.may_replace() || self.nodes[old].refused;
        if self.replacement.is_some() || !may || !self.voters().contains(&old) {
            return false;
        }
        self.note(|| format!("master {old} is to be replaced"));
        self.replacement = Some(Replacement { old, new: None });
        true
    }

    /// Performs the next step of a replacement, if it is due.
    pub(crate) fn replace_a_master(&mut self) {
        let Some(Replacement { old, new }) = self.replacement else {
            // Replace a master that cannot start as soon as possible.
            if let Some(node) = self.nodes.iter().position(|node| node.refused && !node.gone) {
                self.plan_replacement(node);
            }
            return;
        };
        let Some(leader) = self.serving_node() else { return };
        let log = &self.nodes[leader].log;
        let (members, at) = log.members();
        // The previous membership change must be committed first.
        if at > log.committed {
            return;
        }
        let mut members = members.clone();
        let Some(new) = new else {
            let number = self.nodes.len();
            self.note(|| format!("master {number} joins to replace {old}"));
            self.nodes.push(Node::new(number, members));
            self.replacement = Some(Replacement { old, new: Some(number) });
            self.after(0, Event::MasterTick { node: number, life: 0, wish: None });
            return;
        };
        if !members.contains(&new) && members.contains(&old) {
            let lead = self.nodes[leader].lead.as_ref();
            let has = lead.and_then(|lead| lead.progress.get(&new)).map_or(0, |known| known.matched);
            if self.nodes[new].up && has > 0 && has + CAUGHT_UP >= self.nodes[leader].log.len() {
                members.insert(new);
                self.append(leader, Payload::Members(members));
            }
        } else if members.remove(&old) {
            self.append(leader, Payload::Members(members));
        } else {
            self.report.count("master replaced");
            self.note(|| format!("master {old} is replaced by {new}"));
            self.crash_master(old, false);
            self.nodes[old].gone = true;
            self.replacement = None;
        }
    }
}
