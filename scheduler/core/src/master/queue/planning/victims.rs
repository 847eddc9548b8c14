//! Chooses the tasks to evict for a demand.
//!
//! Room is made for one task at a time, on the site where that costs the least. At the end, every victim that the
//! others make unnecessary is spared. Tasks that are already leaving count as gone.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tepui_proto::resources::Resources;
use tepui_proto::role::top_level;
use tepui_proto::sharing::{TaskTraits, Workload};
use tepui_proto::tepui::sharing::preemption::Cause;

use super::candidate::Candidate;
use super::occupants::{Ending, TaskFacts};
use super::survey::{MATCH_COST, Placement, Survey};
use crate::allocator::{Quantities, QuotaOutlook, Share};
use crate::ids::{AgentId, FrameworkId, TaskKey};
use crate::master::queue::demand::Claim;

/// To spare a victim, a task may move to the sites of this many of the victims that were chosen for a quota.
const MAX_RELOCATION_GROUPS: usize = 16;

pub(super) struct Eviction {
    /// Each placement with the unreserved scalars that it will take.
    pub(super) placements: Vec<(Placement, Quantities)>,
    pub(super) victims: Vec<Arc<TaskFacts>>,
}

/// Who goes first: batch tasks, of the role with the largest share, with the lowest priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_service: bool,
    shares: Reverse<(Share, Share)>,
    priority: u32,
}

/// Tasks that are evicted together: a gang, a task group, or a single task.
struct Group {
    members: Vec<Arc<TaskFacts>>,
    rank: Rank,
    /// The time that the members have run, which their eviction wastes.
    lost_ms: u64,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum GroupKey {
    Gang(FrameworkId, String),
    TaskGroup(AgentId, u64),
    Task(TaskKey),
}

impl GroupKey {
    fn of(task: &TaskFacts) -> Self {
        match (&task.traits.gang, task.row.group_seq) {
            (Some(gang), _) => Self::Gang(task.row.key.framework.clone(), gang.clone()),
            (None, 0) => Self::Task(task.row.key.clone()),
            (None, group_seq) => Self::TaskGroup(task.row.agent.clone(), group_seq),
        }
    }
}

/// The cost of some evictions: the highest rank among them, the number of tasks, and the time that they have run.
type Cost = (Option<Rank>, usize, u64);

struct Selection<'s, 'a> {
    survey: &'s mut Survey<'a>,
    demand: &'s Candidate<'a>,
    /// The groups that may be evicted, in the order in which they are chosen.
    groups: Vec<Group>,
    /// For each site: what it has once the leaving tasks are gone, and the groups with a member there.
    sites: BTreeMap<usize, (Resources, Vec<usize>)>,
    chosen: BTreeSet<usize>,
    /// The groups that were chosen for a quota, and not for their room.
    for_quota: Vec<usize>,
    /// Quotas without the chosen groups.
    quotas: QuotaOutlook<'a>,
    /// What other roles' idle guarantees lack already. The victims need only keep that from growing.
    deficit: Quantities,
    /// Number of the demand's tasks on each site.
    placed: BTreeMap<usize, u32>,
}

/// Makes room for up to `wanted` tasks, or for the whole of a gang, on the sites of `window`. Without `may_evict`, it
/// only counts on the tasks that are already leaving.
pub(super) fn find_victims<'a>(
    survey: &mut Survey<'a>,
    demand: &Candidate<'a>,
    window: &[usize],
    wanted: u32,
    cause: Cause,
    may_evict: bool,
) -> Option<Eviction> {
    let groups = if may_evict { list_groups(survey, demand, window, cause) } else { Vec::new() };
    if groups.is_empty() && survey.leaving.is_empty() {
        return None;
    }

    let mut selection = Selection::new(survey, demand, window, groups);
    selection.place_tasks(wanted);
    let placed: u32 = selection.placed.values().sum();
    if placed < demand.unit() || !selection.satisfy_quotas() {
        return None;
    }

    if !mutant!("evicts-needlessly") {
        selection.spare_needless();
    }
    Some(selection.finish())
}

