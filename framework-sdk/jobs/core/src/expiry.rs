//! Expiry: deletes a batch job some time after its end, unless another job or a client still needs its result.
//!
//! The time follows from the stored end of the latest run. What delays it is either derived from other jobs' records,
//! or short-lived and covered by a pause after each subscription.

use std::collections::BTreeSet;

use crate::command::Command;
use crate::context::JobName;
use crate::io::Effect;
use crate::scheduler::JobScheduler;
use crate::storage::job::StoredJob;

/// How long a job is kept after a client that waits for it has last seen it unfinished.
const WAITER_TIMEOUT_MS: u64 = 30_000;
/// Once the result is sent to one such client, any others have this long to get it. So has that client if the response
/// is lost, which the leader tells it after 5 s.
const OTHER_WAITERS_MS: u64 = 6_000;
/// Time for clients to return after a restart of the driver or a change of the leader.
const RECONNECT_MS: u64 = 10_000;
/// How long the response to such a client waits for the job's end, which saves it most of its requests.
const WATCH_MS: u64 = 500;
/// The waiters of a longer run poll slowly, and would only hold up the requests of others.
const SHORT_RUN_MS: u64 = 3_000;
/// Half of the requests that the leader relays to a driver at a time.
const MAX_WATCHES: usize = 128;
/// Keeps a backlog of expired jobs from delaying commands.
const MAX_JOBS_PER_COMMIT: usize = 200;

#[derive(Default)]
pub(crate) struct Expiries {
    /// Jobs that have ended, by the time of their deletion.
    due: BTreeSet<(u64, JobName)>,
    /// Each job whose result is needed, with a job that needs it.
    needed: BTreeSet<(JobName, JobName)>,
    paused_until_ms: u64,
}

/// A job's entries in [`Expiries`], and its waiters.
#[derive(Default)]
pub(crate) struct JobExpiry {
    pub(crate) due_at_ms: Option<u64>,
    needs: BTreeSet<JobName>,
    held_until_ms: u64,
    /// When this driver first saw that the job's end is dated in the future. It has ended by then.
    ended_by_ms: Option<u64>,
}

/// A [`Command::Watch`] whose response waits.
pub(crate) struct PendingWatch {
    id: u64,
    name: String,
    pub(crate) until_ms: u64,
}

impl Expiries {
    /// Returns how many jobs only await their deletion.
    pub(crate) fn count(&self) -> usize {
        self.due.len()
    }

    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        self.due.first().map(|(at_ms, _)| self.paused_until_ms.max(*at_ms))
    }

    pub(crate) fn pause(&mut self, now_ms: u64) {
        self.paused_until_ms = now_ms + RECONNECT_MS;
    }

    fn is_needed(&self, name: &JobName) -> bool {
        let next = self.needed.range((name.clone(), JobName::default())..).next();
        next.is_some_and(|(needed, _)| needed == name)
    }
}

impl JobExpiry {
    /// Notes that a client which waits for the job's end gets its status.
    pub(crate) fn note_waiter(&mut self, job: &StoredJob, now_ms: u64) {
        self.held_until_ms = match find_end_ms(job) {
            Some(_) => self.held_until_ms.min(now_ms + OTHER_WAITERS_MS),
            None => now_ms + WAITER_TIMEOUT_MS,
        };
    }
}

fn find_end_ms(job: &StoredJob) -> Option<u64> {
    if job.active_runs().next().is_some() || !job.tasks.is_empty() || !job.times.queue.is_empty() {
        return None;
    }
    job.record.runs.last()?.status.finished_at_ms
}

/// Returns the jobs whose results this one has yet to look at. A schedule does so for every run.
fn list_needed_jobs(job: &StoredJob, is_gated: bool) -> BTreeSet<JobName> {
    let held = job.active_runs().filter(|run| !run.released);
    let mut specs: Vec<_> = held.map(|run| &*job.specs[&run.version]).collect();
    if is_gated || !job.times.queue.is_empty() || (job.spec().schedule.is_some() && !job.record.stopped) {
        specs.push(job.spec());
    }
    specs.into_iter().flat_map(|spec| &spec.after).map(|name| JobName::from(name.as_str())).collect()
}

