//! Finds the watchers of a key.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use mvcc::Selection;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::watcher::{Interest, Keys, WatcherHandle};

/// Identifies an interest of synced watchers; never reused.
pub(crate) type InterestId = u64;

/// What the synced watchers need of the next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// There are no synced watchers.
    Nothing,
    /// The batch's events, but no previous values.
    Events,
    /// The batch's events with their previous values.
    EventsWithPrevious,
    /// The batch is too large to pass through the hub at once. The watchers read it from history, a piece at a time.
    History,
}

/// Watched ranges, each with its interest, grouped by the prefix that all keys of the range share.
type RangesByPrefix = FxHashMap<Bytes, Vec<(InterestId, Keys)>>;

/// Watchers by interest. Any number of watchers with equal interest form one entry.
///
/// A range is filed under the prefix that all its keys have in common. So finding the watchers of a key takes one
/// lookup for each length that those prefixes have, and checks only the ranges that are filed under a prefix of the
/// key.
#[derive(Debug, Default)]
pub(crate) struct Index {
    last_interest_id: InterestId,
    interests: FxHashMap<Arc<Interest>, InterestId>,
    groups: FxHashMap<InterestId, Group>,
    /// The interests in single keys.
    keys: FxHashMap<Bytes, Vec<InterestId>>,
    /// The interests in ranges, by the length of their common prefix.
    ranges: BTreeMap<usize, RangesByPrefix>,
    /// How many interests ask for previous values.
    prev_kv_interest_count: usize,
}

/// The watchers of one interest; never empty.
#[derive(Debug)]
pub(crate) struct Group {
    pub interest: Arc<Interest>,
    pub watchers: FxHashSet<WatcherHandle>,
}

impl Index {
    /// Adds a watcher to the group of its interest, and creates that group if the interest is new.
    pub fn insert(&mut self, watcher: WatcherHandle, interest: &Arc<Interest>) {
        if let Some(group) = self.group_of(interest) {
            group.watchers.insert(watcher);
            return;
        }
        self.last_interest_id += 1;
        self.prev_kv_interest_count += usize::from(interest.prev_kv);
        let interest_id = self.last_interest_id;
        self.interests.insert(Arc::clone(interest), interest_id);
        let group = Group {
            interest: Arc::clone(interest),
            watchers: std::iter::once(watcher).collect(),
        };
        self.groups.insert(interest_id, group);
        match &interest.keys {
            Keys::One(single) => self
                .keys
                .entry(single.clone())
                .or_default()
                .push(interest_id),
            range @ Keys::Range { .. } => {
                let prefix = range.common_prefix();
                let by_prefix = self.ranges.entry(prefix.len()).or_default();
                by_prefix
                    .entry(prefix)
                    .or_default()
                    .push((interest_id, range.clone()));
            }
        }
    }

    pub fn remove(&mut self, watcher: WatcherHandle, interest: &Interest) {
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
        } else if self.prev_kv_interest_count == 0 {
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
    pub fn group(&self, interest_id: InterestId) -> Option<&Group> {
        self.groups.get(&interest_id)
    }

    /// Calls `on_match` with every interest that contains the key. Returns how many interests it has looked at.
    pub fn find(&self, key: &[u8], mut on_match: impl FnMut(InterestId)) -> usize {
        let mut count = 0;
        self.candidates(key).for_each(|found| {
            found.into_iter().for_each(&mut on_match);
            count += 1;
        });
        count
    }

    /// For each interest that may contain the key, its ID if it does.
    fn candidates(&self, key: &[u8]) -> impl Iterator<Item = Option<InterestId>> {
        let singles = self.keys.get(key).into_iter().flatten();
        let ranges = self.candidate_ranges(key);
        singles.map(|interest_id| Some(*interest_id)).chain(
            ranges.map(move |(interest_id, range)| range.contains(key).then_some(*interest_id)),
        )
    }

    /// The ranges that are filed under a prefix of the key. No other range can contain it.
    fn candidate_ranges(&self, key: &[u8]) -> impl Iterator<Item = &(InterestId, Keys)> {
        let by_length = self.ranges.range(..=key.len());
        by_length
            .filter_map(|(length, by_prefix)| by_prefix.get(&key[..*length]))
            .flatten()
    }

    /// What the watchers of a key need of its change. The previous value is selected if any of them wants it.
    pub fn selection(&self, key: &[u8]) -> Selection {
        let mut selection = Selection::Skip;
        for interest_id in self.candidates(key).flatten() {
            if self
                .group(interest_id)
                .is_some_and(|group| group.interest.prev_kv)
            {
                return Selection::EventWithPrevious;
            }
            selection = Selection::Event;
            if self.prev_kv_interest_count == 0 {
                break;
            }
        }
        selection
    }

    fn group_of(&mut self, interest: &Interest) -> Option<&mut Group> {
        let interest_id = self.interests.get(interest)?;
        self.groups.get_mut(interest_id)
    }

    /// Drops an interest that has no watchers left.
    fn remove_interest(&mut self, interest: &Interest) {
        let Some(interest_id) = self.interests.remove(interest) else {
            return;
        };
        self.groups.remove(&interest_id);
        self.prev_kv_interest_count -= usize::from(interest.prev_kv);
        match &interest.keys {
            Keys::One(single) => {
                if let Some(interests) = self.keys.get_mut(single) {
                    interests.retain(|other| *other != interest_id);
                    if interests.is_empty() {
                        self.keys.remove(single);
                    }
                }
            }
            range @ Keys::Range { .. } => self.remove_range(interest_id, &range.common_prefix()),
        }
    }

    /// Removes the range of an interest, and the maps that become empty by that.
    fn remove_range(&mut self, interest_id: InterestId, prefix: &[u8]) {
        let Some(by_prefix) = self.ranges.get_mut(&prefix.len()) else {
            return;
        };
        if let Some(ranges) = by_prefix.get_mut(prefix) {
            ranges.retain(|(other, _)| *other != interest_id);
            if ranges.is_empty() {
                by_prefix.remove(prefix);
            }
        }
        if by_prefix.is_empty() {
            self.ranges.remove(&prefix.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::WatchCreateRequest;
    use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    /// A short key of few different bytes, so that one key is often a prefix of another.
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
        let mut watchers: Vec<(WatcherHandle, Arc<Interest>)> = Vec::new();
        for new_watcher in 0..2000 {
            // Add a random watcher, and remove a random one if there are more than 50.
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

            // The index must find exactly the watchers whose keys contain a random key.
            let key = random_key(&mut rng);
            let mut found: Vec<WatcherHandle> = Vec::new();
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

    #[test]
    fn change_checks_only_watchers_of_its_prefixes() {
        let mut index = Index::default();
        for watcher in 0..10_000 {
            let prefix = format!("/registry/pods/team-{watcher}/");
            let request = WatchCreateRequest {
                range_end: proto::keys::range_end(prefix.as_bytes()).into(),
                key: prefix.into(),
                ..WatchCreateRequest::default()
            };
            let interest = Interest::new(Keys::of(&request).unwrap(), &request);
            index.insert(watcher, &Arc::new(interest));
        }
        let checked = |key: &str| index.candidate_ranges(key.as_bytes()).count();
        assert_eq!(checked("/registry/leases/node"), 0);
        // The ranges are filed without their last byte, so those of the teams 1, 12 and 123 are checked too.
        assert_eq!(checked("/registry/pods/team-1234/pod"), 4);
    }
}
