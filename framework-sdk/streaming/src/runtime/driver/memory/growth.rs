//! The driver's memory monitor: asks for memory ahead of the limit, and warns well before there is no more.

use std::convert::Infallible;
use std::time::Duration;

use tepui_proto::resources::Resources;
use tepui_sdk::environment::DriverEnvironment;
use tepui_sdk::tepui::operator::DriverSpec;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::room::RoomRequest;
use super::{Ceiling, Masters, RoomSearch, limit_mib, mem_mib};
use crate::language::job::{Job, QUIET_MEM_MIB};
use crate::runtime::driver::pool::ConnectedExecutors;
use crate::storage::conditions::{Conditions, ProblemKind};

const MEMORY_LOW: ProblemKind = ProblemKind("driver_memory_low");
const NO_ROOM: ProblemKind = ProblemKind("driver_memory_unavailable");

/// A backlog ends this wait. Without one, state grows by a few MiB a second at most.
const QUIET_INTERVAL: Duration = Duration::from_secs(5);
/// State can grow by tens of MiB in this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long the driver's specification and the sizes of the agents are taken to be current.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const ROOM_TIMEOUT: Duration = Duration::from_secs(10);
/// An agent adds this to the limit of every command task.
const COMMAND_OVERHEAD_MIB: u64 = 32;
/// The driver asks for more once it uses this much of its limit.
const GROWTH_PERCENT: u64 = 80;
/// It then asks for this multiple of its limit.
const GROWTH_FACTOR: u64 = 2;
/// The same for a finite job, which soon returns what it does not need. Each relaunch loads the whole state.
const FINITE_GROWTH_FACTOR: u64 = 4;
/// The status warns once it uses this much of its ceiling.
const WARNING_PERCENT: u64 = 60;
/// A burstable driver reserves what it has used for this long. The buffers of a burst are freed sooner.
const BURST_TIME: Duration = Duration::from_secs(60);

/// A driver's memory, in MiB.
#[derive(Clone, Copy, Debug)]
struct Allowance {
    reserved: u64,
    limit: u64,
    ceiling: u64,
}

/// What a driver asks for, in MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Growth {
    /// It is close to its limit. It takes less than it wants if there is no more room, but a relaunch must be worth it.
    Limit { min: u64, wanted: u64 },
    /// It keeps using more than it has reserved.
    Reservation(u64),
}

impl Allowance {
    /// Decides for a driver that has used more than its reservation for `excess_time`.
    fn plan_growth(self, used_mib: u64, excess_time: Duration, factor: u64) -> Option<Growth> {
        let is_near_limit = 100 * used_mib >= GROWTH_PERCENT * (self.limit + COMMAND_OVERHEAD_MIB);
        let min = self.limit + self.limit / 4;
        if is_near_limit && min <= self.ceiling {
            return Some(Growth::Limit { min, wanted: (factor * self.limit).min(self.ceiling) });
        }

        let wanted = (used_mib + used_mib / 4).next_power_of_two().min(self.limit).min(self.ceiling);
        (excess_time >= BURST_TIME && wanted > self.reserved).then_some(Growth::Reservation(wanted))
    }
}

struct MemoryMonitor<'a> {
    job: &'a Job,
    environment: &'a DriverEnvironment,
    conditions: &'a Conditions,
    room_search: RoomSearch,
    /// What the masters have last reported, and when.
    known: Option<(DriverSpec, Ceiling, Instant)>,
    /// Since when the driver uses more than it has reserved.
    excess_since: Option<Instant>,
}

/// Watches the memory of this process while polled. A quiet driver makes no call for it.
pub(crate) async fn follow_usage(
    job: &Job,
    environment: &DriverEnvironment,
    conditions: &Conditions,
    pool: &ConnectedExecutors,
    room_search: RoomSearch,
) -> Infallible {
    let mut monitor =
        MemoryMonitor { job, environment, conditions, room_search, known: None, excess_since: None };
    let mut changes = pool.changes();
    loop {
        let used_mib = read_used_mib().unwrap_or(0);
        if used_mib <= QUIET_MEM_MIB {
            monitor.excess_since = None;
            clear_problems(conditions);
            let _is_early = timeout(QUIET_INTERVAL, changes.changed()).await.is_ok();
        } else if let Err(error) = Box::pin(monitor.check(used_mib)).await {
            debug!(%error, "failed to review the driver's memory");
            sleep(RETRY_DELAY).await;
        } else {
            sleep(CHECK_INTERVAL).await;
        }
    }
}

pub(crate) fn clear_problems(conditions: &Conditions) {
    conditions.clear(MEMORY_LOW);
    conditions.clear(NO_ROOM);
}

