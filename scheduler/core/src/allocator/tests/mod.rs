//! Tests of the allocator: scenarios, individual Mesos allocation rules, and property tests against a reference model.

mod mesos_rules;
mod properties;
mod scenarios;
