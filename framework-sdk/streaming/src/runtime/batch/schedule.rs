//! The batch schedule: when the driver next looks for input. Pure, with time passed as an argument.
//!
//! A batch is planned when it starts, so a record waits for at most one *gap*, the time between two starts.
//!
//! | Job | Gap | After an empty scan |
//! |---|---|---|
//! | Starts on arrival | Adaptive, from 10 ms to the default interval | Waits for input |
//! | Interval up to 50 ms | The interval | Waits for input |
//! | Interval below a second | The interval | Waits for input, and then for the next multiple of the interval |
//! | Longer interval | The interval | Scans again after the interval |
//!
//! Nothing here is stored, and no result depends on it.

pub(crate) mod cpu_wait;
pub(crate) mod spacing;

use std::time::Duration;

use tokio::time::Instant;

use crate::connectors::source::Wakeup;
use crate::language::job::{Correction, Job};

/// The shortest gap, and the shortest time between two polls.
const MIN_GAP: Duration = Duration::from_millis(10);
/// A driver scans at least this often, which finds new partitions and receivers, and notices outages.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Timers that are due within this time shorten the wait. It covers a wait and the interval that follows it.
pub(crate) const TIMER_HORIZON: Duration = Duration::from_secs(2);
/// The longest time between two polls, and between two checks of a timer that is almost due.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause between polls grows by one step after this many have found nothing.
const POLLS_PER_STEP: u32 = 20;
const MAX_POLL_STEPS: u32 = 5;
/// A step is [`MIN_GAP`], or this many scans long. So an idle driver polls for a hundredth of its time, unless the
/// job's interval demands more.
const POLL_PAUSE_FACTOR: u32 = 20;
/// A job is quiet once no batch has started for this time.
const QUIET_TIME: Duration = Duration::from_millis(200);
/// The same for a job whose pauses have recently been shorter than this. Recording a publication in each of them would
/// double its writes.
const STEADY_QUIET_TIME: Duration = Duration::from_secs(2);

/// Entries per second in the masters' log, above which jobs that start on arrival add none.
const LOG_BUDGET: f64 = 400.0;
/// Slow masters have a smaller budget, with this many writes in flight on average. Concurrent writes share an fsync.
/// A lower number would take a busy host for a full log, and push every gap to the interval.
const WRITES_IN_FLIGHT: f64 = 4.0;
const LOG_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a job whose input is so sparse that its gap hardly matters.
const SPARSE_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The input is sparse if the batches are on average this many gaps apart.
const SPARSE_GAPS: u32 = 8;
/// The gap is at least this many commits long, or one less after a batch of a single write. Unlike the budget, this
/// reacts within a few batches.
const COMMITS_PER_GAP: u32 = 3;
/// The gap is at least this multiple of the time that a batch waits for a CPU. Jobs on a busy host thus run fewer and
/// larger batches until those waits are short, which leaves their receivers the time to acknowledge records.
const CPU_WAITS_PER_GAP: u32 = 16;
/// Bytes of keyed state per second of gap. A batch rewrites a twentieth of a small state, which is 2 MiB a second,
/// and a smaller share of a large one.
const STATE_BYTES_PER_SECOND: f64 = (40 << 20) as f64;
/// This many batches with dead letters may follow each other at once. After that, one may in each interval.
const DEAD_LETTER_BURST: u32 = 10;
const TEMPORARY_TABLE_GAP: Duration = Duration::from_millis(25);

/// Returns whether the batches of an endless job follow its input so closely that their fixed costs set its latency.
/// A job begun before 0.3.0 keeps the parts and statistics that its users know.
pub(crate) fn has_frequent_batches(job: &Job) -> bool {
    let has_short_interval =
        job.batch.interval <= MAX_POLL_INTERVAL && job.rules.applies(Correction::BatchesOnArrival);
    !job.source.finite && (job.starts_on_arrival() || has_short_interval)
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BatchCost {
    pub(crate) commit_time: Duration,
    /// How long the driver has waited for a CPU during the batch.
    pub(crate) cpu_wait: Duration,
    /// Its plan was not stored before its commit.
    pub(crate) is_single_write: bool,
    /// Total size of the keyed state's files.
    pub(crate) state_bytes: u64,
    pub(crate) has_dead_letters: bool,
    /// PostgreSQL has created and dropped a table, which leaves dead rows in its catalogs.
    pub(crate) has_temporary_table: bool,
}

/// The length of the masters' log at some time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogSample {
    pub(crate) at: Instant,
    /// `None` if the masters have not reported it.
    pub(crate) index: Option<u64>,
}

