//! Read-only invariant monitor that polls the agents and masters throughout a campaign.
//!
//! No agent may use more resources than it has, according to either itself or the masters, and no agent's epoch may
//! decrease.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use serde_json::Value;
use tepui_proto::v1;
use tepui_sdk::operator::Client;
use tokio::task::JoinSet;

/// Polling interval.
const PAUSE: Duration = Duration::from_millis(250);
/// Comparison tolerance. Resource amounts have a resolution of one thousandth.
const LEAST: f64 = 0.000_5;

/// Observations so far.
#[derive(Debug, Default)]
pub(super) struct Seen {
    epochs: BTreeMap<String, u64>,
    pub(super) looks: u64,
    pub(super) violations: Vec<String>,
}

impl Seen {
    /// Checks the epoch that an agent reports.
    fn epoch(&mut self, agent: &str, epoch: u64) {
        let newest = self.epochs.entry(agent.to_owned()).or_default();
        if epoch < *newest {
            self.violations.push(format!("{agent} regressed from epoch {newest} to {epoch}"));
        }
        *newest = epoch;
        self.looks += 1;
    }

    /// Checks an agent's used resources against its total, as reported by `who`.
    fn amounts(&mut self, who: &str, total: &BTreeMap<String, f64>, used: &BTreeMap<String, f64>) {
        for (name, used) in used {
            let total = total.get(name).copied().unwrap_or_default();
            if *used > total + LEAST {
                self.violations.push(format!("{who}: {used} of {total} {name} are in use"));
            }
        }
        self.looks += 1;
    }
}

/// The monitor, which runs until it is dropped.
pub(super) struct Watch {
    seen: Arc<Mutex<Seen>>,
    _work: JoinSet<()>,
}

impl Watch {
    /// Starts the monitor.
    ///
    /// # Errors
    /// When the HTTP client cannot be created.
    pub(super) fn start(masters: Vec<String>, agents: Vec<String>) -> anyhow::Result<Self> {
        let seen = Arc::<Mutex<Seen>>::default();
        let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(1)).build()?;
        let operator = Client::new(masters)?.retry_timeout(Duration::from_secs(2));
        let mut work = JoinSet::new();
        let book = seen.clone();
        work.spawn(async move {
            loop {
                tokio::time::sleep(PAUSE).await;
                for agent in &agents {
                    look_at(&http, agent, &book).await;
                }
                if let Ok(answer) = operator.get_agents().await {
                    let mut seen = book.lock().unwrap_or_else(PoisonError::into_inner);
                    for agent in &answer.agents {
                        let id = agent
                            .agent_info
                            .as_ref()
                            .and_then(|info| info.id.as_ref())
                            .map_or("", |id| id.value());
                        let who = format!("agent {id} according to the leader");
                        let (total, used) = (sums(&agent.total_resources), sums(&agent.allocated_resources));
                        seen.amounts(&who, &total, &used);
                    }
                }
            }
        });
        Ok(Watch { seen, _work: work })
    }

    /// Returns the violations since the last call and the total number of checks.
    pub(super) fn take(&self) -> (Vec<String>, u64) {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        (std::mem::take(&mut seen.violations), seen.looks)
    }
}

/// Polls one agent. Skips it if it does not respond.
async fn look_at(http: &reqwest::Client, agent: &str, book: &Mutex<Seen>) {
    let get =
        async |path: &str| http.get(format!("http://{agent}{path}")).send().await.ok()?.text().await.ok();
    let (Some(metrics), Some(state)) = (get("/metrics").await, get("/metrics/snapshot").await) else {
        return;
    };
    let epoch = metrics.lines().find_map(|line| line.strip_prefix("tepui_agent_epoch ")?.parse::<f64>().ok());
    let numbers: Value = serde_json::from_str(&state).unwrap_or_default();
    let (mut total, mut used) = (BTreeMap::new(), BTreeMap::new());
    for name in ["cpus", "mem", "disk"] {
        let number = |kind: &str| numbers[format!("slave/{name}_{kind}")].as_f64();
        if let (Some(all), Some(part)) = (number("total"), number("used")) {
            total.insert(name.to_owned(), all);
            used.insert(name.to_owned(), part);
        }
    }
    let mut seen = book.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(epoch) = epoch {
        // Epochs are far below 2^53.
        seen.epoch(agent, epoch as u64);
    }
    seen.amounts(&format!("agent at {agent}"), &total, &used);
}

/// Sums scalar resources by name.
fn sums(resources: &[v1::Resource]) -> BTreeMap<String, f64> {
    let mut sums = BTreeMap::new();
    for resource in resources {
        if let Some(scalar) = &resource.scalar {
            *sums.entry(resource.name().to_owned()).or_insert(0.0) += scalar.value();
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    fn amounts(cpus: f64) -> BTreeMap<String, f64> {
        BTreeMap::from([("cpus".to_owned(), cpus)])
    }

    #[test]
    fn overcommitment_and_a_decreasing_epoch_are_found() {
        let mut seen = Seen::default();
        seen.amounts("a", &amounts(2.0), &amounts(2.0));
        seen.epoch("a", 3);
        seen.epoch("b", 1);
        seen.epoch("a", 3);
        assert_eq!((seen.violations.len(), seen.looks), (0, 4));
        seen.amounts("a", &amounts(2.0), &amounts(2.001));
        seen.amounts("a", &BTreeMap::new(), &amounts(0.1));
        seen.epoch("a", 2);
        assert_eq!(seen.violations.len(), 3, "{:?}", seen.violations);
    }
}
