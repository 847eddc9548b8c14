//! Supervision of a receiver's components: restart decisions, by kind of failure and the job's restart policy.
//!
//! | Failure | Action |
//! |---|---|
//! | bad record | not handled here; see `source.on_bad_record` |
//! | transient error, such as a lost connection or a full disk | restart with exponential backoff |
//! | permanent error, such as a forbidden port or an unavailable address | log an error and leave the component down |
//! | panic, or more restarts than the policy allows | the executor exits, and the driver launches a new one |

use std::collections::VecDeque;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{error, warn};

const WAIT_MIN_MS: u64 = 200;
const WAIT_MAX_MS: u64 = 10_000;

/// Limits how often components are restarted, and sets what happens after that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartPolicy {
    pub max_restarts: u64,
    /// The sliding window in which restarts are counted.
    pub within: Duration,
    pub on_exhausted: OnExhausted,
    pub strategy: Strategy,
}

/// What happens when the restart limit is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnExhausted {
    /// The executor exits. For a slot, the driver exits.
    Escalate,
    /// The component stays down. For a slot, the job stops.
    Stop,
}

/// Which components are restarted when one fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strategy {
    OneForOne,
    AllForOne,
}

/// Why a component stopped: a transient (`Passing`) or permanent (`Lasting`) error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Passing(String),
    Lasting(String),
}

