//! An operator's access to the checkpoint of a submitted job, wherever it is: dead letters, and deletion.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use anyhow::Context;
use bytes::Bytes;
use tepui_sdk::checkpoints::{CheckpointClient, CheckpointError, DEAD_LETTERS};
use tepui_sdk::operator::Client;

use crate::language::job::{Job, SinkTarget};
use crate::runtime::batch::FIRST_REJECTION_SLOT;
use crate::storage::backends::cluster::{OUTPUT_DIR, STATE_DIR};
use crate::storage::register::{REGISTER_KEY, RegisterSummary};
use crate::storage::{FileFault, StorageLocation, names};

/// Sorts after every name of a state or output file.
const ABOVE_ALL_BATCHES: &str = "z";
/// The store's directory that has a file `<directory>.<bound>` for each purge.
const PURGE_MARKERS: &str = "purged";

/// The dead letter files of a job's committed batches, at the time of the listing.
pub struct DeadLetterFiles {
    /// A job that has moved out of the cluster has both.
    store: Option<CheckpointClient>,
    dir: StorageLocation,
    in_store: BTreeMap<String, u64>,
    in_dir: BTreeSet<String>,
    /// The names of later batches start here.
    end: String,
    unreachable: Vec<String>,
}

impl DeadLetterFiles {
    /// Lists the files.
    ///
    /// # Errors
    /// If the masters are unavailable, or this host cannot read `checkpoint.path`.
    pub async fn list(client: &Client, job: &Job) -> anyhow::Result<Self> {
        let register =
            client.state_get(&job.name, REGISTER_KEY).await.context("look up the job's position")?;
        let register = RegisterSummary::parse(register.value()).unwrap_or_default();
        let start = format!("{}-{}", job.name, names::batch_prefix(0));
        let batch = register.committed.batch;
        // The rows that PostgreSQL rejects are stored after their commit. A purge must not cover them before that.
        let end = if matches!(job.sink.target, SinkTarget::Postgres(_)) && !register.rejections_counted {
            format!("{}-{}-s{FIRST_REJECTION_SLOT}", job.name, names::batch_prefix(batch))
        } else {
            format!("{}-{}", job.name, names::batch_prefix(batch + 1))
        };
        let committed = start..end.clone();

        let mut files = Self {
            store: open_store(client, &job.name).await?,
            dir: job.checkpoint.dead_letter_dir(),
            in_store: BTreeMap::new(),
            in_dir: BTreeSet::new(),
            end,
            unreachable: Vec::new(),
        };
        if let Some(store) = &files.store {
            let listing = store.list(DEAD_LETTERS).await?;
            files.in_store = listing.files;
            files.unreachable = listing.unreachable;
        }

        if !job.checkpoint.is_in_cluster() {
            match files.dir.run_blocking(StorageLocation::list).await {
                Err(error) if error.is_absent() => anyhow::ensure!(
                    job.checkpoint.state_dir().path.is_dir(),
                    "this host does not have `checkpoint.path` ({}); run the command on one that does",
                    job.checkpoint.path.display()
                ),
                listed => files.in_dir.extend(listed?),
            }
        }

        for batch in register.moved_batches {
            let prefix = format!("{}-{}", job.name, names::batch_prefix(batch));
            files.in_store.retain(|name, _| !name.starts_with(&prefix));
        }
        let counts =
            |name: &String| committed.contains(name) && !register.revisions.supersedes(&job.name, name);
        files.in_store.retain(|name, _| counts(name));
        files.in_dir.retain(counts);
        Ok(files)
    }

    /// Returns the file names, in the order of the input.
    pub fn names(&self) -> BTreeSet<&str> {
        self.in_store.keys().chain(&self.in_dir).map(String::as_str).collect()
    }

    /// Returns the masters that did not respond. If another has lost its disk, the list may be incomplete.
    pub fn unreachable_masters(&self) -> &[String] {
        &self.unreachable
    }

    /// Returns the JSON lines of one file.
    ///
    /// # Errors
    /// If it cannot be read.
    pub async fn read(&self, name: &str) -> anyhow::Result<Bytes> {
        if let Some(store) = &self.store
            && !self.in_dir.contains(name)
        {
            return Ok(store.get(DEAD_LETTERS, name).await?);
        }

        let name = name.to_owned();
        let read = self.dir.run_blocking(move |dir| {
            let mut content = Vec::new();
            dir.open(&name)?
                .read_to_end(&mut content)
                .map_err(FileFault::io("read", &dir.path.join(&name)))?;
            Ok(content)
        });
        Ok(read.await?.into())
    }

    /// Deletes the listed files, and no later ones.
    ///
    /// # Errors
    /// If the list may be incomplete, or the deletion fails.
    pub async fn purge(self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.unreachable.is_empty(),
            "{} did not respond and may hold dead letters that were not listed; try again when it is back or removed",
            self.unreachable.join(", ")
        );

        if let Some(store) = &self.store {
            store.purge(DEAD_LETTERS, &self.end).await?;
        }
        if !self.in_dir.is_empty() {
            let names = Vec::from_iter(self.in_dir);
            self.dir.run_blocking(move |dir| dir.remove(&names)).await?;
        }
        Ok(())
    }
}

/// Deletes all that the masters store for a job whose driver has terminated. Returns whether it has a store.
///
/// # Errors
/// If the driver is active, or the masters are unavailable.
pub async fn purge(client: &Client, name: &str) -> anyhow::Result<bool> {
    let Some(store) = open_store(client, name).await? else { return Ok(false) };
    for dir in [STATE_DIR, OUTPUT_DIR] {
        store.purge(dir, ABOVE_ALL_BATCHES).await?;
    }
    store.purge(DEAD_LETTERS, &format!("{name}-{ABOVE_ALL_BATCHES}")).await?;
    Ok(true)
}

/// Returns whether [`purge`] has closed the job's store.
pub(crate) async fn is_purged(client: &Client, name: &str) -> Result<bool, CheckpointError> {
    let Some(store) = open_store(client, name).await? else { return Ok(false) };
    Ok(store.list(PURGE_MARKERS).await?.files.contains_key(&format!("{STATE_DIR}.{ABOVE_ALL_BATCHES}")))
}

async fn open_store(client: &Client, name: &str) -> Result<Option<CheckpointClient>, CheckpointError> {
    match Box::pin(CheckpointClient::open(client.clone(), name, None)).await {
        Err(CheckpointError::NoStore(_) | CheckpointError::Unsupported(_)) => Ok(None),
        opened => opened.map(Some),
    }
}
