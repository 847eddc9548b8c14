//! Read-only traversals of the role tree, in DRF order or in a given random order.

use std::ops::ControlFlow;

use super::{Ledger, ROOT, RoleNode};

impl Ledger {
    /// Visits the roles with waiting frameworks depth first, smallest weighted share first, until `visit` breaks.
    pub(crate) fn walk<B>(&self, mut visit: impl FnMut(usize, &RoleNode) -> ControlFlow<B>) -> Option<B> {
        // Uses an explicit stack instead of recursion, because a peer controls the depth of a role.
        let mut stack = vec![(ROOT, self.nodes[ROOT].order.values())];
        while let Some((index, children)) = stack.last_mut() {
            let index = *index;
            match children.next() {
                Some(child) if *child == index => {
                    if let ControlFlow::Break(found) = visit(index, &self.nodes[index]) {
                        return Some(found);
                    }
                }
                Some(child) => stack.push((*child, self.nodes[*child].order.values())),
                None => {
                    stack.pop();
                }
            }
        }
        None
    }

    /// Visits those of `roles` that have waiting frameworks, in the given order, until `visit` breaks.
    pub(crate) fn visit_in_order<B>(
        &self,
        roles: &[usize],
        mut visit: impl FnMut(usize, &RoleNode) -> ControlFlow<B>,
    ) -> Option<B> {
        let waiting =
            roles.iter().map(|role| (*role, &self.nodes[*role])).filter(|(_, node)| node.is_waiting());
        let mut visits = waiting.map(|(role, node)| visit(role, node));
        visits.find_map(ControlFlow::break_value)
    }
}