impl Fault {
    pub(super) fn of(what: &str, error: &std::io::Error) -> Self {
        use std::io::ErrorKind::{AddrNotAvailable, NotFound, PermissionDenied};
        let text = format!("failed to {what}: {error}");
        match error.kind() {
            PermissionDenied | AddrNotAvailable | NotFound => Self::Lasting(text),
            _ => Self::Passing(text),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Directive {
    Restart { after_ms: u64 },
    Stop,
    Escalate,
}

/// Counts restarts in a sliding window.
#[derive(Debug)]
pub(crate) struct Intensity {
    policy: RestartPolicy,
    restarts: VecDeque<u64>,
}

impl Intensity {
    pub(crate) fn new(policy: RestartPolicy) -> Self {
        Self { policy, restarts: VecDeque::new() }
    }

    /// Decides how to handle a failure. `random`, in `[0, 1)`, adds up to 10% jitter to the backoff.
    pub(crate) fn decide(&mut self, now_ms: u64, fault: &Fault, random: f64) -> Directive {
        if matches!(fault, Fault::Lasting(_)) {
            return Directive::Stop;
        }
        let within = u64::try_from(self.policy.within.as_millis()).unwrap_or(u64::MAX);
        while self.restarts.front().is_some_and(|at| now_ms.saturating_sub(*at) >= within) {
            self.restarts.pop_front();
        }
        if self.restarts.len() as u64 >= self.policy.max_restarts {
            return match self.policy.on_exhausted {
                OnExhausted::Escalate => Directive::Escalate,
                OnExhausted::Stop => Directive::Stop,
            };
        }
        let doublings = u32::try_from(self.restarts.len()).unwrap_or(u32::MAX).min(6);
        let wait = (WAIT_MIN_MS << doublings).min(WAIT_MAX_MS);
        self.restarts.push_back(now_ms);
        Directive::Restart {
            after_ms: wait + Duration::from_millis(wait / 10).mul_f64(random).as_millis() as u64,
        }
    }
}

/// Starts a component.
pub(super) type Part = Box<dyn Fn() -> BoxFuture<'static, Fault> + Send + Sync>;

/// Keeps the components running and returns the reason to escalate. Calls `stopped` for each one that stays down.
pub(super) async fn supervise(
    policy: RestartPolicy,
    parts: Vec<(&'static str, Part)>,
    stopped: impl Fn(&str, &str),
) -> String {
    let began = Instant::now();
    let mut intensity = Intensity::new(policy);
    let mut running = JoinSet::new();
    let mut down = vec![false; parts.len()];
    let start = |running: &mut JoinSet<(usize, Fault)>, index: usize, after: Duration| {
        let part = parts[index].1();
        running.spawn(async move {
            tokio::time::sleep(after).await;
            (index, part.await)
        });
    };
    for index in 0..parts.len() {
        start(&mut running, index, Duration::ZERO);
    }
    loop {
        let Some(ended) = running.join_next().await else {
            // All components are down for good. The executor's slots are unaffected.
            return std::future::pending().await;
        };
        let (index, fault) = match ended {
            Ok(ended) => ended,
            Err(error) => return format!("a receiver component panicked: {error}"),
        };
        let name = parts[index].0;
        let (Fault::Passing(reason) | Fault::Lasting(reason)) = &fault;
        let now_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        match intensity.decide(now_ms, &fault, rand::random()) {
            Directive::Escalate => return format!("component `{name}` failed too often: {reason}"),
            Directive::Stop => {
                error!(part = name, reason, "receiver component stopped; fix the cause and restart the job");
                down[index] = true;
                stopped(name, reason);
            }
            Directive::Restart { after_ms } => {
                warn!(part = name, reason, after_ms, "restarting receiver component");
                let after = Duration::from_millis(after_ms);
                if policy.strategy == Strategy::AllForOne {
                    running.shutdown().await;
                    for other in (0..parts.len()).filter(|other| !down[*other]) {
                        start(&mut running, other, after);
                    }
                } else {
                    start(&mut running, index, after);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
    use std::sync::{Arc, Mutex};

    use super::*;

    const POLICY: RestartPolicy = RestartPolicy {
        max_restarts: 3,
        within: Duration::from_secs(60),
        on_exhausted: OnExhausted::Escalate,
        strategy: Strategy::OneForOne,
    };

    #[test]
    fn restarts_are_counted_in_a_sliding_window() {
        let mut intensity = Intensity::new(POLICY);
        let fault = Fault::Passing("x".into());
        for (now_ms, expected) in [
            (0, Directive::Restart { after_ms: 200 }),
            (10, Directive::Restart { after_ms: 400 }),
            (20, Directive::Restart { after_ms: 800 }),
            (59_999, Directive::Escalate),
            (60_000, Directive::Restart { after_ms: 800 }),
        ] {
            assert_eq!(intensity.decide(now_ms, &fault, 0.0), expected, "{now_ms}");
        }
        assert_eq!(intensity.decide(60_001, &Fault::Lasting("y".into()), 0.0), Directive::Stop);
        intensity.policy.on_exhausted = OnExhausted::Stop;
        assert_eq!(intensity.decide(60_002, &fault, 0.0), Directive::Stop);
    }

    /// Returns a component that counts its starts, fails with each of `faults` in turn, and then keeps running.
    fn part(starts: &Arc<AtomicU32>, faults: Vec<Fault>) -> Part {
        let starts = Arc::clone(starts);
        Box::new(move || {
            let fault = faults.get(starts.fetch_add(1, SeqCst) as usize).cloned();
            Box::pin(async move {
                match fault {
                    Some(fault) => fault,
                    None => std::future::pending().await,
                }
            })
        })
    }

    #[tokio::test]
    async fn transient_failures_restart_one_or_all_and_permanent_ones_stay_down() {
        let passing = || Fault::Passing("away".into());
        for (strategy, others) in [(Strategy::OneForOne, 1), (Strategy::AllForOne, 3)] {
            let (first, second, third) = (Arc::default(), Arc::default(), Arc::default());
            let parts = vec![
                ("first", part(&first, vec![passing(), passing()])),
                ("second", part(&second, Vec::new())),
                ("third", part(&third, vec![Fault::Lasting("permission denied".into()); 3])),
            ];
            let told = Mutex::new(Vec::new());
            let all = supervise(RestartPolicy { strategy, ..POLICY }, parts, |name, reason| {
                told.lock().unwrap().push(format!("{name}: {reason}"));
            });
            assert!(
                tokio::time::timeout(Duration::from_secs(3), all).await.is_err(),
                "supervision continues"
            );
            assert_eq!((first.load(SeqCst), second.load(SeqCst)), (3, others), "{strategy:?}");
            assert_eq!(*told.lock().unwrap(), ["third: permission denied"]);
        }
        let always = Arc::default();
        let parts = vec![("it", part(&always, vec![passing(); 9]))];
        let reason = supervise(POLICY, parts, |_, _| {}).await;
        assert!(reason.contains("too often") && reason.contains("away"), "{reason}");
        assert_eq!(always.load(SeqCst), 4);
    }
}
