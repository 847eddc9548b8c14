//! The `Resources` collection: non-empty amounts keyed by resource identity, with arithmetic and filters.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Sum;
use std::ops::{Add, AddAssign};
use std::sync::Arc;

use super::amount::Amount;
use super::identity::{Identity, Reservation, ValueKind};
use super::millis::Millis;
use super::ranges::Ranges;

/// Up to this length, lists grow by one entry at a time and are added by inserting each entry.
const SMALL_LEN: usize = 8;

/// A normalized collection of resources. Equal collections compare equal, regardless of how their inputs were ordered
/// or split. Clones are copy-on-write.
///
/// The entries are in a vector sorted by identity rather than in a B-tree: there are very many collections with only a
/// few entries each, and a B-tree node allocates room for eleven.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Resources(Arc<Vec<(Identity, Amount)>>);

impl Resources {
    /// Creates an empty collection.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates unreserved scalar resources. Skips amounts that are zero or negative.
    #[must_use]
    pub fn from_scalars<'a>(scalars: impl IntoIterator<Item = (&'a str, Millis)>) -> Self {
        let mut resources = Self::new();
        for (name, millis) in scalars {
            if millis > Millis::ZERO {
                resources.insert(Identity::plain(name, ValueKind::Scalar), Amount::Scalar(millis));
            }
        }
        resources
    }

    /// Builds a collection from any number of parts with a single sort and merge.
    pub(super) fn from_parts(mut parts: Vec<(Identity, Amount)>) -> Self {
        parts.retain(|(_, amount)| !amount.is_empty());
        parts.sort_by(|(first, _), (second, _)| first.cmp(second));

        // Adding ranges one part at a time would take quadratic time, so the first part takes them all.
        for group in parts.chunk_by_mut(|(first, _), (second, _)| first == second) {
            if let [(_, Amount::Ranges(first)), rest @ ..] = group
                && !rest.is_empty()
            {
                let mut all: Vec<_> = first.iter().collect();
                for (_, amount) in rest {
                    if let Amount::Ranges(ranges) = amount {
                        all.extend(std::mem::take(ranges).iter());
                    }
                }
                *first = Ranges::new(all);
            }
        }

        parts.dedup_by(|(identity, more), (own, sum)| {
            let same = identity == own;
            if same && !more.is_empty() {
                sum.add(more);
            }
            same
        });
        parts.shrink_to_fit();
        Self(Arc::new(parts))
    }

    /// Returns whether the collection is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns each identity with its amount, in a deterministic order.
    pub fn iter(&self) -> impl Iterator<Item = (&Identity, &Amount)> {
        self.0.iter().map(|(identity, amount)| (identity, amount))
    }

    fn identities(&self) -> impl Iterator<Item = &Identity> {
        self.0.iter().map(|(identity, _)| identity)
    }

    fn position(&self, identity: &Identity) -> Result<usize, usize> {
        self.0.binary_search_by(|(own, _)| own.cmp(identity))
    }

    fn get(&self, identity: &Identity) -> Option<&Amount> {
        let (_, amount) = self.0.get(self.position(identity).ok()?)?;
        Some(amount)
    }

    /// Adds one amount.
    pub fn insert(&mut self, identity: Identity, amount: Amount) {
        if amount.is_empty() {
            return;
        }

        let index = self.position(&identity);
        let list = Arc::make_mut(&mut self.0);
        match index {
            Ok(index) => {
                if let Some((_, own)) = list.get_mut(index) {
                    own.add(&amount);
                }
            }
            Err(index) => {
                // Avoid spare capacity, because collections are long-lived.
                if list.len() < SMALL_LEN {
                    list.reserve_exact(1);
                }
                list.insert(index, (identity, amount));
            }
        }
    }

    /// Returns whether this collection contains all of `other`, compared per identity.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        other.iter().all(|(identity, part)| self.get(identity).is_some_and(|own| own.contains(part)))
    }

    /// Subtracts `other`. Returns `None` if this collection does not contain all of it.
    #[must_use]
    pub fn checked_sub(&self, other: &Self) -> Option<Self> {
        self.contains(other).then(|| self.saturating_sub(other))
    }

    /// Subtracts `other`, ignoring any part that this collection does not contain.
    #[must_use]
    pub fn saturating_sub(&self, other: &Self) -> Self {
        if Arc::ptr_eq(&self.0, &other.0) {
            return Self::new();
        }
        let mut left = self.clone();
        if other.is_empty() || left.is_empty() {
            return left;
        }

        let list = Arc::make_mut(&mut left.0);
        for (identity, part) in other.iter() {
            let index = list.binary_search_by(|(own, _)| own.cmp(identity));
            if let Some((_, own)) = index.ok().and_then(|index| list.get_mut(index)) {
                own.subtract(part);
            }
        }
        list.retain(|(_, amount)| !amount.is_empty());
        left
    }

    /// Returns the total of a scalar resource across all identities.
    #[must_use]
    pub fn scalar(&self, name: &str) -> Millis {
        self.0.iter().filter(|(identity, _)| &*identity.name == name).map(|(_, amount)| amount.total()).sum()
    }

    /// Returns the total of each scalar resource across all identities.
    #[must_use]
    pub fn scalars(&self) -> BTreeMap<Arc<str>, Millis> {
        let mut sums: BTreeMap<Arc<str>, Millis> = BTreeMap::new();
        for (identity, amount) in self.0.iter() {
            if identity.kind == ValueKind::Scalar {
                *sums.entry(Arc::clone(&identity.name)).or_default() += amount.total();
            }
        }
        sums
    }

    /// Returns the union of a ranges resource across all identities.
    #[must_use]
    pub fn ranges(&self, name: &str) -> Ranges {
        let found = self.0.iter().filter(|(identity, _)| &*identity.name == name);
        Ranges::new(found.flat_map(|(_, amount)| match amount {
            Amount::Ranges(ranges) => ranges.iter().collect::<Vec<_>>(),
            _ => Vec::new(),
        }))
    }

    /// Returns the ports across all identities.
    #[must_use]
    pub fn ports(&self) -> Ranges {
        self.ranges("ports")
    }

    /// Returns the distinct resource names.
    pub fn names(&self) -> BTreeSet<&str> {
        self.identities().map(|identity| &*identity.name).collect()
    }

    /// Returns the resources whose identity satisfies `keep`.
    #[must_use]
    pub fn filter(&self, keep: impl Fn(&Identity) -> bool) -> Self {
        if self.identities().all(&keep) {
            return self.clone();
        }
        Self(Arc::new(self.0.iter().filter(|(identity, _)| keep(identity)).cloned().collect()))
    }

    /// Returns the non-shared resources, which have one holder at a time.
    #[must_use]
    pub fn exclusive(&self) -> Self {
        self.filter(|identity| !identity.is_shared())
    }

    /// Returns the shared resources, which may have several holders at a time.
    #[must_use]
    pub fn shared(&self) -> Self {
        self.filter(Identity::is_shared)
    }

    /// Returns what remains available while `used` is in use. Shared resources always remain available.
    #[must_use]
    pub fn less(&self, used: &Self) -> Self {
        if self.identities().any(Identity::is_shared) {
            self.saturating_sub(&used.exclusive())
        } else {
            self.saturating_sub(used)
        }
    }

    /// Returns whether this collection can satisfy `wanted`. One copy of a shared resource serves any number of users.
    #[must_use]
    pub fn covers(&self, wanted: &Self) -> bool {
        wanted.iter().all(|(identity, part)| {
            self.get(identity).is_some_and(|own| match (own, part) {
                (Amount::Pieces(own), Amount::Pieces(part)) if identity.is_shared() => {
                    part.keys().all(|size| own.contains_key(size))
                }
                _ => own.contains(part),
            })
        })
    }

    /// Returns the unreserved resources.
    #[must_use]
    pub fn unreserved(&self) -> Self {
        self.filter(|identity| identity.reservations.is_empty())
    }

    /// Returns the resources reserved for exactly this role.
    #[must_use]
    pub fn reserved_for(&self, role: &str) -> Self {
        self.filter(|identity| identity.reservation_role() == Some(role))
    }

    /// Returns the resources that may be allocated to this role.
    #[must_use]
    pub fn allocatable_to(&self, role: &str) -> Self {
        self.filter(|identity| identity.is_allocatable_to(role))
    }

    /// Returns a copy with all resources allocated to `role`.
    #[must_use]
    pub fn allocate(&self, role: &str) -> Self {
        let role: Arc<str> = role.into();
        self.map(|identity| identity.allocation_role = Some(Arc::clone(&role)))
    }

    /// Returns a copy without allocation roles.
    #[must_use]
    pub fn unallocated(&self) -> Self {
        if self.identities().all(|identity| identity.allocation_role.is_none()) {
            return self.clone();
        }
        self.map(|identity| identity.allocation_role = None)
    }

    /// Returns a copy with `reservation` pushed onto every reservation stack.
    #[must_use]
    pub fn reserve(&self, reservation: &Reservation) -> Self {
        self.map(|identity| {
            identity.reservations = identity.reservations.iter().chain([reservation]).cloned().collect();
        })
    }

    /// Returns the distinct allocation roles. `None` stands for unallocated resources.
    pub fn allocation_roles(&self) -> BTreeSet<Option<&str>> {
        self.identities().map(|identity| identity.allocation_role.as_deref()).collect()
    }

    fn map(&self, change: impl Fn(&mut Identity)) -> Self {
        let mut changed = Vec::clone(&self.0);
        for (identity, _) in changed.iter_mut() {
            change(identity);
        }
        Self::from_parts(changed)
    }
}

impl AddAssign<&Resources> for Resources {
    fn add_assign(&mut self, other: &Resources) {
        if self.is_empty() {
            self.clone_from(other);
            return;
        }
        if other.0.len() > SMALL_LEN {
            *self = Self::from_parts(self.0.iter().chain(other.0.iter()).cloned().collect());
            return;
        }
        for (identity, amount) in other.iter() {
            self.insert(identity.clone(), amount.clone());
        }
    }
}

impl Add<&Resources> for Resources {
    type Output = Resources;
    fn add(mut self, other: &Resources) -> Resources {
        self += other;
        self
    }
}

impl Add<&Resources> for &Resources {
    type Output = Resources;
    fn add(self, other: &Resources) -> Resources {
        self.clone() + other
    }
}

impl<'a> Sum<&'a Resources> for Resources {
    fn sum<I: Iterator<Item = &'a Resources>>(items: I) -> Self {
        items.fold(Self::new(), Add::add)
    }
}
