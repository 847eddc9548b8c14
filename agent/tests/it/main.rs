//! Integration tests of the whole agent against a scripted master on loopback, with real processes.

#![expect(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod checked;
mod commands;
mod connections;
mod endpoints;
mod executor;
mod executors;
mod fetching;
mod grouped;
mod hostile;
mod https;
mod inherited;
mod isolation;
mod kills;
mod links;
mod master;
mod nested;
mod news;
mod operator;
mod restarts;
mod rig;
mod sdk_executor;
mod shown;
mod spares;
mod tokens;
mod trouble;
mod unchecked;
mod views;
