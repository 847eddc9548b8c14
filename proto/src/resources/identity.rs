//! Resource identity: the metadata that distinguishes resources of the same name.
//!
//! It consists of the value type, reservations, allocation role, disk info, provider, and the revocable and shared
//! flags.

use std::cmp::Ordering;
use std::sync::{Arc, LazyLock};

use prost::Message as _;

use crate::role;
use crate::v1;
use crate::v1::resource::DiskInfo;
use crate::v1::resource::disk_info::Persistence;

/// The value type of a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ValueKind {
    /// A decimal number.
    Scalar,
    /// Ranges of integers.
    Ranges,
    /// A set of strings.
    Set,
}

/// How a reservation is made and removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReservationKind {
    /// Configured by the agent's flags.
    Static,
    /// Made by an operation.
    Dynamic,
}

/// One level of a reservation stack.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reservation {
    /// Whether it is static or dynamic.
    pub kind: ReservationKind,
    /// The role that the resources are reserved for.
    pub role: Arc<str>,
    /// The principal that made the reservation.
    pub principal: Option<Arc<str>>,
    /// Labels, sorted because their order is not significant.
    pub labels: Vec<(String, Option<String>)>,
}

/// Everything about a resource except its amount. Amounts can be added only if their identities are equal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    pub(crate) name: Arc<str>,
    pub(crate) kind: ValueKind,
    pub(crate) reservations: Arc<[Reservation]>,
    pub(crate) allocation_role: Option<Arc<str>>,
    pub(crate) disk: Option<Disk>,
    pub(crate) revocable: bool,
    pub(crate) shared: bool,
    pub(crate) provider_id: Option<Arc<str>>,
}

/// Interned names of the common resources. Resources are stored for every task, so sharing the names saves memory.
static COMMON_NAMES: LazyLock<[Arc<str>; 5]> =
    LazyLock::new(|| ["cpus", "mem", "disk", "ports", "gpus"].map(Arc::from));

static UNRESERVED: LazyLock<Arc<[Reservation]>> = LazyLock::new(|| Arc::new([]));

fn shared_name(name: &str) -> Arc<str> {
    COMMON_NAMES.iter().find(|common| ***common == *name).map_or_else(|| name.into(), Arc::clone)
}

impl Identity {
    /// Creates the identity of an unreserved, unallocated resource with no other metadata.
    #[must_use]
    pub fn plain(name: &str, kind: ValueKind) -> Self {
        Self {
            name: shared_name(name),
            kind,
            reservations: Arc::clone(&UNRESERVED),
            allocation_role: None,
            disk: None,
            revocable: false,
            shared: false,
            provider_id: None,
        }
    }

    /// Returns the name, such as `cpus`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the value type.
    #[must_use]
    pub fn kind(&self) -> ValueKind {
        self.kind
    }

    /// Returns the reservation stack, oldest first.
    #[must_use]
    pub fn reservations(&self) -> &[Reservation] {
        &self.reservations
    }

    /// Returns the role of the last (most refined) reservation.
    #[must_use]
    pub fn reservation_role(&self) -> Option<&str> {
        self.reservations.last().map(|reservation| &*reservation.role)
    }

    /// Returns the role that it is allocated to.
    #[must_use]
    pub fn allocation_role(&self) -> Option<&str> {
        self.allocation_role.as_deref()
    }

    /// Returns whether the last reservation is dynamic.
    #[must_use]
    pub fn is_dynamically_reserved(&self) -> bool {
        self.reservations.last().is_some_and(|reservation| reservation.kind == ReservationKind::Dynamic)
    }

    /// Returns whether the reservation is refined. Only frameworks with RESERVATION_REFINEMENT support this.
    #[must_use]
    pub fn is_refined(&self) -> bool {
        self.reservations.len() > 1
    }

    /// Returns whether the resource can be revoked at any time.
    #[must_use]
    pub fn is_revocable(&self) -> bool {
        self.revocable
    }

    /// Returns whether several tasks may use the resource at once.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.shared
    }

    /// Returns the disk info, which the agent's default disk does not have.
    #[must_use]
    pub fn disk(&self) -> Option<&DiskInfo> {
        self.disk.as_ref().map(|disk| &*disk.proto)
    }

    /// Returns the persistence ID if this is a persistent volume.
    #[must_use]
    pub fn persistence_id(&self) -> Option<&str> {
        self.disk()?.persistence.as_ref()?.id.as_deref()
    }

    /// Returns the ID of the resource provider, if any.
    #[must_use]
    pub fn provider_id(&self) -> Option<&str> {
        self.provider_id.as_deref()
    }

    /// Returns whether the resource may be allocated to `role`: it is unreserved, or reserved for that role or an
    /// ancestor.
    #[must_use]
    pub fn is_allocatable_to(&self, role: &str) -> bool {
        self.reservation_role().is_none_or(|owner| owner == role || role::is_strict_subrole(role, owner))
    }

    /// Returns whether the resource can only be allocated whole. This holds for persistent volumes, MOUNT and BLOCK
    /// disks, and RAW disks with an ID. A PATH disk is part of a disk and a RAW disk without an ID is a storage pool,
    /// so both can be split.
    pub(crate) fn is_indivisible(&self) -> bool {
        use v1::resource::disk_info::source::Type;
        self.disk().is_some_and(|disk| {
            disk.persistence.is_some()
                || disk.source.as_ref().is_some_and(|source| match source.r#type() {
                    Type::Mount | Type::Block => true,
                    Type::Raw => source.id.is_some(),
                    Type::Path | Type::Unknown => false,
                })
        })
    }
}

/// Disk info that is compared only by its source and persistence ID. The mount point and the creating principal
/// describe a volume's use rather than its identity, so a task may mount it at a different path than its creator
/// specified.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    encoded: Arc<[u8]>,
    proto: Arc<DiskInfo>,
}

impl Disk {
    pub(crate) fn new(proto: DiskInfo) -> Self {
        let persistence = proto.persistence.as_ref();
        let persistence = persistence.map(|info| Persistence { id: info.id.clone(), principal: None });
        let identity = DiskInfo { persistence, volume: None, source: proto.source.clone() };
        Self { encoded: identity.encode_to_vec().into(), proto: Arc::new(proto) }
    }
}

impl PartialEq for Disk {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

impl Eq for Disk {}

impl PartialOrd for Disk {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Disk {
    fn cmp(&self, other: &Self) -> Ordering {
        self.encoded.cmp(&other.encoded)
    }
}
