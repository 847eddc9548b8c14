//! The restart flags of the engines' submit commands, and the policy that results from them.

use std::time::Duration;

use tepui_sdk::tepui::operator::Supervise;

use crate::args::{parse_duration, to_millis};
use crate::commands::work::submit::Policy;

const DEFAULT_MAX_RESTARTS: u32 = 10;
/// An engine takes so long to start that the masters' default of a minute would never stop a crash loop.
const DEFAULT_WINDOW: Duration = Duration::from_secs(30 * 60);
/// The most restarts that the masters accept.
const MAX_RESTARTS: u32 = 1000;
/// The longest window that the masters accept.
const ENDLESS_WINDOW: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Flags that decide when a driver is restarted.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RestartFlags {
    /// Restart the driver when it fails. The same as --policy on-failure, which is the default.
    #[arg(long, conflicts_with = "policy")]
    supervise: bool,
    /// When to restart the driver [default: on-failure].
    #[arg(long, value_enum)]
    policy: Option<Policy>,
    /// Maximum number of restarts per --within window, after which the driver fails [default: 10, or 0 with
    /// --wait for Spark].
    #[arg(long, value_name = "N")]
    max_restarts: Option<u32>,
    /// Length of the sliding window for --max-restarts [default: 30mins, or 365days with --wait for Spark].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    within: Option<Duration>,
    /// Initial delay before a restart. It doubles with each restart.
    #[arg(long, default_value = "200ms", value_parser = parse_duration, value_name = "DURATION")]
    backoff: Duration,
    /// Maximum delay before a restart.
    #[arg(long, default_value = "1mins", value_parser = parse_duration, value_name = "DURATION")]
    backoff_max: Duration,
    #[arg(skip)]
    attempts: Option<AttemptLimit>,
}

/// A limit from the engine's own settings.
#[derive(Clone, Copy, Debug)]
struct AttemptLimit {
    attempts: u32,
    window: Option<Duration>,
}

struct RestartBudget {
    max_restarts: u32,
    window: Duration,
}

impl RestartFlags {
    pub(super) fn limit_attempts(&mut self, attempts: u32, window: Option<Duration>) {
        self.attempts = Some(AttemptLimit { attempts, window });
    }

    pub(super) fn is_always(&self) -> bool {
        self.policy == Some(Policy::Always)
    }

    /// States the default policy, unless a flag or a setting has replaced it.
    pub(super) fn describe_default(&self, is_spark: bool, waits: bool) -> Option<&'static str> {
        let has_policy = self.supervise || self.policy.is_some();
        if has_policy || self.max_restarts.is_some() || self.within.is_some() || self.attempts.is_some() {
            return None;
        }

        match (is_spark, waits) {
            (true, true) => None,
            (true, false) => Some(
                "note: if the application fails, it runs again from the start, up to 10 times in any 30 minutes; to \
                 run it once, add --wait or --max-restarts 0",
            ),
            (false, _) => Some(
                "note: if the JobManager crashes, it is restarted up to 10 times in any 30 minutes; change that with \
                 --max-restarts",
            ),
        }
    }

    /// Returns the restart policy. Each flag takes precedence over the engine's setting, and both over `run_once`.
    pub(super) fn to_supervise(&self, run_once: bool) -> Supervise {
        let policy = self.policy.or(self.supervise.then_some(Policy::OnFailure));
        let implied = match self.attempts {
            // A flag that asks for restarts contradicts a setting that allows none.
            Some(limit) if limit.attempts > 1 || policy.is_none() => RestartBudget {
                max_restarts: limit.attempts.saturating_sub(1).min(MAX_RESTARTS),
                window: limit
                    .window
                    .filter(|window| window.as_millis() > 0)
                    .unwrap_or(ENDLESS_WINDOW)
                    .min(ENDLESS_WINDOW),
            },
            _ if !run_once => RestartBudget { max_restarts: DEFAULT_MAX_RESTARTS, window: DEFAULT_WINDOW },
            _ if policy.is_some() || self.within.is_some() => {
                RestartBudget { max_restarts: DEFAULT_MAX_RESTARTS, window: ENDLESS_WINDOW }
            }
            _ => RestartBudget { max_restarts: 0, window: ENDLESS_WINDOW },
        };

        Supervise {
            policy: policy.map(Policy::to_proto),
            max_restarts: Some(self.max_restarts.unwrap_or(implied.max_restarts)),
            within_ms: Some(to_millis(self.within.unwrap_or(implied.window))),
            backoff_initial_ms: Some(to_millis(self.backoff)),
            backoff_max_ms: Some(to_millis(self.backoff_max)),
            ..Supervise::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    const YEAR_MINUTES: u64 = 365 * 24 * 60;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        flags: RestartFlags,
    }

    fn parse(line: &str) -> RestartFlags {
        CommandLine::parse_from(std::iter::once("submit").chain(line.split_whitespace())).flags
    }

    #[test]
    fn flags_take_precedence_over_settings_and_settings_over_waiting() {
        let hour = Some(Duration::from_secs(3600));
        for (line, setting, run_once, expected) in [
            ("", None, false, (10, 30)),
            ("--max-restarts 2", None, false, (2, 30)),
            ("", None, true, (0, YEAR_MINUTES)),
            ("--max-restarts 2", None, true, (2, YEAR_MINUTES)),
            ("--supervise", None, true, (10, YEAR_MINUTES)),
            ("--within 5mins", None, true, (10, 5)),
            ("", Some((1, None)), false, (0, YEAR_MINUTES)),
            ("", Some((3, hour)), true, (2, 60)),
            ("--supervise", Some((3, None)), false, (2, YEAR_MINUTES)),
            ("--supervise", Some((1, None)), false, (10, 30)),
            ("--max-restarts 5 --within 5mins", Some((1, hour)), true, (5, 5)),
            ("", Some((u32::MAX, Some(Duration::MAX))), false, (1000, YEAR_MINUTES)),
        ] {
            let mut flags = parse(line);
            if let Some((attempts, window)) = setting {
                flags.limit_attempts(attempts, window);
            }
            let supervise = flags.to_supervise(run_once);
            assert_eq!(
                (supervise.max_restarts(), supervise.within_ms() / 60_000),
                expected,
                "{line} {setting:?}"
            );
        }
    }

    #[test]
    fn only_the_default_policy_is_stated() {
        assert!(parse("").describe_default(true, false).unwrap().contains("runs again"));
        assert!(parse("").describe_default(false, true).unwrap().contains("JobManager"));
        assert_eq!(parse("").describe_default(true, true), None);
        assert_eq!(parse("--policy never").describe_default(true, false), None);
    }
}
