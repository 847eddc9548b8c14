//! Hooks for crash tests: named points between the steps of a batch, at which a driver can be stopped or paused.

use std::future::Future;

use futures::future::BoxFuture;

/// A point between two steps of the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Point {
    /// This driver has claimed the register and done nothing else.
    Claimed,
    /// The last committed batch has been republished.
    Recovered,
    /// The next batch is planned. The plan is durable in the register, unless the batch takes a single write.
    Planned,
    /// Some slots have returned results or, if the job deduplicates, their keys.
    MidSlots,
    /// Everything is staged.
    BeforeCommit,
    /// The batch is committed, but none of it is published.
    Committed,
    /// Some files are published.
    MidPublish,
    Published,
}

impl Point {
    pub const ALL: [Self; 8] = [
        Self::Claimed,
        Self::Recovered,
        Self::Planned,
        Self::MidSlots,
        Self::BeforeCommit,
        Self::Committed,
        Self::MidPublish,
        Self::Published,
    ];
}

/// Makes the engine stop where it is, as if its process had died.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("stopped at {0:?}")]
pub struct Stopped(pub Point);

/// Called at every point. It may pause or stop the engine there.
pub trait Probe: Send + Sync {
    fn reach(&self, point: Point, batch: u64) -> impl Future<Output = Result<(), Stopped>> + Send;
}

/// The no-op probe used in production.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoProbe;

impl Probe for NoProbe {
    async fn reach(&self, _: Point, _: u64) -> Result<(), Stopped> {
        Ok(())
    }
}

/// Object-safe form of [`Probe`].
pub(crate) trait DynProbe: Sync {
    fn reach_boxed(&self, point: Point, batch: u64) -> BoxFuture<'_, Result<(), Stopped>>;
}

impl<P: Probe> DynProbe for P {
    fn reach_boxed(&self, point: Point, batch: u64) -> BoxFuture<'_, Result<(), Stopped>> {
        Box::pin(self.reach(point, batch))
    }
}

/// A borrowed probe of any type. With it, the engine is compiled once instead of once for each probe.
#[derive(Clone, Copy)]
pub(crate) struct ProbeRef<'a>(pub(crate) &'a dyn DynProbe);

impl Probe for ProbeRef<'_> {
    fn reach(&self, point: Point, batch: u64) -> impl Future<Output = Result<(), Stopped>> + Send {
        self.0.reach_boxed(point, batch)
    }
}
