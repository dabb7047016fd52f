//! The cache for serializable reads.
//!
//! Owns: which response matches which request, its TTL, and its invalidation. etcd's proxy keeps a response until a
//! write through the proxy invalidates it or it is evicted, and shares it among all users. Here responses expire
//! quickly, and are served only to callers with the same credentials.

use std::{
    collections::{HashMap, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;

/// The TTL of a cached response. Writes that bypass this proxy become visible after at most this time.
const TTL: Duration = Duration::from_secs(1);
/// Maximum number of cached responses, as in etcd.
const MAX_ANSWERS: usize = 2048;
/// Maximum size of a cached response, in bytes.
pub(crate) const MAX_ANSWER: usize = 1 << 20;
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
pub(crate) struct Keys(pub Bytes, pub Bytes);

impl Keys {
    pub fn all() -> Self {
        Self(Bytes::new(), Bytes::from_static(&[0]))
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.begins_before_end_of(other) && other.begins_before_end_of(self)
    }

    fn begins_before_end_of(&self, other: &Self) -> bool {
        match &other.1[..] {
            [] => self.0 <= other.0,
            [0] => true,
            end => self.0[..] < *end,
        }
    }
}

/// The number of writes before a read began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Began(u64);

#[derive(Debug)]
struct CacheEntry {
    keys: Keys,
    answer: Bytes,
    since: Instant,
}

#[derive(Debug, Default)]
struct State {
    answers: HashMap<CacheKey, CacheEntry>,
    /// In order of insertion.
    order: VecDeque<(Instant, CacheKey)>,
    bytes: usize,
    /// The most recent writes, and the total number of writes.
    writes: VecDeque<Keys>,
    written: u64,
    /// Writes in progress. Reads of their keys are not cached meanwhile.
    under_way: Vec<Keys>,
}

/// Cache statistics, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub answers: usize,
    pub hits: u64,
    pub misses: u64,
}

/// Responses by caller and request.
#[derive(Debug)]
pub(crate) struct Cache {
    /// The TTL of responses.
    ttl: Duration,
    state: Mutex<State>,
    counts: Mutex<(u64, u64)>,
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
            counts: Mutex::default(),
        }
    }

    /// A cache whose responses stay until they are invalidated.
    pub fn without_expiry() -> Self {
        Self::new(Duration::MAX)
    }

    /// Marks the start of a read whose response may be cached.
    pub fn begin(&self) -> Began {
        Began(self.state.lock().written)
    }

    /// The cached response, if it is still valid.
    pub fn get(&self, question: &CacheKey) -> Option<Bytes> {
        let now = Instant::now();
        let state = self.state.lock();
        let kept = state.answers.get(question);
        let kept = kept.filter(|kept| now.duration_since(kept.since) < self.ttl);
        let mut counts = self.counts.lock();
        match kept {
            Some(_) => counts.0 += 1,
            None => counts.1 += 1,
        }
        kept.map(|kept| kept.answer.clone())
    }

    /// Caches a response, unless its keys were written since the read began.
    pub fn add(&self, question: CacheKey, keys: Keys, answer: Bytes, began: Began) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let since = usize::try_from(state.written - began.0).unwrap_or(usize::MAX);
        let mut writes = state.writes.iter().rev().take(since);
        let mut under_way = state.under_way.iter();
        if since > state.writes.len()
            || writes.any(|write| write.overlaps(&keys))
            || under_way.any(|write| write.overlaps(&keys))
        {
            return;
        }
        state.remove_response(&question);
        state.bytes += answer.len();
        state.order.push_back((now, question.clone()));
        let kept = CacheEntry {
            keys,
            answer,
            since: now,
        };
        state.answers.insert(question, kept);
        state.shrink(now, self.ttl);
    }

    /// Marks the start of a write. These keys are not cached until [`Cache::end_write`].
    pub fn begin_write(&self, keys: &[Keys]) {
        self.state.lock().under_way.extend_from_slice(keys);
        keys.iter().for_each(|keys| self.invalidate(keys.clone()));
    }

    /// Marks the end of a write, successful or not.
    pub fn end_write(&self, keys: Keys) {
        self.invalidate(keys.clone());
        let mut state = self.state.lock();
        let at = state.under_way.iter().position(|write| *write == keys);
        at.map(|at| state.under_way.swap_remove(at));
    }

    /// Invalidates keys that were, or may have been, written.
    pub fn invalidate(&self, keys: Keys) {
        let mut state = self.state.lock();
        let old = state
            .answers
            .iter()
            .filter(|(_, kept)| kept.keys.overlaps(&keys));
        let old: Vec<CacheKey> = old.map(|(question, _)| question.clone()).collect();
        for question in old {
            state.remove_response(&question);
        }
        state.written += 1;
        state.writes.push_back(keys);
        if state.writes.len() > MAX_WRITES {
            state.writes.pop_front();
        }
    }

    /// The cache statistics.
    pub fn counts(&self) -> Counts {
        let answers = self.state.lock().answers.len();
        let (hits, misses) = *self.counts.lock();
        Counts {
            answers,
            hits,
            misses,
        }
    }
}

