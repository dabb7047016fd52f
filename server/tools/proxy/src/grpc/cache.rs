//! The cache for serializable reads.
//!
//! Owns: which response matches which request, its TTL, and its invalidation. etcd's proxy keeps a response until a
//! write through the proxy invalidates it or it is evicted, and shares it among all users. Here responses expire
//! quickly, and are served only to callers with the same credentials.

use std::{
    collections::{HashMap, VecDeque},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;

/// The TTL of a cached response. Writes that bypass this proxy become visible after at most this time.
const TTL: Duration = Duration::from_secs(1);
/// Maximum number of cached responses, as in etcd.
const MAX_RESPONSES: usize = 2048;
/// Maximum size of a cached response, in bytes.
pub(crate) const MAX_CACHEABLE_BYTES: usize = 1 << 20;
/// Maximum total size of cached responses, in bytes.
const MAX_BYTES: usize = 64 << 20;
/// Maximum number of recent writes that are remembered for reads in progress.
const MAX_WRITES: usize = 1024;

/// The key of a cached response.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CacheKey {
    /// The caller's credentials.
    pub caller: Bytes,
    /// The request.
    pub request: Bytes,
}

/// A key and an exclusive range end. An empty end means the single key; a zero byte means all keys from it on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyRange {
    key: Bytes,
    end: Bytes,
}

impl KeyRange {
    pub fn new(key: Bytes, end: Bytes) -> Self {
        Self { key, end }
    }

    pub fn single(key: Bytes) -> Self {
        Self::new(key, Bytes::new())
    }

    pub fn all() -> Self {
        Self::new(Bytes::new(), Bytes::from_static(&[0]))
    }

    pub fn bounds(&self) -> (&Bytes, &Bytes) {
        (&self.key, &self.end)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.begins_before_end_of(other) && other.begins_before_end_of(self)
    }

    fn begins_before_end_of(&self, other: &Self) -> bool {
        match &other.end[..] {
            // An empty end means a single key, and a zero byte means no upper bound.
            [] => self.key <= other.key,
            [0] => true,
            end => self.key[..] < *end,
        }
    }
}

/// The cache's write count when a read began. It shows which writes may have overtaken the read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadStart(u64);

#[derive(Debug)]
struct CacheEntry {
    keys: KeyRange,
    response: Bytes,
    cached_at: Instant,
}

#[derive(Debug, Default)]
struct State {
    responses: HashMap<CacheKey, CacheEntry>,
    /// The keys of `responses` in order of insertion, each with the time of the insertion.
    insertion_order: VecDeque<(Instant, CacheKey)>,
    /// The total size of `responses`.
    bytes: usize,
    /// The keys of the most recent writes, oldest first.
    recent_writes: VecDeque<KeyRange>,
    /// The total number of writes.
    write_count: u64,
    /// Writes in progress. Reads of their keys are not cached meanwhile.
    pending_writes: Vec<KeyRange>,
}

/// Cache statistics, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CacheStats {
    pub responses: usize,
    pub hits: u64,
    pub misses: u64,
}

/// Responses by caller and request.
#[derive(Debug)]
pub(crate) struct Cache {
    /// The TTL of responses.
    ttl: Duration,
    state: Mutex<State>,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl Default for Cache {
    fn default() -> Self {
        Self::new(TTL)
    }
}

impl Cache {
    fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            state: Mutex::default(),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }

    /// A cache whose responses stay until they are invalidated.
    pub fn without_expiry() -> Self {
        Self::new(Duration::MAX)
    }

    /// Call this before a read. `add` uses the result to reject a response that raced with a write.
    pub fn begin_read(&self) -> ReadStart {
        ReadStart(self.state.lock().write_count)
    }

    /// The cached response, if it is still valid.
    pub fn get(&self, cache_key: &CacheKey) -> Option<Bytes> {
        let now = Instant::now();
        let state = self.state.lock();
        let entry = state.responses.get(cache_key);
        let entry = entry.filter(|entry| now.duration_since(entry.cached_at) < self.ttl);
        match entry {
            Some(_) => self.hits.fetch_add(1, Relaxed),
            None => self.misses.fetch_add(1, Relaxed),
        };
        entry.map(|entry| entry.response.clone())
    }

    /// Caches a response, unless its keys were written since the read began.
    pub fn add(&self, cache_key: CacheKey, keys: KeyRange, response: Bytes, read_start: ReadStart) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let ReadStart(write_count_at_start) = read_start;
        let writes_since =
            usize::try_from(state.write_count - write_count_at_start).unwrap_or(usize::MAX);
        // If some of those writes are no longer remembered, assume that they touched the keys.
        let has_forgotten_writes = writes_since > state.recent_writes.len();
        let mut recent_writes = state.recent_writes.iter().rev().take(writes_since);
        let mut pending_writes = state.pending_writes.iter();
        if has_forgotten_writes
            || recent_writes.any(|write| write.overlaps(&keys))
            || pending_writes.any(|write| write.overlaps(&keys))
        {
            return;
        }

