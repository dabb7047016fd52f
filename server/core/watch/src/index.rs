//! Finds the watchers of a key.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use mvcc::Selection;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::watcher::{Interest, Keys, WatcherKey};

/// Identifies an interest of synced watchers; never reused.
pub(crate) type InterestKey = u64;

/// What the synced watchers need of the next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// There are none.
    Nothing,
    /// Its events, but no previous values.
    Events,
    /// Its events with their previous values.
    EventsWithPrevious,
    /// The batch is too large to pass through the hub at once. They read it from history, a piece at a time.
    History,
}

/// Ranges that have the same common prefix, each as its interest and its keys.
type RangesByPrefix = FxHashMap<Bytes, Vec<(InterestKey, Keys)>>;

/// Watchers by interest. Any number of watchers with equal interest form one entry.
///
/// A range is filed under the prefix that all its keys have in common. So finding the watchers of a key takes one lookup
/// for each length that those prefixes have, however many other ranges are watched.
#[derive(Debug, Default)]
pub(crate) struct Index {
    next_key: InterestKey,
    interests: FxHashMap<Arc<Interest>, InterestKey>,
    groups: FxHashMap<InterestKey, Group>,
    keys: FxHashMap<Bytes, Vec<InterestKey>>,
    /// By the length of their common prefix.
    ranges: BTreeMap<usize, RangesByPrefix>,
    /// How many interests ask for previous values.
    with_previous: usize,
}

/// The watchers of one interest; never empty.
#[derive(Debug)]
pub(crate) struct Group {
    pub interest: Arc<Interest>,
    pub watchers: FxHashSet<WatcherKey>,
}

impl Index {
    pub fn insert(&mut self, watcher: WatcherKey, interest: &Arc<Interest>) {
        if let Some(group) = self.group_of(interest) {
            group.watchers.insert(watcher);
            return;
        }
        self.next_key += 1;
        self.with_previous += usize::from(interest.prev_kv);
        let key = self.next_key;
        self.interests.insert(Arc::clone(interest), key);
        let group = Group {
            interest: Arc::clone(interest),
            watchers: std::iter::once(watcher).collect(),
        };
        self.groups.insert(key, group);
        match &interest.keys {
            Keys::One(single) => self.keys.entry(single.clone()).or_default().push(key),
            range @ Keys::Range { .. } => {
                let prefix = range.common_prefix();
                let same_length = self.ranges.entry(prefix.len()).or_default();
                same_length
                    .entry(prefix)
                    .or_default()
                    .push((key, range.clone()));
            }
        }
    }

    pub fn remove(&mut self, watcher: WatcherKey, interest: &Interest) {
        let Some(group) = self.group_of(interest) else {
            return;
        };
        group.watchers.remove(&watcher);
        if group.watchers.is_empty() {
            self.remove_interest(interest);
        }
    }

    pub fn demand(&self) -> Demand {
        if self.groups.is_empty() {
            Demand::Nothing
        } else if self.with_previous == 0 {
            Demand::Events
        } else {
            Demand::EventsWithPrevious
        }
    }

    /// The watchers of each interest.
    pub fn groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.values()
    }

    /// The watchers of an interest.
    pub fn group(&self, key: InterestKey) -> Option<&Group> {
        self.groups.get(&key)
    }

    /// Calls `found` with every interest that contains the key.
    pub fn find(&self, key: &[u8], mut found: impl FnMut(InterestKey)) {
        for interest in self.keys.get(key).into_iter().flatten() {
            found(*interest);
        }
        for (length, by_prefix) in self.ranges.range(..=key.len()) {
            for (interest, range) in by_prefix.get(&key[..*length]).into_iter().flatten() {
                if range.contains(key) {
                    found(*interest);
                }
            }
        }
    }

    /// What the watchers of a key need of its change.
    pub fn selection(&self, key: &[u8]) -> Selection {
        let mut selection = Selection::Skip;
        self.find(key, |interest| {
            if self
                .group(interest)
                .is_some_and(|group| group.interest.prev_kv)
            {
                selection = Selection::EventWithPrevious;
            } else if selection == Selection::Skip {
                selection = Selection::Event;
            }
        });
        selection
    }

    fn group_of(&mut self, interest: &Interest) -> Option<&mut Group> {
        let key = self.interests.get(interest)?;
        self.groups.get_mut(key)
    }

    /// Drops an interest that has no watchers left.
    fn remove_interest(&mut self, interest: &Interest) {
        let Some(key) = self.interests.remove(interest) else {
            return;
        };
        self.groups.remove(&key);
        self.with_previous -= usize::from(interest.prev_kv);
        match &interest.keys {
            Keys::One(single) => {
                if let Some(interests) = self.keys.get_mut(single) {
                    interests.retain(|other| *other != key);
                    if interests.is_empty() {
                        self.keys.remove(single);
                    }
                }
            }
            range @ Keys::Range { .. } => self.remove_range(key, &range.common_prefix()),
        }
    }

    fn remove_range(&mut self, key: InterestKey, prefix: &[u8]) {
        let Some(same_length) = self.ranges.get_mut(&prefix.len()) else {
            return;
        };
        if let Some(ranges) = same_length.get_mut(prefix) {
            ranges.retain(|(other, _)| *other != key);
            if ranges.is_empty() {
                same_length.remove(prefix);
            }
        }
        if same_length.is_empty() {
            self.ranges.remove(&prefix.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::WatchCreateRequest;
    use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    /// A short key of few different bytes, so that keys often begin with each other.
    fn random_key(rng: &mut StdRng) -> Bytes {
        let length = rng.random_range(0..5);
        (0..length)
            .map(|_| *[0, 1, 2, 0xff].choose(rng).unwrap())
            .collect()
    }

    #[test]
    fn index_finds_the_same_watchers_as_a_scan() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut index = Index::default();
        let mut watchers: Vec<(WatcherKey, Arc<Interest>)> = Vec::new();
        for new_watcher in 0..2000 {
            let request = WatchCreateRequest {
                key: random_key(&mut rng),
                range_end: random_key(&mut rng),
                ..WatchCreateRequest::default()
            };
            if let Some(keys) = Keys::of(&request) {
                let interest = Arc::new(Interest::new(keys, &request));
                index.insert(new_watcher, &interest);
                watchers.push((new_watcher, interest));
            }
            if watchers.len() > 50 {
                let (watcher, interest) = watchers.remove(rng.random_range(0..watchers.len()));
                index.remove(watcher, &interest);
            }

            let key = random_key(&mut rng);
            let mut found: Vec<WatcherKey> = Vec::new();
            index.find(&key, |interest| {
                found.extend(&index.group(interest).unwrap().watchers)
            });
            found.sort_unstable();
            let scanned = watchers
                .iter()
                .filter(|(_, interest)| interest.keys.contains(&key));
            assert_eq!(found, Vec::from_iter(scanned.map(|(watcher, _)| *watcher)));
        }

        for (watcher, interest) in watchers {
            index.remove(watcher, &interest);
        }
        assert!(index.ranges.is_empty() && index.keys.is_empty());
    }
}
