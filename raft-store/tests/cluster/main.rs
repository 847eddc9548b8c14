//! Integration tests that run whole clusters in one process, over loopback, through the public API only.

#[cfg(test)]
mod authentication;
#[cfg(test)]
mod corruption;
#[cfg(test)]
mod disk;
#[cfg(test)]
mod faults;
#[cfg(test)]
mod feature_levels;
#[cfg(test)]
mod harness;
#[cfg(test)]
mod machine;
#[cfg(test)]
mod members;
#[cfg(test)]
mod normal_operation;
#[cfg(test)]
mod recovery;
#[cfg(test)]
mod snapshots;
#[cfg(test)]
mod tls;
