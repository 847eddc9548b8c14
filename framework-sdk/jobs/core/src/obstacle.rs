//! Obstacles: why an agent or its offer does not suit a task.

use tepui_proto::resources::Millis;

use crate::context::JobName;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("constraint `{0}` is not met")]
    Constraint(String),
    #[error("job '{0}' is ahead in the queue")]
    Claimed(JobName),
    #[error("not enough {name} (a task needs {needed}{})", format_unit(.name))]
    Scalar { name: String, needed: Millis },
    #[error("not enough {name} (the instance needs {needed}{} more)", format_unit(.name))]
    AdditionalScalar { name: String, needed: Millis },
    #[error("fixed port {port} is taken by job '{job}'")]
    PortTaken { port: u16, job: JobName },
    #[error("max_per_agent is reached, counting the volumes of instance {0}, which is scaled down")]
    DormantVolumes(u32),
    #[error("volume '{path}' must grow to {size_mb} MiB, which takes unreserved disk")]
    VolumeTooSmall { path: String, size_mb: u32 },
    #[error("maintenance is due")]
    Maintenance,
    #[error("the agent is draining")]
    Draining,
    #[error("max_per_agent is reached")]
    MaxPerAgent,
    #[error("`spread` waits for a less crowded agent")]
    Spread,
    #[error("not enough ports")]
    Ports,
    #[error("a fixed port is taken by a task of another framework")]
    PortRefused,
    #[error("not enough unreserved disk for the volumes")]
    VolumeDisk,
    #[error("waiting for an offer of the instance's volumes")]
    VolumesNotOffered,
    #[error("the instance's reserved resources are not offered")]
    ReservationNotOffered,
}

fn format_unit(resource: &str) -> &'static str {
    if matches!(resource, "mem" | "disk") { " MiB" } else { "" }
}
