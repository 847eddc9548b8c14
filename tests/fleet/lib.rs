//! Simulated agents in a process of their own: real agent cores and real connections, one to each master, without processes, files or a
//! disk. `bench simulated-agents <first> <count> <secret file> <masters>` prints when all of them are registered in an epoch.
//!
//! Owns that they are as cheap as thousands in one process can be, as long as no master could tell the difference: what a host would do for
//! itself alone, beside its way back to a leader, is done later or once for all. Hardly anything of one agent is still in the processor's
//! caches at its next turn, so it has no queues and few turns: whoever hears something acts on it.
//!
//! ```text
//! a task for each connection (connection.rs) ─┬─► Simulated (agent.rs) ─► Talk (talk.rs) ─► requests on that connection
//! one alarm clock for all ────────────────────┘
//! ```

mod agent;
mod connection;
mod talk;

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use hyper::Uri;
use hyper::header::HeaderValue;
use tokio::sync::Mutex;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::Instant;

use self::agent::Simulated;

/// Calls that the masters of this build take in one request.
pub const TOGETHER: usize = 64;
/// Alarms ring up to this much late.
const TICK: Duration = Duration::from_millis(2);
/// So many ring before their agents' connections have a turn.
const ALARMS_AT_ONCE: usize = 16;

/// What all agents of a process share.
struct Fleet {
    masters: Vec<Address>,
    secret: HeaderValue,
    total: usize,
    /// How many are registered, by epoch.
    registered: RefCell<BTreeMap<u64, usize>>,
    /// With the places of their agents in this process.
    alarms: RefCell<BinaryHeap<Reverse<(Instant, usize)>>>,
}

/// Where one master is.
struct Address {
    host: String,
    link: Uri,
    /// Whoever holds it tries to reach that master.
    door: Mutex<()>,
}

impl Fleet {
    #[expect(clippy::print_stdout, reason = "what this process is for")]
    fn one_registered(&self, epoch: u64) {
        let mut registered = self.registered.borrow_mut();
        let count = registered.entry(epoch).or_default();
        *count += 1;
        for part in [10, 50, 99, 100] {
            if *count == (self.total * part).div_ceil(100) {
                println!("{part} {epoch}");
            }
        }
    }

    /// Takes an alarm that is due.
    fn due(&self) -> Option<(Instant, usize)> {
        let mut alarms = self.alarms.borrow_mut();
        alarms.peek().filter(|first| first.0.0 <= Instant::now())?;
        alarms.pop().map(|first| first.0)
    }

    /// Starts all agents, and rings their alarms for ever.
    async fn live(self: Rc<Self>, first: usize) {
        let (mut agents, mut connections) = (Vec::new(), JoinSet::new());
        loop {
            // The beginning is no storm: that is another benchmark.
            for place in (agents.len()..self.total).take(4) {
                let agent = Rc::new(RefCell::new(Simulated::new(self.clone(), first + place, place)));
                for master in 0..self.masters.len() {
                    connections.spawn_local(connection::keep(self.clone(), agent.clone(), master));
                }
                agents.push(agent);
            }
            if agents.is_empty() {
                return;
            }
            let mut rung = 0;
            while let Some((at, place)) = self.due() {
                agents[place].borrow_mut().ring(at);
                rung += 1;
                if rung % ALARMS_AT_ONCE == 0 {
                    tokio::task::yield_now().await;
                }
            }
            tokio::time::sleep(TICK).await;
        }
    }
}

/// One process of simulated agents.
pub fn simulated_agents(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let mut run = move || -> anyhow::Result<()> {
        let mut next = |what: &str| arguments.next().with_context(|| format!("an argument: {what}"));
        let (first, total): (usize, usize) = (next("first")?.parse()?, next("count")?.parse()?);
        let secret = std::fs::read_to_string(next("secret file")?)?.trim().parse()?;
        let address = |host: &str| {
            let link = format!("http://{host}/tepui/v1/agent").parse()?;
            Ok(Address { host: host.to_owned(), link, door: Mutex::default() })
        };
        let masters = next("masters")?.split(',').map(address).collect::<anyhow::Result<_>>()?;
        let fleet =
            Fleet { masters, secret, total, registered: RefCell::default(), alarms: RefCell::default() };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        LocalSet::new().block_on(&runtime, Rc::new(fleet).live(first));
        Ok(())
    };
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("simulated agents: {error:#}");
            ExitCode::FAILURE
        }
    }
}
