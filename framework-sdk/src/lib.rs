//! SDK for frameworks: clients of the masters' scheduler and operator APIs that follow the leader, and a client of the
//! agents' executor API.
//!
//! The clients handle connections, redirects, retries, resubscription, acknowledgements and reconciliation. The SDK
//! depends on no server package. Only `checkpoints` spawns background tasks: all other work happens in futures that
//! the caller polls.
//!
//! ```text
//! scheduler::Driver        a framework's subscription to the leading master
//! executor::Driver         a custom executor's subscription to its agent
//! operator::Client         the Mesos operator API and Tepui's extensions
//! ClientConfig             TLS and a user's token, from the environment or a client file
//! artifacts                uploads of files that agents fetch into sandboxes
//! checkpoints              a driver's immutable files, which the masters replicate
//! state_store              a driver's registers: compare-and-set, fenced by generation
//! relay                    requests from clients through the leader to a supervised driver
//! lease                    lease renewal for a supervised driver
//! master_detector, transport, event_stream, backoff   building blocks of the above
//! testing                  a scripted master (feature "testing")
//! ```

pub mod artifacts;
pub mod backoff;
pub mod checkpoints;
mod client_config;
pub mod environment;
pub mod event_stream;
pub mod executor;
pub mod leader_call;
mod leader_watch;
pub mod lease;
pub mod master_detector;
mod master_list;
pub mod operator;
mod polling;
pub mod relay;
pub mod scheduler;
pub mod state_store;
#[cfg(feature = "testing")]
pub mod testing;
pub mod transport;
mod url_cache;

pub use client_config::{ClientConfig, ClientConfigError, ClientContext, ClientFile, ContextSelector};
pub use master_detector::MasterDetector;
pub use state_store as state;
pub use tepui_proto::{MediaType, tepui, v1};
