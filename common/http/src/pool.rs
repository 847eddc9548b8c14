//! Evicting memory pool, for buffers that live as long as a client takes to send or to read.
//!
//! Waiting for such memory would let stalled clients block all others. Instead, a pool that is three quarters full
//! evicts the holders with the largest product of size and age. Their memory counts until they have released it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tepui_std_ext::sync::lock;
use tokio_util::sync::CancellationToken;

/// The last eighth of a pool is reserved for holders of up to this size.
const SMALL_HOLDER_BYTES: usize = 128 << 10;

pub(crate) struct MemoryPool {
    capacity: usize,
    state: Mutex<PoolState>,
}

#[derive(Default)]
struct PoolState {
    next_id: u64,
    used: usize,
    /// The part of `used` that evicted holders have yet to release.
    evicted: usize,
    holders: BTreeMap<u64, Holder>,
}

struct Holder {
    bytes: usize,
    since: Instant,
    eviction: CancellationToken,
}

/// One holder's share of a pool, released on drop.
pub(crate) struct PoolCharge {
    pool: Arc<MemoryPool>,
    id: u64,
    bytes: usize,
}

impl MemoryPool {
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, state: Mutex::default() })
    }

    /// Adds a holder, which must drop its charge when `eviction` is cancelled.
    pub(crate) fn register(self: &Arc<Self>, eviction: CancellationToken) -> PoolCharge {
        let mut state = lock(&self.state);
        let id = state.next_id;
        state.next_id += 1;
        state.holders.insert(id, Holder { bytes: 0, since: Instant::now(), eviction });
        PoolCharge { pool: self.clone(), id, bytes: 0 }
    }
}

impl PoolState {
    /// Evicts holders other than `spared` until the remaining ones have at most `target` bytes.
    fn evict(&mut self, target: usize, spared: u64) {
        let now = Instant::now();
        let score = |holder: &Holder| holder.bytes as u128 * ((now - holder.since).as_millis() + 1);
        let mut ranked: Vec<_> =
            self.holders.iter().map(|(id, holder)| (Reverse(score(holder)), *id)).collect();
        ranked.sort_unstable();

        for (_, id) in ranked {
            if self.used - self.evicted > target
                && id != spared
                && let Some(holder) = self.holders.remove(&id)
            {
                self.evicted += holder.bytes;
                holder.eviction.cancel();
            }
        }
    }
}

impl PoolCharge {
    /// Raises the charge to `bytes`. Returns false if the holder has been evicted, or the pool was already full.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> bool {
        let eighth = self.pool.capacity / 8;
        let mut state = lock(&self.pool.state);
        let has_room = state.used < eighth * if bytes <= SMALL_HOLDER_BYTES { 8 } else { 7 };

        let Some(holder) = state.holders.get_mut(&self.id) else { return false };
        holder.bytes = bytes;
        state.used = state.used - self.bytes + bytes;
        self.bytes = bytes;

        if state.used - state.evicted > 6 * eighth {
            // Evicting more than necessary amortizes the sort.
            state.evict(5 * eighth, self.id);
        }
        has_room
    }
}

impl Drop for PoolCharge {
    fn drop(&mut self) {
        let mut state = lock(&self.pool.state);
        state.used -= self.bytes;
        if state.holders.remove(&self.id).is_none() {
            state.evicted -= self.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_pool_evicts_large_old_holders_and_admits_small_ones() {
        let pool = MemoryPool::new(8 << 20);
        let (old_token, new_token) = (CancellationToken::new(), CancellationToken::new());
        let (mut old, mut new) = (pool.register(old_token.clone()), pool.register(new_token.clone()));
        assert!(old.grow_to(4 << 20) && new.grow_to(2 << 20) && !old_token.is_cancelled());
        assert!(pool.register(CancellationToken::new()).grow_to(1));
        assert!(old_token.is_cancelled() && !new_token.is_cancelled());
        assert!(!old.grow_to(5 << 20) && new.grow_to(3 << 20));
        let admits = |bytes| pool.register(CancellationToken::new()).grow_to(bytes);
        assert!(!admits(1 << 20) && admits(1 << 10), "evicted memory counts until it is released");
        drop(old);
        assert!(admits(1 << 20));
        drop(new);
        let state = lock(&pool.state);
        assert_eq!((state.used, state.evicted, state.holders.len()), (0, 0, 0));
    }
}
