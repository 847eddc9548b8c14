//! The section `[executors]`: their size, and their number, which is fixed or follows the load.

use super::{Job, Operator};
use crate::language::job::Source;
use crate::language::job::parse::section::Section;

/// Leaves room for a table that changes, with a million rows of 100 bytes.
const TABLE_EXECUTOR_MIB: u64 = 512;
/// What each process of a quiet stream reserves. It may use more.
pub(crate) const QUIET_CPUS: f64 = 0.05;
pub(crate) const QUIET_MEM_MIB: u64 = 32;
/// A driver runs slots only if `driver.max_mem` is this multiple of an executor's memory.
const DRIVER_TO_SLOT_MEMORY: u64 = 4;

#[derive(Clone, Debug)]
pub struct Executors {
    /// If the job file does not set it, this is the number that releases before 0.5.0 run.
    pub count: u32,
    pub cpus: f64,
    pub mem_mib: u64,
}

/// Which keys of `[executors]` a job file sets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExecutorSettings {
    has_count: bool,
    has_size: bool,
}

/// The bounds within which the number of a job's executors follows its load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExecutorRange {
    pub(crate) min: u32,
    pub(crate) max: u32,
}

impl Executors {
    pub(in crate::language::job) fn read(
        section: &mut Section<'_>,
        source: &Source,
        has_changing_table: bool,
    ) -> (Self, ExecutorSettings) {
        let has_count = section.has("count");
        let has_mem = section.has("mem");
        let has_size = has_mem || section.has("cpus") || has_changing_table;

        let copies = source.receiver().map_or(0, |receiver| receiver.copies);
        let count = section.optional_integer("count").unwrap_or(copies.max(2));
        if count < copies {
            section.report("count", format!("must be at least {copies}, the value of `source.copies`"));
        }

        let executors = Self {
            count: u32::try_from(count).unwrap_or(u32::MAX),
            cpus: section.number("cpus"),
            mem_mib: if has_changing_table && !has_mem {
                TABLE_EXECUTOR_MIB
            } else {
                section.mebibytes("mem")
            },
        };
        (executors, ExecutorSettings { has_count, has_size })
    }
}

impl Job {
    /// Returns `None` if the job has a fixed number of executors. More executors than slots would have no work.
    pub(crate) fn find_executor_range(&self) -> Option<ExecutorRange> {
        if self.executor_settings.has_count {
            return None;
        }

        let min = match self.source.receiver() {
            Some(receiver) => u32::try_from(receiver.copies).unwrap_or(u32::MAX),
            None => u32::from(!self.may_run_slots_in_driver()),
        };
        Some(ExecutorRange { min, max: self.slots.max(min) })
    }

    /// Gives the job the executors that it has under releases before 0.5.0.
    pub(crate) fn fix_executor_count(&mut self) {
        self.executor_settings.has_count = true;
    }

    /// Gives a job whose driver could run its slots an executor for them.
    pub(crate) fn keep_slots_out_of_driver(&mut self) {
        self.executor_settings.has_size |= self.count_standing_executors() == 0;
    }

    /// Returns how many executors the job has at least.
    pub(crate) fn count_standing_executors(&self) -> u32 {
        self.find_executor_range().map_or(self.executors.count, |range| range.min)
    }

    /// Returns the CPUs and the MiB that each of those reserves.
    pub(crate) fn find_standing_reservation(&self) -> (f64, u64) {
        let Executors { cpus, mem_mib, .. } = self.executors;
        if self.executor_settings.has_size || !self.reserves_little() {
            return (cpus, mem_mib);
        }

        // The memory that the user's code needs is unknown.
        (QUIET_CPUS, if self.runs_user_code() { mem_mib } else { QUIET_MEM_MIB })
    }

    /// Returns whether the job's permanent processes reserve only what a quiet stream needs. A run that ends with its
    /// input is never quiet.
    pub(crate) fn reserves_little(&self) -> bool {
        !self.executor_settings.has_count && !self.source.finite && self.source.until.is_none()
    }

    fn may_run_slots_in_driver(&self) -> bool {
        !self.runs_user_code()
            && !self.executor_settings.has_size
            && self.driver_max_mem_mib >= DRIVER_TO_SLOT_MEMORY * self.executors.mem_mib
    }

    fn runs_user_code(&self) -> bool {
        self.python.is_some() || self.operators.iter().any(|operator| matches!(operator, Operator::Call(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GENERATOR: &str = "source.kind = 'generator'";
    const HTTP: &str = "source = { kind = 'http', listen = '127.0.0.1:0', columns = [{ name = 'x' }] }";

    #[test]
    fn a_job_has_as_few_executors_as_its_guarantee_and_its_code_need() {
        let quiet = (QUIET_CPUS, QUIET_MEM_MIB);
        let call = "operators = [{ call = 'f', columns = { y = 'int' } }]";
        for (source, rest, range, reservation) in [
            (GENERATOR, "", Some((0, 4)), quiet),
            (GENERATOR, "slots = 9", Some((0, 9)), quiet),
            (GENERATOR, "source.records = 5", Some((0, 4)), (0.5, 128)),
            (GENERATOR, call, Some((1, 4)), (QUIET_CPUS, 128)),
            (GENERATOR, "executors.mem = 900", Some((1, 4)), (0.5, 900)),
            (GENERATOR, "driver.max_mem = 200", Some((1, 4)), quiet),
            (GENERATOR, "executors.count = 2", None, (0.5, 128)),
            (HTTP, "", Some((2, 4)), quiet),
            (HTTP, "slots = 1", Some((2, 2)), quiet),
        ] {
            let job =
                Job::from_toml_str(&format!("name = 'a'\nsink.kind = 'stdout'\n{source}\n{rest}")).unwrap();
            assert_eq!(job.find_executor_range().map(|range| (range.min, range.max)), range, "{rest}");
            assert_eq!(job.find_standing_reservation(), reservation, "{rest}");
        }
    }
}
