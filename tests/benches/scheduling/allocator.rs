//! Allocator benchmarks (P1 to P3): the allocator in isolation, single-threaded, on the parameter grids of Mesos' own
//! allocator benchmarks.
//!
//! A cycle plans every agent that has free resources, in slices as large as the master's, and charges the allocations.

use std::time::Instant;

use tepui_proto::resources::Resources;
use tepui_proto::v1::framework_info::Capability;
use tepui_proto::v1::framework_info::capability::Type;
use tepui_proto::v1::{AgentInfo, FrameworkInfo};
use tepui_scheduler_core::allocator::{Allocation, Allocator, Amounts};
use tepui_scheduler_core::ids::{AgentId, FrameworkId};

use crate::{Figure, Settings};

const AGENT_RESOURCES: &str = "cpus:24;mem:4096;disk:4096;ports:[31000-32000]";
/// Work budget of one slice, the same as the master's.
const SLICE_BUDGET: usize = 80_000;
const CYCLES: usize = 15;
/// Longer than the pause after any review of the headroom pieces.
const REVIEW_INTERVAL_MS: usize = 1_000;
const TASK_EXITS: usize = 1_000;
/// Long enough that no decline filter expires during a run.
const FOREVER_MS: u64 = 1 << 40;

/// A cluster at one point of the parameter grid.
struct Bench {
    allocator: Allocator,
    agents: usize,
    frameworks: usize,
    roles: Vec<String>,
    held: Vec<Allocation>,
    /// Duration of the longest slice so far, in milliseconds.
    longest_ms: f64,
}

impl Bench {
    /// Puts all frameworks in one role or, with `own_roles`, each in its own.
    fn new(agents: usize, frameworks: usize, own_roles: bool) -> Bench {
        let mut allocator = Allocator::new(7);
        let resources = Resources::parse(AGENT_RESOURCES).unwrap_or_default().to_proto();
        let info = AgentInfo { resources, ..Default::default() };
        for agent in 0..agents {
            allocator.set_agent(&AgentId::from(format!("agent-{agent:05}")), &info);
        }
        let role = |number: usize| if own_roles { format!("role-{number:04}") } else { "role".to_owned() };
        let roles: Vec<String> = (0..frameworks).map(role).collect();
        for (number, role) in roles.iter().enumerate() {
            let info = FrameworkInfo {
                roles: vec![role.clone()],
                capabilities: vec![Capability { r#type: Some(Type::MultiRole as i32) }],
                ..Default::default()
            };
            allocator.set_framework(&framework(number), &info, &[], true);
        }
        Bench { allocator, agents, frameworks, roles, held: Vec::new(), longest_ms: 0.0 }
    }

    /// Sets every role's guarantee and limit to this multiple of one agent's resources.
    fn set_quotas(&mut self, agent_multiple: f64) {
        let milli = |units: f64| (units * agent_multiple * 1000.0) as u64;
        let amounts = Amounts::from([
            ("cpus".to_owned(), milli(24.0)),
            ("mem".to_owned(), milli(4096.0)),
            ("disk".to_owned(), milli(4096.0)),
        ]);
        for role in &self.roles {
            // Cannot fail: there is always room for the standard resource names.
            let _ = self.allocator.set_quota(role, &amounts, &amounts);
        }
    }

    /// Runs one allocation cycle and returns its duration in milliseconds.
    fn cycle(&mut self) -> f64 {
        let start = Instant::now();
        loop {
            let slice = Instant::now();
            let plan = self.allocator.plan(0, SLICE_BUDGET);
            self.longest_ms = self.longest_ms.max(slice.elapsed().as_secs_f64() * 1000.0);
            self.held.extend(plan.allocations);
            if !plan.has_more {
                return start.elapsed().as_secs_f64() * 1000.0;
            }
        }
    }

    /// Places the headroom pieces of all roles, as a master does over time. Returns the durations of further cycles,
    /// each with one review of the pieces.
    fn measure_with_pieces(&mut self, cycles: usize) -> Vec<f64> {
        let mut review_times_ms = (0..).step_by(REVIEW_INTERVAL_MS);
        for now_ms in review_times_ms.by_ref().take(self.roles.len()) {
            self.allocator.review_pieces(now_ms);
        }

        let mut durations = Vec::new();
        for now_ms in review_times_ms.take(cycles) {
            let start = Instant::now();
            self.allocator.review_pieces(now_ms);
            self.cycle();
            durations.push(start.elapsed().as_secs_f64() * 1000.0);
            self.recover_all(0);
        }
        durations
    }

    /// Recovers all allocations and, unless `refuse_ms` is zero, installs a decline filter of that duration for each.
    fn recover_all(&mut self, refuse_ms: u64) {
        for allocation in std::mem::take(&mut self.held) {
            self.allocator.recover(
                &allocation.framework,
                &allocation.role,
                &allocation.agent,
                &allocation.resources,
            );
            if refuse_ms > 0 {
                let until_ms = refuse_ms;
                self.allocator.add_decline_filter(
                    &allocation.framework,
                    &allocation.role,
                    &allocation.agent,
                    &allocation.resources,
                    until_ms,
                );
            }
        }
    }

    /// Marks every agent with free resources dirty without changing any state.
    fn touch_all(&mut self) {
        let (id, role) = (framework(0), self.roles[0].clone());
        self.allocator.suppress(&id, std::slice::from_ref(&role));
        self.allocator.revive(&id, &[role]);
    }

    fn name(&self) -> String {
        format!("{} agents, {} frameworks", self.agents, self.frameworks)
    }
}

fn framework(number: usize) -> FrameworkId {
    FrameworkId::from(format!("framework-{number:04}"))
}

/// A scenario that also runs in a separate process to measure its memory use.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Grid {
    OneRole,
    Declining,
    NoQuotas,
    SmallQuotas,
    LargeQuotas,
}

impl Grid {
    fn build(self, agents: usize, frameworks: usize) -> Bench {
        let own_roles = !matches!(self, Self::OneRole | Self::Declining);
        let mut bench = Bench::new(agents, frameworks, own_roles);
        match self {
            Self::SmallQuotas => bench.set_quotas(0.5),
            Self::LargeQuotas => bench.set_quotas(2.0),
            Self::OneRole | Self::Declining | Self::NoQuotas => {}
        }
        bench
    }

