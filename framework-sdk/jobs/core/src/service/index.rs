//! The state of one index of a service, derived from its tasks.
//!
//! ```text
//!            launch              new version, restart            stop first
//! Vacant ───────────► Current ──────────────────────► Outdated ─────────────► Stopping ──► Vacant
//!                      ▲   └──────────drain─────────► Draining ─────────────►
//!                      │                                 │ start first
//!                      └──predecessor stopped── Replacing ◄┘
//! ```

/// What is known about a task's ability to serve, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    /// It has been healthy for `min_healthy_time`. Only this counts as available.
    Proven,
    /// It is healthy, but has not been for that long.
    Serving,
    /// It is outdated but has the stable version, and has only just started or turned unhealthy. The cause may pass, as
    /// an election or the replay of a log does.
    Faltering,
    /// No update has arrived during this subscription.
    Unconfirmed,
    /// Its agent is silent or unreachable.
    Silent,
    /// It is starting, or fails a check.
    Unhealthy,
}

/// A task that has not been told to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Instance {
    pub(super) launch: u64,
    pub(super) health: Health,
    /// It has another version, or was launched before a restart.
    pub(super) is_outdated: bool,
    /// Its agent is draining or near its maintenance, or its volumes are to be copied.
    pub(super) is_draining: bool,
    /// A service that starts after this one has yet to leave the draining agent.
    pub(super) has_dependent: bool,
    /// Orders draining agents in the same way for all services: by the start of the drain, then by a hash of the ID.
    pub(super) drain_order: (i64, u64),
}

/// Where one index stands, with the tasks that it keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IndexState {
    /// There is no task.
    Vacant,
    /// There are only tasks that have been told to stop.
    Stopping,
    /// The task needs no replacement.
    Current(Instance),
    /// The task waits for its turn to be replaced.
    Outdated(Instance),
    /// The task must leave its agent, and has no successor yet.
    Draining(Instance),
    /// A successor runs beside an outdated or draining task.
    Replacing { successor: Instance, predecessor: Instance },
}

impl IndexState {
    /// Keeps the healthiest current task and the healthiest other one. Of equals, it keeps the first.
    pub(super) fn classify(instances: &[Instance], has_stopping_task: bool) -> Self {
        let find_best = |is_leaving: bool| {
            let all = instances.iter().copied();
            all.filter(|task| (task.is_outdated || task.is_draining) == is_leaving)
                .min_by_key(|task| task.health)
        };

        match (find_best(false), find_best(true)) {
            (Some(successor), Some(predecessor)) => Self::Replacing { successor, predecessor },
            (Some(current), None) => Self::Current(current),
            (None, Some(old)) if old.is_draining => Self::Draining(old),
            (None, Some(old)) => Self::Outdated(old),
            (None, None) if has_stopping_task => Self::Stopping,
            (None, None) => Self::Vacant,
        }
    }

    /// Returns the tasks that the index keeps.
    pub(super) fn instances(self) -> impl Iterator<Item = Instance> {
        let kept = match self {
            Self::Vacant | Self::Stopping => [None, None],
            Self::Current(task) | Self::Outdated(task) | Self::Draining(task) => [Some(task), None],
            Self::Replacing { successor, predecessor } => [Some(successor), Some(predecessor)],
        };
        kept.into_iter().flatten()
    }

    /// Returns the task that needs no replacement.
    pub(super) fn current(self) -> Option<Instance> {
        match self {
            Self::Current(task) | Self::Replacing { successor: task, .. } => Some(task),
            Self::Vacant | Self::Stopping | Self::Outdated(_) | Self::Draining(_) => None,
        }
    }

    /// Returns the health of the best task, or `None` if there is none.
    pub(super) fn health(self) -> Option<Health> {
        self.instances().map(|task| task.health).min()
    }

    pub(super) fn is_available(self) -> bool {
        self.health() == Some(Health::Proven)
    }
}
