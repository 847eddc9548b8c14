//! Property tests of the allocator, on random clusters and random event sequences.
//!
//! | Property | Checked in |
//! |---|---|
//! | nothing is allocated twice; the totals always agree | `Model::check_allocation`, `World::compare` |
//! | no role exceeds its limit; headroom for other roles' guarantees stays free | `Model::check_limit`, `check_guarantees` |
//! | capabilities, regions, constraints, minimums, decline filters, suppressed roles and reservations are respected | `Model::check_allocation` |
//! | the framework with the smaller share is served first | `Model::check_order` |
//! | no eligible framework is left waiting; one offer per agent, framework and role | `World::check_none_waiting` |
//! | a plan depends only on its input, not on the slice size or on the roles that earlier plans parked | here |
//! | dominant shares converge in proportion to weights at each level, also when weights change and tasks terminate | `fairness` |
//! | the random sorter chooses in proportion to weights at each level | `random_sorter` |

mod events;
mod fairness;
mod model;
mod random_sorter;
mod world;

use proptest::prelude::*;
use tepui_testkit::scale;

use crate::allocator::{Allocation, Sorter};
use events::Event;
use world::World;

fn run(events: &[Event], sorters: [Sorter; 2], budget: usize, unpark_all: bool) -> Vec<Allocation> {
    let mut world = World::new(sorters);
    world.unpark_all = unpark_all;
    let mut all = Vec::new();
    for event in events {
        all.extend(world.apply(event, budget));
        world.compare();
    }
    all
}

fn sorters() -> impl Strategy<Value = [Sorter; 2]> {
    let sorter = |random: bool| if random { Sorter::Random } else { Sorter::Drf };
    prop_oneof![
        2 => Just([Sorter::Drf; 2]),
        1 => any::<[bool; 2]>().prop_map(move |random| random.map(sorter)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scale(20, 200), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn plans_are_safe_complete_and_repeatable(
        events in prop::collection::vec(events::event(), 1..70),
        sorters in sorters(),
        budget in 1..500_usize,
    ) {
        let unsliced = run(&events, sorters, usize::MAX, false);
        prop_assert_eq!(&unsliced, &run(&events, sorters, usize::MAX, false));
        prop_assert_eq!(&unsliced, &run(&events, sorters, budget, false));
        prop_assert_eq!(&unsliced, &run(&events, sorters, usize::MAX, true));
    }
}