    fn refuse_ms(self) -> u64 {
        if self == Self::Declining { FOREVER_MS } else { 0 }
    }

    /// Measures the peak RSS of a separate process that runs all cycles.
    fn measure_peak(self, settings: &Settings, agents: usize, frameworks: usize, name: &str) -> Figure {
        let mut command = std::process::Command::new("/proc/self/exe");
        command.arg("allocator-peak").arg(format!("{self:?}"));
        command.args([agents, frameworks, cycles(settings)].map(|number| number.to_string()));
        let stdout = command.output().map(|output| output.stdout).unwrap_or_default();
        let peak = String::from_utf8_lossy(&stdout).trim().parse().unwrap_or(f64::NAN);
        let id = if matches!(self, Self::OneRole | Self::Declining) { "P1" } else { "P2" };
        Figure::of(id, &format!("peak memory, {name}"), "MB", "", vec![peak])
    }
}

/// Entry point of the process that `Grid::measure_peak` starts. Prints its peak RSS in megabytes.
#[expect(clippy::print_stdout, reason = "the parent process reads the result from stdout")]
pub fn peak(mut arguments: impl Iterator<Item = String>) -> std::process::ExitCode {
    let grids = [Grid::OneRole, Grid::Declining, Grid::NoQuotas, Grid::SmallQuotas, Grid::LargeQuotas];
    let name = arguments.next().unwrap_or_default();
    let grid = grids.into_iter().find(|grid| format!("{grid:?}") == name);
    let numbers: Vec<usize> = arguments.filter_map(|number| number.parse().ok()).collect();
    let (Some(grid), &[agents, frameworks, cycles]) = (grid, numbers.as_slice()) else {
        return std::process::ExitCode::from(2);
    };
    let mut bench = grid.build(agents, frameworks);
    for _ in 0..cycles {
        bench.cycle();
        bench.recover_all(grid.refuse_ms());
    }
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default();
    let kib: f64 = line.trim().trim_end_matches("kB").trim().parse().unwrap_or(f64::NAN);
    println!("{}", kib / 1024.0);
    std::process::ExitCode::SUCCESS
}

fn cycles(settings: &Settings) -> usize {
    if settings.short { 2 } else { CYCLES }
}

/// P1: one role, no filters.
pub(crate) fn full_cycles(settings: &Settings) -> Vec<Figure> {
    let grid: &[(usize, usize, &str)] = if settings.short {
        &[(1_000, 100, "")]
    } else {
        &[(1_000, 100, ""), (10_000, 1_000, ""), (20_000, 2_000, "<= 100"), (50_000, 6_000, "<= 500")]
    };
    let mut figures = Vec::new();
    for (agents, frameworks, target) in grid.iter().copied() {
        let start = Instant::now();
        let mut bench = Grid::OneRole.build(agents, frameworks);
        let built_ms = start.elapsed().as_secs_f64() * 1000.0;
        let mut samples = Vec::new();
        for _ in 0..cycles(settings) {
            samples.push(bench.cycle());
            assert_eq!(bench.held.len(), agents, "every agent must be allocated");
            bench.recover_all(0);
        }
        let (name, longest) = (bench.name(), bench.longest_ms);
        figures.push(Figure::of("P1", &format!("full cycle, {name}, one role"), "ms", target, samples));
        figures.push(Figure::of("P1", &format!("longest slice, {name}"), "ms", "<= 10", vec![longest]));
        figures.push(Figure::of("P1", &format!("adding them all, {name}"), "ms", "", vec![built_ms]));
        figures.push(Grid::OneRole.measure_peak(settings, agents, frameworks, &name));
    }
    let (agents, frameworks) = if settings.short { (1_000, 100) } else { (10_000, 1_000) };
    figures.extend(declining(settings, agents, frameworks));
    figures.push(suppressing(settings, agents, frameworks));
    figures
}

/// Every framework declines every offer indefinitely, so decline filters accumulate: one per agent per round.
fn declining(settings: &Settings, agents: usize, frameworks: usize) -> Vec<Figure> {
    let mut bench = Grid::Declining.build(agents, frameworks);
    let mut samples = Vec::new();
    for _ in 0..cycles(settings) {
        samples.push(bench.cycle());
        bench.recover_all(Grid::Declining.refuse_ms());
    }
    let what = format!("cycle while every offer is declined for good, {}", bench.name());
    let peak = Grid::Declining.measure_peak(settings, agents, frameworks, &what);
    vec![Figure::of("P1", &what, "ms", "", samples), peak]
}

/// An additional fraction of the frameworks suppresses offers after each cycle.
fn suppressing(settings: &Settings, agents: usize, frameworks: usize) -> Figure {
    let mut bench = Bench::new(agents, frameworks, false);
    let mut samples = Vec::new();
    let (rounds, mut next) = (cycles(settings), 0);
    for round in 0..rounds {
        samples.push(bench.cycle());
        bench.recover_all(0);
        let until = frameworks * (round + 1) / (rounds + 1);
        for number in next..until {
            let role = bench.roles[number].clone();
            bench.allocator.suppress(&framework(number), &[role]);
        }
        next = until;
    }
    Figure::of("P1", &format!("cycle while frameworks suppress, {}", bench.name()), "ms", "", samples)
}

/// P2: one role per framework, with no, small and large quotas.
pub(crate) fn quotas(settings: &Settings) -> Vec<Figure> {
    let size = if settings.short { 300 } else { 3_000 };
    let mut figures = Vec::new();
    let mut medians = Vec::new();
    let kinds = [
        ("no quotas", Grid::NoQuotas),
        ("small quotas", Grid::SmallQuotas),
        ("large quotas", Grid::LargeQuotas),
    ];
    for (kind, grid) in kinds {
        let mut bench = grid.build(size, size);
        let name = format!("{}, {size} roles, {kind}", bench.name());
        let (mut full, mut idle) = (Vec::new(), Vec::new());
        for _ in 0..cycles(settings) {
            full.push(bench.cycle());
            bench.touch_all();
            let before = bench.held.len();
            idle.push(bench.cycle());
            assert_eq!(bench.held.len(), before, "a cycle on a full allocation must place nothing");
            bench.recover_all(0);
        }
        let figure = Figure::of("P2", &format!("full cycle, {name}"), "ms", "<= 100", full);
        medians.push(figure.value);
        figures.push(figure);
        figures.push(Figure::of("P2", &format!("cycle that can place nothing, {name}"), "ms", "<= 5", idle));
        figures.push(Figure::of(
            "P2",
            &format!("longest slice, {name}"),
            "ms",
            "<= 10",
            vec![bench.longest_ms],
        ));
        figures.push(grid.measure_peak(settings, size, size, &name));
        if grid != Grid::NoQuotas {
            let durations = bench.measure_with_pieces(cycles(settings));
            figures.push(Figure::of(
                "P2",
                &format!("full cycle with headroom pieces, {name}"),
                "ms",
                "<= 100",
                durations,
            ));
        }
    }
    for (kind, median) in [("small", medians[1]), ("large", medians[2])] {
        let what = format!("full cycle with {kind} quotas to one without any");
        figures.push(Figure::of("P2", &what, "x", "", vec![median / medians[0]]));
    }
    figures
}

/// P3: time from a task's termination on a full cluster until its resources are offered again.
pub(crate) fn reoffer_latency(settings: &Settings) -> Vec<Figure> {
    let (agents, frameworks) = if settings.short { (1_000, 100) } else { (50_000, 6_000) };
    let mut bench = Bench::new(agents, frameworks, false);
    bench.cycle();
    let mut samples = Vec::new();
    for number in 0..if settings.short { 20 } else { TASK_EXITS } {
        let allocation = bench.held.swap_remove(number * 37 % bench.held.len());
        let start = Instant::now();
        bench.allocator.recover(
            &allocation.framework,
            &allocation.role,
            &allocation.agent,
            &allocation.resources,
        );
        bench.cycle();
        samples.push(start.elapsed().as_secs_f64() * 1000.0);
        assert_eq!(bench.held.len(), agents, "the agent must be offered again");
    }
    let what = format!("a task ends, its resources are offered again, {}", bench.name());
    vec![Figure::of("P3", &what, "ms", "<= 1", samples)]
}
