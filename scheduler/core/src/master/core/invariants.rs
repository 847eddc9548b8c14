//! Invariant checks of the master core. Tests and simulations run them after every input.

use std::collections::BTreeMap;

use tepui_proto::resources::Resources;

use super::leadership::Phase;
use crate::master::{Master, Peer};
use crate::registry::{InvariantChecker, unallocated};

impl Master {
    /// Panics if the state is inconsistent. For tests.
    pub fn check_invariants(&self) {
        self.check_invariants_since(&mut InvariantChecker::default());
    }

    /// Like `check_invariants`, but checks only the parts of the registry that changed since `checked`.
    pub fn check_invariants_since(&self, checked: &mut InvariantChecker) {
        checked.advance(&self.cx.registry);
        self.check_warmup();
        if !self.is_serving() {
            return;
        }

        self.check_connections();
        self.check_offer_table();
        self.backlog.check_invariants();
    }

    /// Checks that the allocator matches the registry for every agent and framework that is not waiting to be loaded.
    fn check_warmup(&self) {
        self.check_usage();
        self.cx.allocator.check_invariants();
        if self.phase != Phase::Idle {
            return;
        }

        let all = self.cx.registry.agents.iter().filter(|(id, _)| !self.warmup.is_agent_pending(id));
        for (id, record) in all {
            let reachable = record.unreachable_ms.is_none();
            assert_eq!(self.usage.has_agent(id), reachable, "agent {id}: whether the allocator knows it");
        }

        let frameworks = self.cx.allocator.known_frameworks();
        assert!(
            self.warmup.has_pending_frameworks() || frameworks.eq(self.cx.registry.frameworks.keys()),
            "frameworks that the allocator knows"
        );
    }

    fn check_connections(&self) {
        for (id, session) in &self.cx.frameworks {
            let Some(stream) = &session.stream else { continue };
            assert_eq!(
                self.out.connections.get(&stream.connection),
                Some(&Peer::Framework(id.clone())),
                "live stream of framework {id}"
            );
            assert!(
                self.out.view.connected_frameworks.contains(id),
                "framework {id} is connected but not in the view"
            );
        }
        for id in &self.out.view.connected_frameworks {
            assert!(
                self.cx.framework_stream(id).is_some(),
                "framework {id} is in the view but not connected"
            );
        }

        for (id, session) in &self.cx.agents {
            assert_eq!(
                self.out.connections.get(&session.connection),
                Some(&Peer::Agent(id.clone())),
                "stream of agent {id}"
            );
        }
    }

    fn check_offer_table(&self) {
        let mut count = 0;
        for (id, offered) in self.cx.offers.all() {
            count += 1;
            assert!(self.cx.framework_stream(&offered.framework).is_some(), "offer {id}: framework");
            assert!(self.cx.agents.contains_key(&offered.agent), "offer {id}: agent is not connected");
            assert!(self.out.view.offers.contains_key(id), "offer {id} is not in the view");
        }
        assert_eq!(count, self.out.view.offers.len(), "number of offers in the view");
    }

    /// Checks that offered + charged + free = total on every agent, and that the allocator agrees.
    fn check_usage(&self) {
        for (id, record) in &self.cx.registry.agents {
            if self.warmup.is_agent_pending(id) {
                continue;
            }
            if !self.usage.has_agent(id) {
                assert!(
                    self.cx.offers.on_agent(id).next().is_none(),
                    "agent {id} has offers but is unknown to the allocator"
                );
                continue;
            }

            let held = self.usage.usage_on(&self.cx, id);
            let reported = self.usage.reported().get(id).cloned().unwrap_or_default();
            assert_eq!(held, reported, "agent {id}: usage differs from the allocator's");
            if record.unreachable_ms.is_some() {
                continue;
            }

            let total = unallocated(record.total());
            let sum: Resources = held.values().sum();
            let free = self.cx.allocator.free(id);
            if total.covers(&sum) {
                assert_eq!(total.less(&sum), free, "agent {id}: free");
            }

            // An agent may re-register with more tasks than fit or with fewer resources, but an overcommitted resource
            // is never offered.
            let offered: Resources = self.cx.offers.on_agent(id).map(|offered| &offered.resources).sum();
            let same = sum.filter(|identity| offered.iter().any(|(other, _)| other == identity));
            assert!(total.covers(&same), "agent {id}: {sum} held of {total}");
        }

        let mut charged = BTreeMap::new();
        for launch in self.cx.proposals.launches() {
            *charged.entry(launch.agent.clone()).or_insert(0) += 1;
            for task in &launch.tasks {
                assert!(self.cx.proposals.has_task(&task.key), "pending task {} is not indexed", task.key);
            }
        }
        for (agent, launches) in charged {
            assert_eq!(self.cx.proposals.launches_on(&agent).count(), launches, "launches on {agent}");
        }
    }
}
