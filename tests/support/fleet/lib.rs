//! Simulated agent fleet for benchmarks, run in a separate process. The agents have real cores and a real connection to
//! each master, but no task processes, files or disk. `bench simulated-agents <first> <count> <secret file> <masters>`
//! prints a line when 10, 50, 99 and 100 percent of them have registered in an epoch.
//!
//! The agents are as cheap as possible, provided that no master can observe the difference. Host-local work that is not
//! part of re-registration is deferred or shared. An agent's state is rarely still in the CPU caches at its next turn,
//! so there are no queues and few turns: the task that receives an input also handles it.
//!
//! ```text
//! one task per connection (connection.rs) ─┬─► SimulatedAgent (agent.rs) ─► Session (session.rs) ─► requests
//! one shared timer queue ──────────────────┘
//! ```

mod agent;
mod connection;
mod session;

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

use self::agent::SimulatedAgent;

/// Maximum number of calls that this build's masters accept in one request.
pub const MAX_BATCH_CALLS: usize = 64;
/// Timer resolution: a timer fires up to this much late.
const TIMER_RESOLUTION: Duration = Duration::from_millis(2);
/// Number of timers to fire before yielding to the connections.
const TIMERS_PER_YIELD: usize = 16;

struct Fleet {
    masters: Vec<MasterAddress>,
    secret: HeaderValue,
    total: usize,
    /// Number of registered agents, by epoch.
    registered: RefCell<BTreeMap<u64, usize>>,
    /// Timer queue. Each entry has its agent's index in this process.
    timers: RefCell<BinaryHeap<Reverse<(Instant, usize)>>>,
}

struct MasterAddress {
    host: String,
    link: Uri,
    /// Held by the one agent that is trying to connect to this master.
    connect_lock: Mutex<()>,
}

impl Fleet {
    #[expect(clippy::print_stdout, reason = "the parent process reads the progress from stdout")]
    fn on_registered(&self, epoch: u64) {
        let mut registered = self.registered.borrow_mut();
        let count = registered.entry(epoch).or_default();
        *count += 1;
        for percent in [10, 50, 99, 100] {
            if *count == (self.total * percent).div_ceil(100) {
                println!("{percent} {epoch}");
            }
        }
    }

    fn pop_expired(&self) -> Option<(Instant, usize)> {
        let mut timers = self.timers.borrow_mut();
        timers.peek().filter(|first| first.0.0 <= Instant::now())?;
        timers.pop().map(|first| first.0)
    }

    /// Starts all agents and fires their timers forever.
    async fn run(self: Rc<Self>, first: usize) {
        let (mut agents, mut connections) = (Vec::new(), JoinSet::new());
        loop {
            // Start the agents gradually: a storm of initial registrations is not what this benchmark measures.
            for index in (agents.len()..self.total).take(4) {
                let agent = Rc::new(RefCell::new(SimulatedAgent::new(self.clone(), first + index, index)));
                for master in 0..self.masters.len() {
                    connections.spawn_local(connection::maintain(self.clone(), agent.clone(), master));
                }
                agents.push(agent);
            }
            if agents.is_empty() {
                return;
            }
            let mut fired = 0;
            while let Some((at, index)) = self.pop_expired() {
                agents[index].borrow_mut().on_timer(at);
                fired += 1;
                if fired % TIMERS_PER_YIELD == 0 {
                    tokio::task::yield_now().await;
                }
            }
            tokio::time::sleep(TIMER_RESOLUTION).await;
        }
    }
}

/// Entry point of a process of simulated agents.
pub fn simulated_agents(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let mut run = move || -> anyhow::Result<()> {
        let mut next = |what: &str| arguments.next().with_context(|| format!("missing argument: {what}"));
        let (first, total): (usize, usize) = (next("first")?.parse()?, next("count")?.parse()?);
        let secret = std::fs::read_to_string(next("secret file")?)?.trim().parse()?;
        let address = |host: &str| {
            let link = format!("http://{host}/tepui/v1/agent").parse()?;
            Ok(MasterAddress { host: host.to_owned(), link, connect_lock: Mutex::default() })
        };
        let masters = next("masters")?.split(',').map(address).collect::<anyhow::Result<_>>()?;
        let fleet =
            Fleet { masters, secret, total, registered: RefCell::default(), timers: RefCell::default() };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        LocalSet::new().block_on(&runtime, Rc::new(fleet).run(first));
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