/// Decides when a driver scans its source next.
#[derive(Debug)]
pub(crate) struct Schedule {
    interval: Duration,
    /// Set if the job starts its batches on arrival.
    pace: Option<AdaptivePace>,
    /// When the last scan or batch started.
    started_at: Instant,
    /// When the last batch started.
    batch_at: Option<Instant>,
    /// How long after that the job is quiet.
    quiet_time: Duration,
    /// No scan starts before this time.
    earliest: Instant,
    /// Why the last scan was started.
    wakeup: Wakeup,
    /// Number of consecutive scans that the source has asked for and that found nothing.
    empty_polls: u32,
    /// How long the last empty scan took.
    scan_time: Option<Duration>,
}

impl Schedule {
    pub(crate) fn new(interval: Duration, starts_on_arrival: bool, now: Instant) -> Self {
        Self {
            interval,
            pace: starts_on_arrival.then(|| AdaptivePace::new(interval, now)),
            started_at: now,
            batch_at: None,
            quiet_time: QUIET_TIME,
            earliest: now,
            wakeup: Wakeup::TimedOut,
            empty_polls: 0,
            scan_time: None,
        }
    }

    pub(crate) fn record_batch(&mut self, started_at: Instant, cost: BatchCost) {
        let pause = self.batch_at.map_or(Duration::ZERO, |at| started_at - at);
        if pause >= STEADY_QUIET_TIME {
            self.quiet_time = QUIET_TIME;
        } else if pause >= QUIET_TIME && !self.has_ticks() {
            self.quiet_time = STEADY_QUIET_TIME;
        }

        self.started_at = started_at;
        self.batch_at = Some(started_at);
        self.empty_polls = 0;
        self.earliest = match &mut self.pace {
            Some(pace) => pace.find_next_start(started_at, cost),
            None => started_at + self.interval,
        };
    }

    pub(crate) fn record_empty_scan(&mut self, started_at: Instant, now: Instant) {
        self.started_at = started_at;
        self.earliest = started_at;

        // One slow scan must not delay the next record. It may have waited for a CPU, or written the register.
        let elapsed = now - started_at;
        let scan_time = self.scan_time.replace(elapsed).map_or(elapsed, |before| before.min(elapsed));

        // A source that cannot wait, or that wakes the driver without input, is polled.
        if self.wakeup == Wakeup::TimedOut {
            self.empty_polls = 0;
            return;
        }
        self.empty_polls = self.empty_polls.saturating_add(1);
        let steps = (1 + self.empty_polls / POLLS_PER_STEP).min(MAX_POLL_STEPS);
        let by_cost = scan_time.saturating_mul(POLL_PAUSE_FACTOR * steps).min(self.interval);
        self.earliest += by_cost.max(MIN_GAP * steps);
    }

    /// Returns whether [`Self::record_log`] is due.
    pub(crate) fn needs_log_sample(&self, now: Instant) -> bool {
        self.pace.as_ref().is_some_and(|pace| pace.needs_sample(now))
    }

    pub(crate) fn record_log(&mut self, sample: LogSample) {
        if let Some(pace) = &mut self.pace {
            pace.record_log(sample);
        }
    }

    /// Returns whether no batch has started for a while, so that none is likely to follow soon.
    pub(crate) fn is_quiet(&self, now: Instant) -> bool {
        self.batch_at.is_none_or(|at| now >= at + self.quiet_time)
    }

    /// Returns until when the driver waits for input, or `None` if it scans without waiting. `has_timer` says whether a
    /// timer of the job is due within [`TIMER_HORIZON`].
    pub(crate) fn find_wait_deadline(
        &self,
        now: Instant,
        has_timer: impl FnOnce() -> bool,
    ) -> Option<Instant> {
        if self.has_ticks() && (self.interval >= MAX_WAIT || self.follows_batch()) {
            return None;
        }

        let wait = if has_timer() { self.interval.min(MAX_POLL_INTERVAL) } else { MAX_WAIT };
        let quiet_at = self.batch_at.map(|at| at + self.quiet_time).filter(|at| *at > self.started_at);
        Some(quiet_at.map_or(now + wait, |at| at.min(now + wait)))
    }

