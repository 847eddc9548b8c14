//! Clock agreement: the pure rule by which a master derives the agreed time from the voters' clocks.
//!
//! Every clock is given by its origin, as defined in [`tepui_std_ext::clock`].

/// Clocks that are this close agree, and a change of this size is no step.
pub(super) const AGREEMENT_MS: u64 = 2_000;
/// A step of the majority counts once it has lasted this long.
const SETTLE_MS: i64 = 15_000;

/// What one round of measurements has found.
#[derive(Default)]
pub(super) struct ClockSurvey {
    pub(super) voters: usize,
    /// The clocks of the voters that responded.
    pub(super) origins_ms: Vec<i64>,
    /// The agreed times that other masters keep.
    pub(super) kept_origins_ms: Vec<i64>,
    /// The clocks of at least half of the agents still show the agreed time.
    pub(super) agents_confirm: bool,
}

impl ClockSurvey {
    fn is_kept_by_others(&self, origin_ms: i64) -> bool {
        !self.kept_origins_ms.is_empty()
            && self.kept_origins_ms.iter().all(|kept_ms| agree(*kept_ms, origin_ms))
    }
}

#[derive(Default)]
pub(super) struct ClockAgreement {
    origin_ms: Option<i64>,
    step: Option<PendingStep>,
}

#[derive(Clone, Copy)]
struct PendingStep {
    origin_ms: i64,
    since_uptime_ms: i64,
}

impl ClockAgreement {
    /// Returns the agreed origin, unless there has never been one.
    pub(super) fn update(&mut self, survey: &ClockSurvey, uptime_ms: i64) -> Option<i64> {
        let pending = self.step.take();
        let majority_ms = find_majority(&survey.origins_ms, survey.voters);

        match (self.origin_ms, majority_ms) {
            (None, _) => self.origin_ms = majority_ms.or(find_median(&survey.kept_origins_ms)),
            // The agreed time continues by elapsed time.
            (Some(_), None) => {}
            (Some(old_ms), Some(new_ms)) if agree(old_ms, new_ms) => self.origin_ms = Some(new_ms),
            // Only this master has lost time, as when its virtual machine was paused.
            (Some(_), Some(new_ms)) if survey.is_kept_by_others(new_ms) => self.origin_ms = Some(new_ms),
            // A single master has no other witnesses. Agents can only keep the time, and never move it.
            (Some(_), Some(_)) if survey.voters == 1 && survey.agents_confirm => {}
            (Some(_), Some(new_ms)) => match pending.filter(|step| agree(step.origin_ms, new_ms)) {
                Some(step) if uptime_ms - step.since_uptime_ms >= SETTLE_MS => self.origin_ms = Some(new_ms),
                Some(step) => self.step = Some(step),
                None => self.step = Some(PendingStep { origin_ms: new_ms, since_uptime_ms: uptime_ms }),
            },
        }
        self.origin_ms
    }
}

/// Returns the median, if more than half of `total` clocks agree with it.
pub(super) fn find_majority(clocks_ms: &[i64], total: usize) -> Option<i64> {
    let median_ms = find_median(clocks_ms)?;
    let agreeing = clocks_ms.iter().filter(|clock_ms| agree(**clock_ms, median_ms)).count();
    (agreeing > total / 2).then_some(median_ms)
}

pub(super) fn find_median(clocks_ms: &[i64]) -> Option<i64> {
    let mut sorted = clocks_ms.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}

fn agree(first_ms: i64, second_ms: i64) -> bool {
    first_ms.abs_diff(second_ms) <= AGREEMENT_MS
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    fn survey(voters: usize, origins_ms: &[i64]) -> ClockSurvey {
        ClockSurvey { voters, origins_ms: origins_ms.to_vec(), ..ClockSurvey::default() }
    }

    #[test]
    fn a_minority_never_moves_the_time() {
        for seed in 0..100 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let voters = rng.random_range(2..=7);
            let mut clocks = vec![0; voters];
            let mut agreement = ClockAgreement::default();
            agreement.update(&survey(voters, &clocks), 0);

            for round in 0..50 {
                clocks[rng.random_range(0..voters / 2)] = rng.random_range(-1..=1) * HOUR_MS;
                let mut heard = clocks.clone();
                heard.retain(|_| rng.random_bool(0.7));
                assert_eq!(
                    agreement.update(&survey(voters, &heard), round * SETTLE_MS),
                    Some(0),
                    "seed {seed}"
                );
            }
        }
    }

    #[test]
    fn a_step_of_the_majority_counts_once_it_has_lasted_and_can_be_taken_back() {
        let mut agreement = ClockAgreement::default();
        for (second, hours, agreed_hours) in
            [(0, 0, 0), (1, 9, 0), (9, 9, 0), (10, 0, 0), (20, 9, 0), (35, 9, 9), (36, 0, 9), (51, 0, 0)]
        {
            let survey = survey(3, &[0, hours * HOUR_MS, hours * HOUR_MS]);
            assert_eq!(
                agreement.update(&survey, second * 1000),
                Some(agreed_hours * HOUR_MS),
                "at {second} s"
            );
        }
    }

    #[test]
    fn a_master_that_starts_without_a_majority_of_clocks_takes_the_time_of_another() {
        let mut agreement = ClockAgreement::default();
        let mut survey = survey(3, &[HOUR_MS, 0]);
        assert_eq!(agreement.update(&survey, 0), None);

        survey.kept_origins_ms.push(0);
        assert_eq!(agreement.update(&survey, 1), Some(0));
    }

    #[test]
    fn a_single_master_follows_its_step_only_if_the_agents_do_not_contradict_it() {
        for (agents_confirm, agreed_ms) in [(true, 0), (false, HOUR_MS)] {
            let mut agreement = ClockAgreement::default();
            agreement.update(&survey(1, &[0]), 0);

            let stepped = ClockSurvey { agents_confirm, ..survey(1, &[HOUR_MS]) };
            agreement.update(&stepped, 0);
            assert_eq!(agreement.update(&stepped, SETTLE_MS), Some(agreed_ms));
        }
    }

    #[test]
    fn a_master_whose_uptime_stood_still_catches_up_at_once() {
        let mut agreement = ClockAgreement::default();
        agreement.update(&survey(3, &[0; 3]), 0);

        let resumed = ClockSurvey { kept_origins_ms: vec![HOUR_MS; 2], ..survey(3, &[HOUR_MS; 3]) };
        assert_eq!(agreement.update(&resumed, 1), Some(HOUR_MS));
    }
}
