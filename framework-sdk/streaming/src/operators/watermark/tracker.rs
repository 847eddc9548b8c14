//! Watermark tracker: the active producers and their times. Event time has come as far as the earliest *hold*.
//!
//! | Holder | Holds at | Until |
//! |---|---|---|
//! | A split with unread input | the time that it has reached | it is read |
//! | A producer | its confirmed time | it is idle, or has a slow clock |
//! | The arrival of a producer | the job's time before it | a grace period ends, as others may be about to arrive |
//!
//! Only counted records move the watermark freely. After `max_idle` without one, filtered records or a
//! [`TentativeTime`] close the open windows, and move it no further than their ends.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::estimate::{MAJORITY, TimeEstimate, append_recent, find_majority};
use super::tentative::{GuessCause, GuessedAdvance, TentativeTime, TentativeTimeTable};
use super::{MAX_CLOCK_SKEW_MS, ProducerKind, RecentTimes, WatermarkPolicy};

/// Beyond this number, the producers that are furthest ahead are forgotten.
const MAX_PRODUCERS: usize = 4096;
/// Arrivals are merged so that a grace period has about this many.
const ARRIVALS_PER_GRACE: i64 = 8;
/// A replay reads so fast that waiting for a new or finished file would fill the memory with open windows. So while
/// there is a backlog, these waits also end after this many records.
const MAX_WAITING_RECORDS: u64 = 1_000_000;
/// A producer is catching up if its time advances faster than real time by this fraction.
const CATCH_UP_DIVISOR: i64 = 4;

/// What the plan and the position say about a batch.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchContext<'a> {
    pub(crate) clock_ms: i64,
    /// *Running time*: for how long drivers have watched an available source. No outage makes a producer idle.
    pub(crate) running_ms: i64,
    pub(crate) has_backlog: bool,
    /// The number of records before the batch.
    pub(crate) records: u64,
    /// The committed watermark.
    pub(crate) watermark_ms: Option<i64>,
    /// The number of entries in the position.
    pub(crate) splits: usize,
    /// The splits with unread input after the batch, and the times at which they hold the watermark.
    pub(crate) unread: BTreeMap<&'a str, Option<i64>>,
}

/// How far event time has come. The watermark delay is not subtracted yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventProgress {
    /// The watermark follows this time.
    pub(crate) reached_ms: Option<i64>,
    /// Open windows close as if it followed this one.
    pub(crate) closing_ms: Option<i64>,
    /// The same without filtered records.
    pub(crate) confirmed_ms: Option<i64>,
    pub(crate) tentative: Option<TentativeTime>,
    pub(crate) holder: Option<Holder>,
    /// The slowest of the producers that are no longer waited for.
    pub(crate) slow_producer: Option<String>,
    /// An active producer whose last record was far ahead of the wall clock.
    pub(crate) fast_producer: Option<String>,
}

/// What keeps the watermark from following the latest record, by the name of a split or producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    Backlog(String),
    Producer(String),
    Arrival(String),
    /// All active producers are far ahead of the wall clock.
    Clock,
}

/// Fields that end in `_at` are running times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WatermarkTracker {
    /// The latest time of all producers. It also judges those that have only a few records.
    latest: TimeEstimate,
    /// The name is a stored key.
    claims: TentativeTimeTable,
    /// How far the records have come that were filtered or late since the last counted one.
    #[serde(skip_serializing_if = "Option::is_none")]
    uncounted_ms: Option<i64>,
    /// The producer of those records.
    #[serde(skip_serializing_if = "Option::is_none")]
    uncounted_by: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) guess: Option<GuessedAdvance>,
    /// The latest time of a late record, if such a record could replace a row after a reset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) late_ms: Option<i64>,
    seen_at: i64,
    counted_at: i64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    producers: BTreeMap<String, Producer>,
    /// Oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    arrivals: Vec<Arrival>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lag: Option<Lag>,
    /// The last sender in each WAL with unread input, whose request may continue.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    open_requests: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Producer {
    time: TimeEstimate,
    /// See [`RecentTimes::last_ms`].
    last_ms: i64,
    /// See [`RecentTimes::seen_ms`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    seen_ms: Vec<i64>,
    /// The number of its counted records, up to a majority.
    witnesses: usize,
    arrived_at: i64,
    seen_at: i64,
    counted_at: i64,
    /// The job's records when it was last seen.
    records: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Arrival {
    producer: String,
    held_ms: Option<i64>,
    first_at: i64,
    last_at: i64,
    records: u64,
}