impl JobScheduler {
    /// Takes a command whose response is to wait for the end of its job. Returns whether it did.
    pub(crate) fn defer_watch(&mut self, id: u64, command: &Command) -> bool {
        let Command::Watch { name } = command else { return false };
        let is_deferred = self.watches.len() < MAX_WATCHES && self.may_end_soon(name);
        if is_deferred && let Some(job) = self.jobs.get_mut(name.as_str()) {
            job.expiry.note_waiter(&job.stored, self.context.now_ms);
            self.watches.push(PendingWatch {
                id,
                name: name.clone(),
                until_ms: self.context.now_ms + WATCH_MS,
            });
        }
        is_deferred
    }

    /// Responds to the watches whose job has ended, or that have waited long enough.
    pub(crate) fn finish_watches(&mut self) {
        for watch in std::mem::take(&mut self.watches) {
            // The upper bound matters if the wall clock was set back.
            let now_ms = self.context.now_ms;
            if (now_ms + 1..=now_ms + WATCH_MS).contains(&watch.until_ms) && self.may_end_soon(&watch.name) {
                self.watches.push(watch);
            } else {
                let result = self.on_command("", Command::Watch { name: watch.name });
                self.context.outbox.effects.push(Effect::Respond { id: watch.id, result });
            }
        }
    }

    fn may_end_soon(&self, name: &str) -> bool {
        let run = self.jobs.get(name).and_then(|job| job.stored.active_runs().next());
        self.context.subscribed_at_ms.is_some()
            && run.is_some_and(|run| self.context.now_ms < run.status.started_at_ms + SHORT_RUN_MS)
    }

    /// Brings a job's expiry up to date, and has that of its dependencies checked if its need for them has changed.
    pub(crate) fn update_expiry(&mut self, name: &JobName) {
        let Some(job) = self.jobs.get_mut(name) else { return };
        let expiries = &mut self.expiries;

        let needs = list_needed_jobs(&job.stored, job.service.gate.holds(&job.stored));
        for dependency in needs.symmetric_difference(&job.expiry.needs) {
            let entry = (dependency.clone(), name.clone());
            if needs.contains(dependency) {
                expiries.needed.insert(entry);
            } else {
                expiries.needed.remove(&entry);
            }
            self.changed.insert(dependency.clone());
        }
        job.expiry.needs = needs;

        let now_ms = self.context.now_ms;
        let end_ms = find_end_ms(&job.stored);
        job.expiry.ended_by_ms =
            if end_ms > Some(now_ms) { job.expiry.ended_by_ms.or(Some(now_ms)) } else { None };

        let due_at_ms = match (job.stored.spec().expire_after_ms, job.expiry.ended_by_ms.or(end_ms)) {
            (Some(after_ms), Some(end_ms)) if !job.stored.record.purge && !expiries.is_needed(name) => {
                Some(job.expiry.held_until_ms.max(end_ms + after_ms))
            }
            _ => None,
        };
        if let Some(before) = std::mem::replace(&mut job.expiry.due_at_ms, due_at_ms) {
            expiries.due.remove(&(before, name.clone()));
        }
        expiries.due.extend(due_at_ms.map(|at_ms| (at_ms, name.clone())));
    }

    /// Removes the jobs that are due, and queues the deletion of their records.
    pub(crate) fn expire_jobs(&mut self) {
        let context = &mut self.context;
        let now_ms = context.now_ms;
        if context.subscribed_at_ms.is_none() {
            return;
        }

        let mut deletions = Vec::new();
        while deletions.len() < MAX_JOBS_PER_COMMIT
            && self.expiries.deadline_ms().is_some_and(|at_ms| at_ms <= now_ms)
            && let Some((_, name)) = self.expiries.due.pop_first()
            && let Some(mut job) = self.jobs.remove(&name)
        {
            for (key, applied) in &job.stored.record.requests {
                context.expired_keys.insert(now_ms, &name, *key, *applied);
            }
            context.set_timer(&name, None, &mut job.timer_ms, None);
            job.stored.record.purge = true;
            deletions.push(job.take_changes(&context.store));
        }

        // First, so that a successor knows each key in one place or the other.
        context.store.enqueue(context.expired_keys.take_changes(now_ms));
        for changes in deletions {
            context.store.enqueue(changes);
        }
    }
}
