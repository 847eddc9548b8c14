//! Tests of the store on a simulated disk: scenarios for the bounds, a seeded simulation, and its mutants.

mod bounds;
mod disk;
mod master;
mod mutants;
mod simulation;