/// Since when some producer has been more than `max_lag` behind without catching up, and its time then. It is not kept
/// per producer, because a host with a slow clock may write a new file each time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Lag {
    began_at: i64,
    time_ms: i64,
}

impl WatermarkTracker {
    /// Forgets all times but that of the latest late record, which may be sent again after any reset.
    pub(crate) fn reset(&mut self) {
        *self = Self { late_ms: self.late_ms, ..Self::default() };
    }

    /// Updates the latest time of a late record. Times ahead of the clock are wrong, and must not limit a reset.
    pub(crate) fn note_late_records(&mut self, reports: &[RecentTimes], clock_ms: i64) {
        let times = reports.iter().filter_map(|report| report.late_ms).chain(self.late_ms);
        self.late_ms = times.filter(|time_ms| *time_ms <= clock_ms).max();
    }

    /// Returns the latest confirmed time of any producer.
    pub(crate) fn latest_ms(&self) -> Option<i64> {
        self.latest.confirmed_ms
    }

    /// Returns the time after which there are only outliers.
    pub(crate) fn find_horizon(&self) -> Option<i64> {
        self.latest_ms().max(self.claims.find_latest().map(|latest| latest.time_ms))
    }

    /// Returns the record behind [`EventProgress::tentative`].
    pub(crate) fn explain_tentative_time(&self) -> Option<GuessCause> {
        self.claims.explain_latest()
    }

    /// Returns the records that take [`EventProgress::closing_ms`] beyond the confirmed time.
    pub(crate) fn explain_closing(&self) -> Option<GuessCause> {
        Some(GuessCause::FilteredRecords {
            producer: self.uncounted_by.clone()?,
            time_ms: self.uncounted_ms?,
        })
    }

    /// Takes the reports of a batch's slots, in input order. Returns the confirmed time in each of their splits.
    pub(crate) fn observe(
        &mut self,
        reports: &[RecentTimes],
        policy: &WatermarkPolicy,
        batch: &BatchContext<'_>,
    ) -> BTreeMap<String, i64> {
        let names: Vec<String> = reports.iter().map(|report| self.identify(report, policy)).collect();
        self.open_requests.retain(|wal, _| batch.unread.contains_key(wal.as_str()));

        let mut merged: BTreeMap<&String, RecentTimes> = BTreeMap::new();
        for (name, report) in names.iter().zip(reports) {
            merged.entry(name).or_default().append(report);
        }

        merged.retain(|_, times| times.last_ms.is_some());

        let earlier_ms = self.latest_ms().max(self.uncounted_ms);
        let is_new =
            |name: &&String| self.producers.get(*name).is_none_or(|known| known.has_been_away(policy, batch));
        let newcomer = merged.keys().copied().filter(|name| !name.is_empty()).rfind(is_new);
        self.update_times(&merged, policy, batch);
        self.claims.observe(&merged, self.latest.confirmed_ms, policy, batch);

        let mut split_times = BTreeMap::new();
        for (name, report) in names.iter().zip(reports) {
            let confirmed_ms =
                self.producers.get(name).and_then(|producer| producer.find_confirmed(&self.latest));
            let confirmed = report.counted_ms.iter().copied().filter(|time| Some(*time) <= confirmed_ms);
            if let Some(time_ms) = confirmed.max() {
                let known_ms = split_times.entry(report.split.clone()).or_insert(time_ms);
                *known_ms = time_ms.max(*known_ms);
            }
        }

        self.forget_idle(policy, batch);
        self.update_arrivals(newcomer, earlier_ms, policy, batch);
        self.update_lag(policy, batch);
        split_times
    }