impl State {
    fn remove_response(&mut self, question: &CacheKey) {
        if let Some(kept) = self.answers.remove(question) {
            self.bytes -= kept.answer.len();
        }
    }

    /// Evicts expired responses, and the oldest ones while a limit is exceeded.
    fn shrink(&mut self, now: Instant, ttl: Duration) {
        while let Some((since, question)) = self.order.front() {
            let beyond = self.order.len() > MAX_ANSWERS || self.bytes > MAX_BYTES;
            // A response that was invalidated or replaced leaves a stale entry in `order`.
            let current = self.answers.get(question);
            let is_left = current.is_none_or(|kept| kept.since != *since);
            if !beyond && !is_left && now.duration_since(*since) < ttl {
                break;
            }
            let question = question.clone();
            self.order.pop_front();
            if !is_left {
                self.remove_response(&question);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(request: &'static str) -> CacheKey {
        CacheKey {
            caller: Bytes::new(),
            request: request.into(),
        }
    }

    fn keys(key: &'static str, end: &'static str) -> Keys {
        Keys(key.into(), end.into())
    }

    #[test]
    fn ranges_meet_as_etcds_do() {
        for (one, other, meet) in [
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
            assert_eq!(one.overlaps(&other), meet, "{one:?} {other:?}");
            assert_eq!(other.overlaps(&one), meet, "{other:?} {one:?}");
        }
    }

    #[test]
    fn a_write_makes_old_what_was_read_before_it_and_what_is_being_read() {
        let cache = Cache::default();
        let began = cache.begin();
        cache.add(question("a"), keys("a", ""), "1".into(), began);
        cache.add(question("b"), keys("b", ""), "2".into(), began);
        assert_eq!(cache.get(&question("a")), Some("1".into()));
        cache.invalidate(keys("a", ""));
        assert_eq!(cache.get(&question("a")), None);
        assert_eq!(cache.get(&question("b")), Some("2".into()));
        // This read began before the write, so its response may be stale.
        cache.add(question("a"), keys("a", ""), "1".into(), began);
        assert_eq!(cache.get(&question("a")), None);
        cache.add(question("a"), keys("a", ""), "3".into(), cache.begin());
        assert_eq!(cache.get(&question("a")), Some("3".into()));
        for _ in 0..=MAX_WRITES {
            cache.invalidate(keys("z", ""));
        }
        cache.add(question("c"), keys("c", ""), "1".into(), began);
        assert_eq!(
            cache.get(&question("c")),
            None,
            "too much was written since"
        );
    }

    #[test]
    fn responses_are_cached_per_caller() {
        let cache = Cache::default();
        let of = |caller: &'static str| CacheKey {
            caller: caller.into(),
            request: "a".into(),
        };
        cache.add(of("x"), keys("a", ""), "1".into(), cache.begin());
        assert_eq!(cache.get(&of("y")), None);
        assert_eq!(cache.get(&of("x")), Some("1".into()));
    }

    #[test]
    fn what_is_kept_is_bounded() {
        let cache = Cache::default();
        let answer = Bytes::from(vec![0; MAX_ANSWER]);
        for n in 0..200 {
            let question = CacheKey {
                caller: Bytes::new(),
                request: vec![n].into(),
            };
            cache.add(question, keys("a", ""), answer.clone(), cache.begin());
        }
        let state = cache.state.lock();
        assert!(state.bytes <= MAX_BYTES);
        assert_eq!(state.answers.len(), MAX_BYTES / MAX_ANSWER);
        assert_eq!(state.order.len(), state.answers.len());
    }
}