/// Lists the groups that have a member on these sites and may be evicted for this cause, in the order of eviction.
fn list_groups(
    survey: &mut Survey<'_>,
    demand: &Candidate<'_>,
    window: &[usize],
    cause: Cause,
) -> Vec<Group> {
    let cx = survey.cx;
    let may_evict = |task: &TaskFacts| {
        let is_service = task.traits.workload == Workload::Service;
        let suits_cause = match cause {
            Cause::Guarantee => top_level(&task.role) != top_level(demand.spec.role()),
            // Evicting one service for another would only move the outage.
            Cause::Replacement => !is_service,
            Cause::Priority | Cause::Unknown => {
                !is_service
                    && task.row.key.framework == demand.key.framework
                    && task.traits.priority < demand.spec.priority
            }
        };
        suits_cause && !task.row.kill_requested && task.is_preemptible(&cx.registry)
    };

    let mut agents: BTreeSet<AgentId> = BTreeSet::new();
    let mut keys = BTreeSet::new();
    for site in window {
        let agent = survey.sites[*site].agent.id();
        let tasks = survey.tasks_on(agent);
        survey.cost += MATCH_COST * (tasks.len() + 1);
        for task in &tasks {
            if may_evict(task) {
                agents.insert(task.row.agent.clone());
                keys.insert(GroupKey::of(task));
            }
        }
    }
    add_gang_agents(survey, &mut keys, &mut agents);

    let mut members: BTreeMap<GroupKey, Vec<Arc<TaskFacts>>> = BTreeMap::new();
    for agent in &agents {
        for task in survey.tasks_on(agent) {
            let key = GroupKey::of(&task);
            if keys.contains(&key) && !survey.leaving.contains(&task.row.key) {
                members.entry(key).or_default().push(task);
            }
        }
    }

    let evictable = members.into_values().filter(|members| members.iter().all(|task| may_evict(task)));
    let mut groups: Vec<Group> = evictable.filter_map(|members| Group::new(survey, members)).collect();
    groups.sort_by_key(|group| (group.rank, group.members.len(), group.lost_ms));
    groups
}

/// Adds the agents on which other members of the gangs may run, and drops the gangs that are still being launched.
fn add_gang_agents(survey: &mut Survey<'_>, keys: &mut BTreeSet<GroupKey>, agents: &mut BTreeSet<AgentId>) {
    let cx = survey.cx;
    let frameworks: BTreeSet<FrameworkId> = keys
        .iter()
        .filter_map(|key| match key {
            GroupKey::Gang(framework, _) => Some(framework.clone()),
            GroupKey::TaskGroup(..) | GroupKey::Task(_) => None,
        })
        .collect();

    for framework in frameworks {
        for key in cx.registry.tasks_of(&framework) {
            survey.cost += MATCH_COST;
            agents.extend(cx.registry.tasks.get(&key).map(|row| row.agent.clone()));
        }

        let launches = cx.proposals.launches().filter(|launch| launch.framework == framework);
        for task in launches.flat_map(|launch| &launch.tasks) {
            if let Some(gang) = TaskTraits::from_labels(task.info.labels.as_ref()).gang {
                keys.remove(&GroupKey::Gang(framework.clone(), gang));
            }
        }
    }
}

impl Group {
    fn new(survey: &Survey<'_>, members: Vec<Arc<TaskFacts>>) -> Option<Self> {
        let rank_of = |task: &Arc<TaskFacts>| Rank {
            is_service: task.traits.workload == Workload::Service,
            shares: Reverse(survey.cx.allocator.role_shares(&task.role)),
            priority: task.traits.priority,
        };
        let age_of = |task: &Arc<TaskFacts>| {
            task.started_ms.map_or(0, |started_ms| survey.now_ms.saturating_sub_signed(started_ms))
        };

        let rank = members.iter().map(rank_of).max()?;
        let lost_ms = members.iter().map(age_of).fold(0, u64::saturating_add);
        Some(Self { members, rank, lost_ms })
    }
}

impl<'s, 'a> Selection<'s, 'a> {
    fn new(
        survey: &'s mut Survey<'a>,
        demand: &'s Candidate<'a>,
        window: &[usize],
        groups: Vec<Group>,
    ) -> Self {
        let mut sites = BTreeMap::new();
        for site in window {
            // Waiting claims keep what they have, but do not get the victims' room.
            let pool = survey.pool_after(*site, |ending| ending == Ending::Leaving);
            sites.insert(*site, (survey.sites[*site].room(pool, Claim::is_waiting), Vec::new()));
        }

        for (index, group) in groups.iter().enumerate() {
            for site in group.members.iter().filter_map(|task| survey.find_site(&task.row.agent)) {
                if let Some((_, present)) = sites.get_mut(&site)
                    && present.last() != Some(&index)
                {
                    present.push(index);
                }
            }
        }

        let quotas = survey.quotas_later.clone();
        // Earlier claims of this pass may have added to it, and this demand does not pay for those.
        let deficit = survey.quotas_now.deficit().at_least(&quotas.deficit());
        Self {
            survey,
            demand,
            groups,
            sites,
            chosen: BTreeSet::new(),
            for_quota: Vec::new(),
            quotas,
            deficit,
            placed: BTreeMap::new(),
        }
    }

