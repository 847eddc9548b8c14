//! What happens to a part of a receiver that fails, by the kind of its fault and the job's policy.
//!
//! | Fault | What happens |
//! |---|---|
//! | a record that does not fit | not here: `source.on_bad_record` |
//! | something that may pass: a connection, a disk that is full | it is started again, with growing waits |
//! | something that somebody has to mend: no right to the port, no such address | it stays down, and says so |
//! | a panic, or more restarts than the policy allows | the whole executor ends, and the driver launches another one |

use std::collections::VecDeque;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{error, warn};

const WAIT_MIN_MS: u64 = 200;
const WAIT_MAX_MS: u64 = 10_000;

/// How often parts may be started again, and what follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartPolicy {
    pub max_restarts: u64,
    /// The time in which these count.
    pub within: Duration,
    pub on_exhausted: OnExhausted,
    pub strategy: Strategy,
}

/// What follows when all restarts are used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnExhausted {
    /// The executor ends; for a slot, the driver.
    Escalate,
    /// The part stays down; for a slot, the job.
    Stop,
}

/// Who is started again when one part fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strategy {
    OneForOne,
    AllForOne,
}

/// Why a part has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Passing(String),
    Lasting(String),
}

impl Fault {
    pub(super) fn of(what: &str, error: &std::io::Error) -> Self {
        use std::io::ErrorKind::{AddrNotAvailable, NotFound, PermissionDenied};
        let text = format!("{what}: {error}");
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

/// Counts restarts in a window that slides.
#[derive(Debug)]
pub(crate) struct Intensity {
    policy: RestartPolicy,
    restarts: VecDeque<u64>,
}

impl Intensity {
    pub(crate) fn new(policy: RestartPolicy) -> Self {
        Self { policy, restarts: VecDeque::new() }
    }

    /// Decides; `random` in `[0, 1)` spreads the waits by a tenth.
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

/// Starts a part.
pub(super) type Part = Box<dyn Fn() -> BoxFuture<'static, Fault> + Send + Sync>;

/// Keeps the parts running; returns why all of them have to end. `stopped` hears of each that stays down.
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
            // Those that are down stay down; the executor's slots are not concerned.
            return std::future::pending().await;
        };
        let (index, fault) = match ended {
            Ok(ended) => ended,
            Err(error) => return format!("a part of the receiver panicked: {error}"),
        };
        let name = parts[index].0;
        let (Fault::Passing(reason) | Fault::Lasting(reason)) = &fault;
        let now_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        match intensity.decide(now_ms, &fault, rand::random()) {
            Directive::Escalate => return format!("{name} has failed too often: {reason}"),
            Directive::Stop => {
                error!(
                    part = name,
                    reason, "it stays down until somebody mends this and starts the job again"
                );
                down[index] = true;
                stopped(name, reason);
            }
            Directive::Restart { after_ms } => {
                warn!(part = name, reason, after_ms, "it is started again");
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
    fn restarts_count_in_a_window_that_slides() {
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

    /// Counts how often it is started; each start but the last ends with a fault, the last one goes on.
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
    async fn one_or_all_are_started_again_and_what_lasts_stays_down() {
        let passing = || Fault::Passing("away".into());
        for (strategy, others) in [(Strategy::OneForOne, 1), (Strategy::AllForOne, 3)] {
            let (first, second, third) = (Arc::default(), Arc::default(), Arc::default());
            let parts = vec![
                ("first", part(&first, vec![passing(), passing()])),
                ("second", part(&second, Vec::new())),
                ("third", part(&third, vec![Fault::Lasting("no right".into()); 3])),
            ];
            let told = Mutex::new(Vec::new());
            let all = supervise(RestartPolicy { strategy, ..POLICY }, parts, |name, reason| {
                told.lock().unwrap().push(format!("{name}: {reason}"));
            });
            assert!(tokio::time::timeout(Duration::from_secs(3), all).await.is_err(), "it goes on");
            assert_eq!((first.load(SeqCst), second.load(SeqCst)), (3, others), "{strategy:?}");
            assert_eq!(*told.lock().unwrap(), ["third: no right"]);
        }
        let always = Arc::default();
        let parts = vec![("it", part(&always, vec![passing(); 9]))];
        let reason = supervise(POLICY, parts, |_, _| {}).await;
        assert!(reason.contains("too often") && reason.contains("away"), "{reason}");
        assert_eq!(always.load(SeqCst), 4);
    }
}
