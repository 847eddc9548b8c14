//! Security tests on real processes.
