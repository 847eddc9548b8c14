//! The driver's own worker, which runs the slots of a job while that has no executor.
//!
//! It is an executor's worker, connected through memory. So retries, stalls and deduplication work as with any other,
//! and an executor that joins in the middle of a batch takes over the remaining slots.

use std::convert::Infallible;

use tepui_proto::release::Release;
use tokio::sync::mpsc;

use super::connection::AdmittedExecutor;
use super::{ConnectedExecutors, ConnectionId, PoolEvent};
use crate::language::job::Job;
use crate::runtime::executor::Worker;
use crate::runtime::wire::DRIVER_WORKER;
use crate::storage::Disk;

const BUFFER_BYTES: usize = 64 << 10;

/// Keeps the worker in the pool while polled, from when the framework scheduler allows it.
pub(crate) async fn run_driver_worker(
    job: &Job,
    generation: u64,
    disk: Disk,
    connected: ConnectedExecutors,
    events: mpsc::Sender<PoolEvent>,
) -> Infallible {
    connected.may_use_driver.cancelled().await;
    let worker = Worker::new(job, DRIVER_WORKER, 1, disk);

    // The listener counts its connections up from 1.
    let mut id = u64::MAX;
    loop {
        let (stream, worker_stream) = tokio::io::duplex(BUFFER_BYTES);
        let admitted = AdmittedExecutor {
            executor: DRIVER_WORKER.to_owned(),
            capacity: 1,
            release: Some(Release::current()),
            stream,
        };

        // A long pause of the process ends the session.
        tokio::join!(
            admitted.serve(ConnectionId(id), connected.clone(), events.clone()),
            worker.run_session(worker_stream, generation),
        );
        id -= 1;
        tokio::time::sleep(crate::runtime::wire::PING_INTERVAL).await;
    }
}