    /// Places up to `wanted` tasks, each on the cheapest site.
    fn place_tasks(&mut self, wanted: u32) {
        let window: Vec<usize> = self.sites.keys().copied().collect();
        let mut cheapest: BTreeSet<(Cost, usize)> = BTreeSet::new();
        for site in window {
            cheapest.extend(self.find_groups_for(site).map(|groups| (self.cost_of(&groups), site)));
        }

        let mut missing = wanted;
        while missing > 0
            && let Some((known_cost, site)) = cheapest.pop_first()
        {
            // The choices made on other sites may have used up what a role can spare.
            let Some(groups) = self.find_groups_for(site) else { continue };
            let cost = self.cost_of(&groups);
            if cost > known_cost {
                cheapest.insert((cost, site));
                continue;
            }

            let mut changed = BTreeSet::from([site]);
            for group in groups {
                self.choose(group);
                changed.extend(self.list_sites_of(group));
            }
            *self.placed.entry(site).or_default() += 1;
            if !self.demand.spec.is_gang && !self.satisfy_quotas() {
                self.unplace(site);
                return;
            }

            missing -= 1;
            for site in changed {
                cheapest.extend(self.find_groups_for(site).map(|groups| (self.cost_of(&groups), site)));
            }
        }
    }

    fn unplace(&mut self, site: usize) {
        match self.placed.get_mut(&site) {
            Some(tasks) if *tasks > 1 => *tasks -= 1,
            _ => _ = self.placed.remove(&site),
        }
    }

    /// Returns the further groups to evict so that one more task fits on the site.
    fn find_groups_for(&mut self, site: usize) -> Option<Vec<usize>> {
        let tasks = self.placed.get(&site).copied().unwrap_or(0) + 1;
        let (_, present) = self.sites.get(&site)?;
        let mut candidates = present.clone().into_iter();
        let mut quotas = self.quotas.clone();

        let mut extra = Vec::new();
        while !self.fits(site, tasks, &extra) {
            let group =
                candidates.find(|group| !self.chosen.contains(group) && self.can_spare(&quotas, *group))?;
            self.release(&mut quotas, group);
            extra.push(group);
        }

        if !mutant!("evicts-needlessly") {
            for position in (0..extra.len()).rev() {
                let group = extra.remove(position);
                if !self.fits(site, tasks, &extra) {
                    extra.insert(position, group);
                }
            }
        }
        Some(extra)
    }

    fn fits(&mut self, site: usize, tasks: u32, extra: &[usize]) -> bool {
        let room = self.room_on(site, extra);
        self.demand.count_in(&self.survey.sites[site], &room) >= tasks
    }

    /// Returns the room on a site without the chosen groups and `extra`.
    fn room_on(&mut self, index: usize, extra: &[usize]) -> Resources {
        let Some((pool, present)) = self.sites.get(&index) else { return Resources::new() };
        let site = &self.survey.sites[index];

        let mut pool = pool.clone();
        self.survey.cost += MATCH_COST * (1 + present.len() / 8);
        for group in present.iter().filter(|group| self.chosen.contains(group) || extra.contains(group)) {
            for task in self.groups[*group].members.iter().filter(|task| task.row.agent == *site.agent.id()) {
                self.survey.cost += MATCH_COST;
                pool += &task.resources;
            }
        }
        site.room(pool, |claim| !claim.is_waiting())
    }

    /// Returns whether the group's roles keep their guarantees without it. What a role frees for itself stays with it.
    fn can_spare(&self, quotas: &QuotaOutlook<'a>, group: usize) -> bool {
        let own_role = top_level(self.demand.spec.role());
        let mut by_role: BTreeMap<&str, Quantities> = BTreeMap::new();
        for task in &self.groups[group].members {
            let amounts = by_role.entry(top_level(&task.role)).or_default();
            *amounts = amounts.plus(&self.survey.cx.allocator.measure_unreserved(&task.resources));
        }

        let keeps_guarantee =
            |(role, amounts): (&&str, &Quantities)| *role == own_role || quotas.can_spare(role, amounts);
        by_role.iter().all(keeps_guarantee) || mutant!("evicts-below-guarantee")
    }