        state.remove_response(&cache_key);
        state.bytes += response.len();
        state.insertion_order.push_back((now, cache_key.clone()));
        let entry = CacheEntry {
            keys,
            response,
            cached_at: now,
        };
        state.responses.insert(cache_key, entry);
        state.evict(now, self.ttl);
    }

    /// Marks the start of a write. These keys are not cached until [`Cache::end_write`].
    pub fn begin_write(&self, keys: &[KeyRange]) {
        self.state.lock().pending_writes.extend_from_slice(keys);
        keys.iter().for_each(|keys| self.invalidate(keys.clone()));
    }

    /// Marks the end of a write, successful or not.
    pub fn end_write(&self, keys: KeyRange) {
        self.invalidate(keys.clone());
        let mut state = self.state.lock();
        if let Some(index) = state.pending_writes.iter().position(|write| *write == keys) {
            state.pending_writes.swap_remove(index);
        }
    }

    /// Invalidates keys that were, or may have been, written.
    pub fn invalidate(&self, keys: KeyRange) {
        let mut state = self.state.lock();
        let stale: Vec<CacheKey> = state
            .responses
            .iter()
            .filter(|(_, entry)| entry.keys.overlaps(&keys))
            .map(|(cache_key, _)| cache_key.clone())
            .collect();
        for cache_key in stale {
            state.remove_response(&cache_key);
        }
        state.write_count += 1;
        state.recent_writes.push_back(keys);
        if state.recent_writes.len() > MAX_WRITES {
            state.recent_writes.pop_front();
        }
    }

    /// The cache statistics.
    pub fn stats(&self) -> CacheStats {
        CacheStats {
            responses: self.state.lock().responses.len(),
            hits: self.hits.load(Relaxed),
            misses: self.misses.load(Relaxed),
        }
    }
}

impl State {
    fn remove_response(&mut self, cache_key: &CacheKey) {
        if let Some(entry) = self.responses.remove(cache_key) {
            self.bytes -= entry.response.len();
        }
    }

    /// Evicts expired responses, and the oldest ones while a limit is exceeded.
    fn evict(&mut self, now: Instant, ttl: Duration) {
        while let Some((cached_at, cache_key)) = self.insertion_order.front() {
            let is_over_limit =
                self.insertion_order.len() > MAX_RESPONSES || self.bytes > MAX_BYTES;
            // A response that was invalidated or replaced leaves a stale entry in `insertion_order`.
            let is_stale = self
                .responses
                .get(cache_key)
                .is_none_or(|entry| entry.cached_at != *cached_at);
            if !is_over_limit && !is_stale && now.duration_since(*cached_at) < ttl {
                break;
            }
            let cache_key = cache_key.clone();
            self.insertion_order.pop_front();
            if !is_stale {
                self.remove_response(&cache_key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache_key(request: &'static str) -> CacheKey {
        CacheKey {
            caller: Bytes::new(),
            request: request.into(),
        }
    }

    /// A range as in requests: an empty `end` means the single key, and "\0" means all keys from `key` on.
    fn keys(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(key.into(), end.into())
    }

    #[test]
    fn range_overlap_follows_etcd() {
        // (first range, second range, whether they overlap)
        for (first, second, expected) in [
            (keys("a", ""), keys("a", ""), true),
            (keys("a", ""), keys("b", ""), false),
            (keys("a", "c"), keys("b", ""), true),
            (keys("a", "c"), keys("c", ""), false),
            (keys("a", "c"), keys("b", "d"), true),
            (keys("a", "b"), keys("b", "c"), false),
            (keys("b", "\0"), keys("z", ""), true),
            (keys("b", "\0"), keys("a", ""), false),
            (keys("b", "\0"), keys("a", "b"), false),
        ] {
            assert_eq!(first.overlaps(&second), expected, "{first:?} {second:?}");
            assert_eq!(second.overlaps(&first), expected, "{second:?} {first:?}");
        }
    }

    #[test]
    fn write_invalidates_cached_and_pending_reads() {
        let cache = Cache::default();
        let read_start = cache.begin_read();
        cache.add(cache_key("a"), keys("a", ""), "1".into(), read_start);
        cache.add(cache_key("b"), keys("b", ""), "2".into(), read_start);
        assert_eq!(cache.get(&cache_key("a")), Some("1".into()));
        // A write of "a" invalidates only the response for "a".
        cache.invalidate(keys("a", ""));
        assert_eq!(cache.get(&cache_key("a")), None);
        assert_eq!(cache.get(&cache_key("b")), Some("2".into()));
        // This read began before the write, so its response may be stale.
        cache.add(cache_key("a"), keys("a", ""), "1".into(), read_start);
        assert_eq!(cache.get(&cache_key("a")), None);
        // A read that began after the write is cached.
        cache.add(
            cache_key("a"),
            keys("a", ""),
            "3".into(),
            cache.begin_read(),
        );
        assert_eq!(cache.get(&cache_key("a")), Some("3".into()));
        // After more writes than the cache remembers, an old read is not cached, whatever its key.
        for _ in 0..=MAX_WRITES {
            cache.invalidate(keys("z", ""));
        }
        cache.add(cache_key("c"), keys("c", ""), "1".into(), read_start);
        assert_eq!(
            cache.get(&cache_key("c")),
            None,
            "too much was written since"
        );
    }

    #[test]
    fn responses_are_cached_per_caller() {
        let cache = Cache::default();
        let key_for = |caller: &'static str| CacheKey {
            caller: caller.into(),
            request: "a".into(),
        };
        cache.add(key_for("x"), keys("a", ""), "1".into(), cache.begin_read());
        assert_eq!(cache.get(&key_for("y")), None);
        assert_eq!(cache.get(&key_for("x")), Some("1".into()));
    }

    #[test]
    fn cache_size_is_bounded() {
        let cache = Cache::default();
        let response = Bytes::from(vec![0; MAX_CACHEABLE_BYTES]);
        // 200 responses of 1 MiB are more than the 64 MiB that the cache holds.
        for n in 0..200 {
            let key = CacheKey {
                caller: Bytes::new(),
                request: vec![n].into(),
            };
            cache.add(key, keys("a", ""), response.clone(), cache.begin_read());
        }
        let state = cache.state.lock();
        assert!(state.bytes <= MAX_BYTES);
        assert_eq!(state.responses.len(), MAX_BYTES / MAX_CACHEABLE_BYTES);
        assert_eq!(state.insertion_order.len(), state.responses.len());
    }
}