    /// Returns when the next scan starts, after a wait that has ended `now`. The time may have passed.
    pub(crate) fn find_next_start(&mut self, now: Instant, wakeup: Wakeup) -> Instant {
        self.wakeup = wakeup;
        if !self.has_ticks() || self.follows_batch() {
            return self.earliest;
        }

        // Starting at once would put the first record of a burst into a file of its own.
        let ticks = (now - self.started_at).as_nanos().div_ceil(self.interval.as_nanos()).max(1);
        self.started_at + self.interval.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX))
    }

    fn has_ticks(&self) -> bool {
        self.pace.is_none() && self.interval > MAX_POLL_INTERVAL
    }

    fn follows_batch(&self) -> bool {
        self.batch_at == Some(self.started_at)
    }
}

/// The gap of a job that starts its batches on arrival: as short as the masters' log, its host and the checkpoint
/// allow.
#[derive(Debug)]
struct AdaptivePace {
    max_gap: Duration,
    sample: Option<LogSample>,
    /// The sum of the gaps since that sample.
    paced_time: Duration,
    /// The gap that keeps all such jobs together within [`LOG_BUDGET`].
    shared_gap: Duration,
    /// Moving averages.
    commit_time: Duration,
    cpu_wait: Duration,
    /// When the batches with dead letters so far would have ended at one in each interval.
    letters_end_at: Instant,
}

impl AdaptivePace {
    fn new(max_gap: Duration, now: Instant) -> Self {
        Self {
            max_gap,
            sample: None,
            paced_time: Duration::ZERO,
            shared_gap: MIN_GAP,
            commit_time: Duration::ZERO,
            cpu_wait: Duration::ZERO,
            letters_end_at: now,
        }
    }

    fn needs_sample(&self, now: Instant) -> bool {
        let Some(sample) = self.sample else { return true };

        let age = now - sample.at;
        let is_sparse = self.paced_time < age / SPARSE_GAPS;
        let interval = if is_sparse { SPARSE_SAMPLE_INTERVAL } else { LOG_SAMPLE_INTERVAL };
        age >= interval
    }

    /// Each job adds the time that the budget needs for what is written during its gap. All jobs see the same rate, so
    /// they converge on the same gap without coordination: 10 ms, and 5 ms more for each busy job. If a job left out
    /// its own entries, a fast one would see a lower rate and stay fast.
    fn record_log(&mut self, sample: LogSample) {
        self.paced_time = Duration::ZERO;
        let Some(before) = self.sample.replace(sample) else { return };
        let Some((index, index_before)) = sample.index.zip(before.index) else { return };

        let entries = index.saturating_sub(index_before);
        let rate = entries as f64 / (sample.at - before.at).max(MIN_GAP).as_secs_f64();

        let entry_seconds = (self.commit_time.as_secs_f64() / WRITES_IN_FLIGHT).max(1.0 / LOG_BUDGET);
        let seconds = MIN_GAP.as_secs_f64() + self.shared_gap.as_secs_f64() * rate * entry_seconds;
        self.shared_gap = Duration::from_secs_f64(seconds.min(self.max_gap.as_secs_f64()));
    }

    fn find_next_start(&mut self, started_at: Instant, cost: BatchCost) -> Instant {
        // An election must not slow the job down for long afterward.
        self.commit_time = (self.commit_time * 3 + cost.commit_time.min(self.max_gap / COMMITS_PER_GAP)) / 4;

        // One long wait is no sign of a busy host, so the average follows it only if it repeats.
        let max_wait = (self.cpu_wait * 4 + Duration::from_millis(1)).min(self.max_gap / CPU_WAITS_PER_GAP);
        self.cpu_wait = (self.cpu_wait * 3 + cost.cpu_wait.min(max_wait)) / 4;
        let by_host = self.cpu_wait * CPU_WAITS_PER_GAP;

        let by_state = Duration::from_secs_f64(cost.state_bytes as f64 / STATE_BYTES_PER_SECOND);

        let mut by_letters = Duration::ZERO;
        if cost.has_dead_letters {
            self.letters_end_at = self.letters_end_at.max(started_at) + self.max_gap;
            by_letters = (self.letters_end_at - started_at).saturating_sub(self.max_gap * DEAD_LETTER_BURST);
        }

        let by_sink = if cost.has_temporary_table { TEMPORARY_TABLE_GAP } else { Duration::ZERO };
        let commits = if cost.is_single_write { COMMITS_PER_GAP - 1 } else { COMMITS_PER_GAP };
        let by_log = self.shared_gap.max(self.commit_time * commits);
        let gap = by_log.max(by_host).max(by_state).max(by_letters).max(by_sink).min(self.max_gap);

        self.paced_time += gap;
        started_at + gap
    }
}

#[cfg(test)]
mod tests;