    fn release(&self, quotas: &mut QuotaOutlook<'a>, group: usize) {
        for task in &self.groups[group].members {
            quotas.release(&task.role, &self.survey.cx.allocator.measure_unreserved(&task.resources));
        }
    }

    fn choose(&mut self, group: usize) {
        let mut quotas = self.quotas.clone();
        self.release(&mut quotas, group);
        self.quotas = quotas;
        self.chosen.insert(group);
    }

    fn cost_of(&self, groups: &[usize]) -> Cost {
        let groups = || groups.iter().map(|group| &self.groups[*group]);
        let tasks = groups().map(|group| group.members.len()).sum();
        (
            groups().map(|group| group.rank).max(),
            tasks,
            groups().map(|group| group.lost_ms).fold(0, u64::saturating_add),
        )
    }

    fn list_sites_of(&self, group: usize) -> Vec<usize> {
        let sites =
            self.groups[group].members.iter().filter_map(|task| self.survey.find_site(&task.row.agent));
        sites.filter(|site| self.sites.contains_key(site)).collect()
    }

    /// Chooses further groups, on any site, until quotas allow the placed tasks. Returns whether they then do.
    fn satisfy_quotas(&mut self) -> bool {
        if !self.survey.has_quotas() {
            return true;
        }

        let amounts = self.measure_placed();
        let role = self.demand.spec.role();
        let mut candidates = 0..self.groups.len();
        while let Some(obstacle) = self.quotas.find_obstacle(role, &amounts, &self.deficit) {
            let helps = |group: &usize| {
                let mut members = self.groups[*group].members.iter();
                !self.chosen.contains(group)
                    && members.any(|task| obstacle.is_eased_by(&task.role, role))
                    && self.can_spare(&self.quotas, *group)
            };
            let Some(group) = candidates.find(helps) else { return false };
            self.choose(group);
            self.for_quota.push(group);
        }
        true
    }

    fn list_placements(&mut self) -> Vec<(Placement, Quantities)> {
        let mut placements = Vec::new();
        for (site, tasks) in self.placed.clone() {
            let room = self.room_on(site, &[]);
            placements.push((Placement { site, tasks }, self.demand.measure(self.survey, &room, tasks)));
        }
        placements
    }

    fn measure_placed(&mut self) -> Quantities {
        self.list_placements().iter().fold(Quantities::default(), |sum, (_, amounts)| sum.plus(amounts))
    }

    /// Spares every chosen group without which the tasks still fit, starting with the most valuable.
    fn spare_needless(&mut self) {
        for group in self.chosen.clone().into_iter().rev() {
            let placed = self.placed.clone();
            self.chosen.remove(&group);
            let mut quotas = self.quotas.clone();
            for task in &self.groups[group].members {
                quotas.charge(&task.role, &self.survey.cx.allocator.measure_unreserved(&task.resources));
            }

            let role = self.demand.spec.role();
            let is_needless = self.relocate_from(group)
                && (!self.survey.has_quotas()
                    || quotas.find_obstacle(role, &self.measure_placed(), &self.deficit).is_none());
            if is_needless {
                self.quotas = quotas;
            } else {
                self.chosen.insert(group);
                self.placed = placed;
            }
        }
    }

    /// Moves the tasks that no longer fit beside a spared group into the room of the victims that were chosen for a
    /// quota. Returns whether all tasks then fit.
    fn relocate_from(&mut self, spared: usize) -> bool {
        let mut displaced = 0;
        for site in self.list_sites_of(spared) {
            while let Some(tasks) = self.placed.get(&site).copied()
                && !self.fits(site, tasks, &[])
            {
                self.unplace(site);
                displaced += 1;
            }
        }
        if displaced == 0 {
            return true;
        }

        let groups = self.for_quota.iter().take(MAX_RELOCATION_GROUPS);
        let sites: BTreeSet<usize> = groups.flat_map(|group| self.list_sites_of(*group)).collect();
        for site in sites {
            while displaced > 0 && self.fits(site, self.placed.get(&site).copied().unwrap_or(0) + 1, &[]) {
                *self.placed.entry(site).or_default() += 1;
                displaced -= 1;
            }
        }
        displaced == 0
    }

    fn finish(mut self) -> Eviction {
        let placements = self.list_placements();
        let victims = self.chosen.iter().flat_map(|group| &self.groups[*group].members).cloned().collect();
        Eviction { placements, victims }
    }
}
