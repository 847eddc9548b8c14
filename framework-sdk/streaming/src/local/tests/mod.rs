//! In-process tests of the engine: input handling, crash recovery, savepoints, sinks and the example jobs.

mod chaos;
mod engine;
mod flights;
mod generator;
mod nexmark;
mod postgres;
mod savepoints;
mod table;
mod webhook;
mod values;
mod formats;
mod pipelines;
mod connectors;
mod sql;
mod parquet;
mod changing_files;