impl MemoryMonitor<'_> {
    async fn check(&mut self, used_mib: u64) -> anyhow::Result<()> {
        let (spec, ceiling) = self.read_limits().await?;
        self.report_ceiling(used_mib, ceiling);

        let allowance =
            Allowance { reserved: mem_mib(&spec.resources), limit: limit_mib(&spec), ceiling: ceiling.mib() };
        if used_mib <= allowance.reserved {
            self.excess_since = None;
        } else {
            self.excess_since.get_or_insert_with(Instant::now);
        }

        let excess_time = self.excess_since.map_or(Duration::ZERO, |since| since.elapsed());
        let factor = if self.job.source.finite { FINITE_GROWTH_FACTOR } else { GROWTH_FACTOR };
        let growth = allowance.plan_growth(used_mib, excess_time, factor);
        let (min_mib, wanted_mib) = match growth {
            Some(Growth::Limit { min, wanted }) => (min, wanted),
            Some(Growth::Reservation(wanted)) => (wanted, wanted),
            None => {
                self.conditions.clear(NO_ROOM);
                return Ok(());
            }
        };

        let request = RoomRequest {
            agent: std::env::var("MESOS_SLAVE_ID").unwrap_or_default(),
            cpus: Resources::from_proto(&spec.resources)?.scalar("cpus").to_f64(),
            reserved_mib: allowance.reserved,
            min_mib,
        };
        let Some(room_mib) = self.room_search.find(request, ROOM_TIMEOUT).await else {
            self.report_no_room(used_mib, allowance, min_mib);
            return Ok(());
        };

        self.conditions.clear(NO_ROOM);
        self.known = None;
        Masters::new(self.environment)?.resize(&spec, room_mib.min(wanted_mib)).await
    }

    async fn read_limits(&mut self) -> anyhow::Result<(DriverSpec, Ceiling)> {
        if let Some((spec, ceiling, read_at)) = &self.known
            && read_at.elapsed() < REFRESH_INTERVAL
        {
            return Ok((spec.clone(), *ceiling));
        }

        let masters = Masters::new(self.environment)?;
        let driver = masters.read_driver().await?;
        anyhow::ensure!(driver.generation() == self.environment.generation, "this driver has been replaced");

        let spec = driver.spec.unwrap_or_default();
        let ceiling = Ceiling::find(self.job, &masters.read_agents_mib().await?);
        self.known = Some((spec.clone(), ceiling, Instant::now()));
        Ok((spec, ceiling))
    }

    fn report_ceiling(&self, used_mib: u64, ceiling: Ceiling) {
        // `--resources` can give a driver more than it could grow to.
        let reserved_mib = self.known.as_ref().map_or(0, |(spec, ..)| mem_mib(&spec.resources));
        let max_mib = ceiling.mib().max(reserved_mib);
        let percent = 100 * used_mib / max_mib.max(1);
        if percent < WARNING_PERCENT {
            return self.conditions.clear(MEMORY_LOW);
        }

        let bound = match ceiling {
            Ceiling::MaxMem(_) => "that `driver.max_mem` allows",
            Ceiling::LargestAgent(_) => "that the largest agent has room for",
        };
        // Rounding keeps the message from causing a write whenever it is checked.
        let message = format!(
            "the driver uses over {} % of the {max_mib} MiB {bound}, and the job stops if its state outgrows that",
            percent / 10 * 10
        );
        let remedy = format!("{}, or keep fewer windows and keys open", ceiling.remedy());
        self.conditions.raise(MEMORY_LOW, &message, &remedy);
    }

    fn report_no_room(&self, used_mib: u64, allowance: Allowance, min_mib: u64) {
        let Allowance { reserved, limit, .. } = allowance;
        let message = format!(
            "the driver uses over {} MiB; it has reserved {reserved} and its limit is {limit}, but finds no room for \
             at least {min_mib}",
            used_mib / 32 * 32
        );
        let remedy = format!(
            "if `tepui quota` shows the role {} near its limit, raise that; otherwise free memory on an agent, or add one",
            self.job.role
        );
        self.conditions.raise(NO_ROOM, &message, &remedy);
    }
}

/// Returns the anonymous memory of this process. The kernel can reclaim the rest.
fn read_used_mib() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? >> 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_asks_before_its_limit_and_reserves_what_it_keeps_using() {
        let burstable = Allowance { reserved: 32, limit: 768, ceiling: 4096 };
        let grown = Allowance { reserved: 3072, limit: 3072, ceiling: 4096 };
        let largest = Allowance { reserved: 4096, limit: 4096, ceiling: 4096 };

        for (allowance, used_mib, excess_seconds, expected) in [
            (burstable, 600, 59, None),
            (burstable, 640, 0, Some(Growth::Limit { min: 960, wanted: 1536 })),
            (burstable, 40, 60, Some(Growth::Reservation(64))),
            (burstable, 600, 60, Some(Growth::Reservation(768))),
            (grown, 2400, 0, None),
            (grown, 2500, 0, Some(Growth::Limit { min: 3840, wanted: 4096 })),
            (Allowance { ceiling: 3200, ..grown }, 2500, 0, None),
            (largest, 4100, 600, None),
        ] {
            let growth = allowance.plan_growth(used_mib, Duration::from_secs(excess_seconds), GROWTH_FACTOR);
            assert_eq!(growth, expected, "{used_mib} MiB of {allowance:?}");
        }
    }
}