    /// Returns how far event time has come. Between batches, it says what a batch without records would commit.
    pub(crate) fn find_progress(&self, policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> EventProgress {
        let mut active = self.list_active(policy, batch);
        let passed = self.count_slow(&active, policy, batch);
        // If all are behind the watermark, the watermark is more likely to be wrong.
        let slow_producer = (1..active.len()).contains(&passed).then(|| active[0].1.to_owned());
        active.drain(..passed);

        let unread = batch.unread.iter().filter(|(split, _)| !self.is_keeping_up(split, policy, batch));
        let backlog = unread.min_by_key(|(_, time_ms)| **time_ms);
        let arrival = self.arrivals.iter().find(|arrival| arrival.is_waiting(policy, batch));
        let holds = [
            backlog.map(|(split, time_ms)| (*time_ms, Holder::Backlog((*split).to_owned()))),
            active.first().map(|(time_ms, name)| (Some(*time_ms), Holder::Producer((*name).to_owned()))),
            arrival.map(|arrival| (arrival.held_ms, Holder::Arrival(arrival.producer.clone()))),
        ];
        let hold = holds.into_iter().flatten().min_by_key(|(time_ms, _)| *time_ms);

        let ceiling_ms = policy.find_ceiling(batch.clock_ms);
        let limit_ms = hold.as_ref().map_or(Some(ceiling_ms), |(held_ms, _)| Some(ceiling_ms).min(*held_ms));
        let confirmed_ms = self.latest_ms().min(limit_ms);
        let has_waited = |since: i64| !policy.is_finite && batch.running_ms - since >= policy.idle_ms;

        // Without a hold, the producer that was ahead may have been wrong, and the others may return.
        let reached_ms = if hold.is_some() || policy.idle_ms == 0 { confirmed_ms } else { None };
        let uncounted_ms = if has_waited(self.counted_at) { self.uncounted_ms } else { None };
        let closing_ms = self.latest_ms().max(uncounted_ms).min(limit_ms);
        let latest = if has_waited(self.seen_at) { self.claims.find_latest() } else { None };
        let tentative = latest.zip(limit_ms).map(|(latest, limit_ms)| TentativeTime {
            time_ms: latest.time_ms.min(limit_ms),
            previous_ms: latest.previous_ms.max(self.latest_ms()),
        });

        let furthest_ms = self.find_horizon().max(active.last().map(|(time_ms, _)| *time_ms));
        let holder = if self.is_held_by_clock(policy, batch) {
            Some(Holder::Clock)
        } else {
            hold.filter(|(held_ms, _)| *held_ms < furthest_ms).map(|(_, holder)| holder)
        };

        let is_fast =
            |name: &&str| self.producers[*name].last_ms > ceiling_ms.saturating_add(MAX_CLOCK_SKEW_MS);
        let fast_producer = active.iter().map(|(_, name)| *name).find(is_fast).map(str::to_owned);
        EventProgress {
            reached_ms,
            closing_ms,
            confirmed_ms,
            tentative,
            holder,
            slow_producer,
            fast_producer,
        }
    }

    fn update_times(
        &mut self,
        merged: &BTreeMap<&String, RecentTimes>,
        policy: &WatermarkPolicy,
        batch: &BatchContext<'_>,
    ) {
        let mut votes = Vec::new();
        let mut uncounted: Option<(i64, &String)> = None;
        for (name, times) in merged {
            let producer =
                self.producers.entry((*name).clone()).or_insert_with(|| Producer::new(batch.running_ms));
            producer.observe(times, policy, batch);
            self.seen_at = batch.running_ms;
            uncounted = uncounted.max(producer.find_uncounted(policy, batch).map(|time_ms| (time_ms, *name)));

            // A few records confirm their producer's time, but are only votes on that of the job.
            let confirmed_ms = producer.time.confirmed_ms;
            if producer.witnesses >= MAJORITY {
                self.latest.confirm(confirmed_ms, batch.running_ms);
            }
            let limit_ms = self.latest.confirmed_ms.and(confirmed_ms).unwrap_or(i64::MAX);
            votes.extend(times.counted_ms.iter().map(|time| limit_ms.min(*time)));
        }

        self.latest.observe(&votes, policy, batch);
        if !votes.is_empty() {
            self.uncounted_ms = None;
            self.uncounted_by = None;
            self.counted_at = batch.running_ms;
        } else if let Some((time_ms, name)) = uncounted {
            self.uncounted_ms = Some(time_ms);
            self.uncounted_by = Some(name.clone());
        }
    }

    fn is_held_by_clock(&self, policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> bool {
        let limit_ms = policy.find_ceiling(batch.clock_ms).saturating_add(MAX_CLOCK_SKEW_MS);
        let active = || self.producers.values().filter(|producer| producer.is_active(policy, batch));
        let has_lasted = self.latest.stays_ahead(policy, batch)
            || active().any(|producer| producer.time.stays_ahead(policy, batch));
        has_lasted && active().map(|producer| producer.last_ms).min().is_none_or(|last_ms| last_ms > limit_ms)
    }

    /// Returns the name of a report's producer.
    fn identify(&mut self, report: &RecentTimes, policy: &WatermarkPolicy) -> String {
        if policy.kind != ProducerKind::Sender {
            return report.split.clone();
        }

        if let Some(sender) = &report.sender {
            self.open_requests.insert(report.split.clone(), sender.clone());
        }
        self.open_requests.get(&report.split).cloned().unwrap_or_default()
    }

    fn forget_idle(&mut self, policy: &WatermarkPolicy, batch: &BatchContext<'_>) {
        self.producers.retain(|name, producer| {
            producer.is_active(policy, batch) || batch.unread.contains_key(name.as_str())
        });

        if self.producers.len() > MAX_PRODUCERS {
            let mut producers = Vec::from_iter(std::mem::take(&mut self.producers));
            producers.sort_by_key(|(_, producer)| producer.find_hold(policy, batch));
            self.producers.extend(producers.into_iter().take(MAX_PRODUCERS));
        }
    }

    fn update_arrivals(
        &mut self,
        newcomer: Option<&String>,
        held_ms: Option<i64>,
        policy: &WatermarkPolicy,
        batch: &BatchContext<'_>,
    ) {
        let now = batch.running_ms;
        match (newcomer, self.arrivals.last_mut()) {
            (None, _) => {}
            (Some(_), Some(last)) if now - last.first_at < policy.grace_ms / ARRIVALS_PER_GRACE => {
                last.last_at = now;
            }
            (Some(name), _) => self.arrivals.push(Arrival {
                producer: name.clone(),
                held_ms,
                first_at: now,
                last_at: now,
                records: batch.records,
            }),
        }

        // Only the partitions of a topic are known in advance.
        let known = self
            .producers
            .values()
            .filter(|producer| producer.time.confirmed_ms.is_some() || producer.seen_ms.len() > 1);
        let is_complete = policy.kind == ProducerKind::Partition && known.count() >= batch.splits;
        self.arrivals.retain(|arrival| !is_complete && arrival.is_waiting(policy, batch));
    }

    fn update_lag(&mut self, policy: &WatermarkPolicy, batch: &BatchContext<'_>) {
        let active = self.list_active(policy, batch);
        let lagging = &active[..self.count_lagging(&active, policy, batch)];
        let slowest_ms =
            lagging.iter().map(|(time_ms, _)| *time_ms).find(|time| !is_left_behind(*time, policy, batch));
        let Some(time_ms) = slowest_ms else {
            self.lag = None;
            return;
        };

        let is_catching_up = |lag: Lag| {
            let elapsed_ms = policy.idle_ms.max(batch.running_ms - lag.began_at);
            time_ms.saturating_sub(lag.time_ms) > elapsed_ms.saturating_add(elapsed_ms / CATCH_UP_DIVISOR)
        };
        if self.lag.is_none_or(is_catching_up) {
            self.lag = Some(Lag { began_at: batch.running_ms, time_ms });
        }
    }

    /// Returns the holds of the active producers, earliest first.
    fn list_active(&self, policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> Vec<(i64, &str)> {
        let active = self.producers.iter().filter(|(_, producer)| producer.is_active(policy, batch));
        let mut holds: Vec<_> =
            active.map(|(name, producer)| (producer.find_hold(policy, batch), name.as_str())).collect();
        holds.sort_unstable();
        holds
    }

    /// Returns how many of the first active producers are not waited for.
    fn count_slow(
        &self,
        active: &[(i64, &str)],
        policy: &WatermarkPolicy,
        batch: &BatchContext<'_>,
    ) -> usize {
        let left_behind = active.partition_point(|(time_ms, _)| is_left_behind(*time_ms, policy, batch));

        // A producer with a wrong date and no further records is idle before this wait ends.
        let has_waited = self.lag.is_some_and(|lag| batch.running_ms - lag.began_at > policy.idle_ms);
        if has_waited { left_behind.max(self.count_lagging(active, policy, batch)) } else { left_behind }
    }

    /// Returns how many producers are more than `max_lag` behind half of all.
    fn count_lagging(
        &self,
        active: &[(i64, &str)],
        policy: &WatermarkPolicy,
        batch: &BatchContext<'_>,
    ) -> usize {
        // Neither a fast clock nor filtered records show that another clock is slow.
        let limit_ms = policy.find_ceiling(batch.clock_ms).saturating_add(MAX_CLOCK_SKEW_MS);
        let producers = active.iter().filter_map(|(_, name)| self.producers.get(*name));
        let witnesses = producers.filter(|producer| producer.last_ms <= limit_ms);
        let mut times_ms: Vec<i64> =
            witnesses.filter_map(|producer| producer.find_confirmed(&self.latest)).collect();
        times_ms.sort_unstable();
        let Some(latest_ms) = times_ms.last() else { return 0 };

        // One host may have written most of the files, so there, one with the right time is enough.
        let agrees_with_clock = policy.kind == ProducerKind::File
            && batch.clock_ms.saturating_sub(*latest_ms) <= policy.max_lag_ms;
        let reference_ms = if agrees_with_clock { *latest_ms } else { times_ms[times_ms.len() / 2] };
        active.partition_point(|(time_ms, _)| time_ms.saturating_add(policy.max_lag_ms) < reference_ms)
    }

    /// A partition whose transactions overlap always has unread input. While it delivers, it holds as a producer.
    fn is_keeping_up(&self, split: &str, policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> bool {
        if policy.kind != ProducerKind::Partition || batch.has_backlog || policy.idle_ms == 0 {
            return false;
        }
        self.producers.get(split).is_some_and(|producer| producer.seen_at == batch.running_ms)
    }
}

impl Producer {
    fn new(running_ms: i64) -> Self {
        Self { arrived_at: running_ms, counted_at: running_ms, ..Self::default() }
    }

    fn observe(&mut self, times: &RecentTimes, policy: &WatermarkPolicy, batch: &BatchContext<'_>) {
        self.time.observe(&times.counted_ms, policy, batch);
        append_recent(&mut self.seen_ms, &times.seen_ms);
        self.last_ms = times.last_ms.unwrap_or(self.last_ms);
        self.seen_at = batch.running_ms;
        self.records = batch.records;
        if times.counted_ms.is_empty() {
            return;
        }

        self.counted_at = batch.running_ms;
        self.witnesses = MAJORITY.min(self.witnesses + times.counted_ms.len());
        if self.time.confirmed_ms.is_some() {
            self.seen_ms.clear();
        }
    }

    fn has_been_away(&self, policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> bool {
        batch.running_ms - self.seen_at > policy.idle_ms.saturating_add(policy.interval_ms)
    }

    fn is_active(&self, policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> bool {
        let silent_ms = batch.running_ms - self.seen_at;
        match policy.kind {
            ProducerKind::File if has_replayed_past(self.records, batch) => false,
            // Most files never grow.
            ProducerKind::File if self.seen_at == self.arrived_at => silent_ms < policy.grace_ms,
            _ => silent_ms < policy.idle_ms,
        }
    }

    /// Returns its confirmed time. A producer's only record is confirmed by the `latest` time of all.
    fn find_confirmed(&self, latest: &TimeEstimate) -> Option<i64> {
        self.time.confirmed_ms.or_else(|| self.time.find_pending(latest.confirmed_ms?))
    }

    fn find_hold(&self, policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> i64 {
        if self.time.stays_ahead(policy, batch) {
            return self.last_ms;
        }

        let earliest_ms = self.seen_ms.iter().copied().fold(self.last_ms, i64::min);
        let own_ms = self.time.confirmed_ms.unwrap_or(earliest_ms);

        // Without its filtered records, it would be idle by now and hold nothing.
        let is_quiet = batch.running_ms - self.counted_at >= policy.idle_ms;
        match self.find_uncounted(policy, batch) {
            Some(time_ms) if is_quiet => time_ms.max(own_ms),
            _ => own_ms,
        }
    }

    /// Returns how far most of its records have come since the last counted one.
    fn find_uncounted(&self, policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> Option<i64> {
        find_majority(&self.seen_ms).filter(|time_ms| *time_ms <= policy.find_ceiling(batch.clock_ms))
    }
}

impl Arrival {
    fn is_waiting(&self, policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> bool {
        batch.running_ms - self.last_at < policy.grace_ms && !has_replayed_past(self.records, batch)
    }
}

fn has_replayed_past(records: u64, batch: &BatchContext<'_>) -> bool {
    batch.has_backlog && batch.records.saturating_sub(records) > MAX_WAITING_RECORDS
}

/// Returns whether the watermark is too far ahead of a producer to pause for it.
fn is_left_behind(time_ms: i64, policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> bool {
    Some(time_ms.saturating_add(policy.max_lag_ms)) < batch.watermark_ms
}
