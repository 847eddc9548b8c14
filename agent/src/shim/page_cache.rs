//! Samples the page cache of a command that may exceed its memory request.
//!
//! The kernel's peak usage includes the cache, which is no fault of the command. It cannot be read after a kill for the
//! host's memory, because the kernel drops caches before it kills.

use std::fs;
use std::time::{Duration, Instant};

use super::oom::find_limit;
use crate::kernel_files::{find_number, sum_unreclaimable};
use crate::runtime_dir::records::ExceededLimitRecord;
use crate::runtime_dir::spec::MemoryCgroup;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval grows to this while a command stays far below its request, as the many processes of quiet streams do.
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(8);

pub(super) struct CacheSampler<'a> {
    cgroup: &'a MemoryCgroup,
    sample_at: Option<Instant>,
    interval: Duration,
    peak_cache_bytes: u64,
    peak_unreclaimable_bytes: u64,
}

impl<'a> CacheSampler<'a> {
    pub(super) fn new(cgroup: &'a MemoryCgroup, now: Instant) -> Self {
        Self {
            cgroup,
            sample_at: Some(now + SAMPLE_INTERVAL),
            interval: SAMPLE_INTERVAL,
            peak_cache_bytes: 0,
            peak_unreclaimable_bytes: 0,
        }
    }

    pub(super) fn next_poll_at(&self) -> Option<Instant> {
        self.sample_at
    }

    /// Takes a sample if one is due.
    pub(super) fn poll(&mut self, now: Instant) {
        if self.sample_at.is_none_or(|at| now < at) {
            return;
        }

        let (dir, limit_bytes) = find_limit(self.cgroup);
        if self.cgroup.request_bytes.is_some_and(|request_bytes| limit_bytes <= request_bytes) {
            self.sample_at = None;
            return;
        }

        let cache_keys = if self.cgroup.unified {
            ["active_file", "inactive_file"]
        } else {
            ["total_active_file", "total_inactive_file"]
        };
        let stat = fs::read_to_string(dir.join("memory.stat")).unwrap_or_default();
        let cache_bytes: u64 = cache_keys.into_iter().filter_map(|key| find_number(&stat, key)).sum();
        let unreclaimable_bytes = sum_unreclaimable(&stat);

        self.peak_cache_bytes = self.peak_cache_bytes.max(cache_bytes);
        self.peak_unreclaimable_bytes = self.peak_unreclaimable_bytes.max(unreclaimable_bytes);

        let is_small = cache_bytes + unreclaimable_bytes < self.cgroup.request_bytes.unwrap_or(0) / 4;
        self.interval = if is_small { (2 * self.interval).min(MAX_SAMPLE_INTERVAL) } else { SAMPLE_INTERVAL };
        self.sample_at = Some(now + self.interval);
    }

    /// Takes the cache out of the usage of a command that the kernel has killed for its host's memory.
    pub(super) fn discount(&self, mut kill: ExceededLimitRecord) -> ExceededLimitRecord {
        if kill.shortage.is_some() {
            // The command may have leaked only after its cache was at its largest.
            let without_cache = kill.used_bytes.saturating_sub(self.peak_cache_bytes);
            kill.used_bytes = without_cache.max(self.peak_unreclaimable_bytes);
        }
        kill
    }
}

#[cfg(test)]
mod tests {
    use tepui_agent_core::{ExceededLimit, LimitedResource};

    use super::*;
    use crate::runtime_dir::records::HostResource;

    #[test]
    fn a_command_far_below_its_request_is_sampled_less_often() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("memory.max"), "4000\n").unwrap();
        let cgroup =
            MemoryCgroup { dir: dir.path().display().to_string(), unified: true, request_bytes: Some(1000) };
        let mut sampler = CacheSampler::new(&cgroup, Instant::now());

        let seconds = [100, 100, 100, 100, 500].map(|cached| {
            fs::write(dir.path().join("memory.stat"), format!("active_file {cached}\n")).unwrap();
            let now = sampler.next_poll_at().unwrap();
            sampler.poll(now);
            (sampler.next_poll_at().unwrap() - now).as_secs()
        });
        assert_eq!(seconds, [2, 4, 8, 8, 1]);
    }

    #[test]
    fn a_cache_that_the_kernel_has_dropped_does_not_count_against_the_request() {
        for (unified, limit_file, prefix) in
            [(true, "memory.max", ""), (false, "memory.limit_in_bytes", "total_")]
        {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join(limit_file), "4000\n").unwrap();
            let cgroup =
                MemoryCgroup { dir: dir.path().display().to_string(), unified, request_bytes: Some(1000) };

            let mut sampler = CacheSampler::new(&cgroup, Instant::now());
            for cached in [1500, 0] {
                let stat = format!("{prefix}inactive_file {cached}\n{prefix}active_file 500\n");
                fs::write(dir.path().join("memory.stat"), stat).unwrap();
                sampler.poll(sampler.next_poll_at().unwrap());
            }

            let judge = |shortage, used_bytes| {
                let kill =
                    ExceededLimitRecord { shortage, used_bytes, allowed_bytes: 1000, ..Default::default() };
                let exceeded = ExceededLimit::from(sampler.discount(kill));
                (exceeded.resource, exceeded.used_bytes)
            };
            assert_eq!(judge(Some(HostResource::Memory), 2100), (LimitedResource::HostOutOfMemory, 100));
            assert_eq!(judge(Some(HostResource::Memory), 3500), (LimitedResource::HostMemory, 1500));
            assert_eq!(judge(None, 4000), (LimitedResource::Memory, 4000));

            fs::write(dir.path().join("memory.stat"), "anon 1800\ntotal_rss 1800\n").unwrap();
            sampler.poll(sampler.next_poll_at().unwrap());
            let kill = ExceededLimitRecord {
                shortage: Some(HostResource::Memory),
                used_bytes: 2100,
                ..Default::default()
            };
            assert_eq!(sampler.discount(kill).used_bytes, 1800, "a later leak counts in full");

            fs::write(dir.path().join(limit_file), "1000\n").unwrap();
            sampler.poll(sampler.next_poll_at().unwrap());
            assert_eq!(sampler.next_poll_at(), None, "it cannot exceed its request");
        }
    }
}
