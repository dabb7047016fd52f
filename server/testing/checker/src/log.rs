//! The event log, validated and grouped by revision.

use std::collections::BTreeMap;

use crate::{
    Base, Event, EventKind, KeyRange, KeyValue, Violation, WatchRecord, WatchReport, model::Model,
};

/// Every event since the base, with the state at each revision.
pub(crate) struct Log<'a> {
    events: &'a [Event],
    /// Where each revision after the base's begins in `events`, and where the last one ends.
    starts: Vec<usize>,
    base: i64,
    pub model: Model,
}

impl<'a> Log<'a> {
    /// Replays the events. Each must follow from the previous state by etcd's rules, and no revision may be missing.
    pub fn new(base: &Base, events: &'a [Event]) -> Result<Self, Violation> {
        let mut log = Self {
            events,
            starts: Vec::new(),
            base: base.revision,
            model: Model::new(base),
        };
        for (index, event) in events.iter().enumerate() {
            log.push(index, event)?;
        }
        log.starts.push(events.len());
        Ok(log)
    }

    fn push(&mut self, index: usize, event: &Event) -> Result<(), Violation> {
        let revision = event.kv.mod_revision;
        let broken_log = |problem: String| Violation::BrokenLog { revision, problem };
        let newest = self.base + self.starts.len() as i64;
        if revision == newest + 1 {
            self.starts.push(index);
        } else if revision != newest || self.starts.is_empty() {
            return Err(broken_log(format!("it follows {newest}")));
        }

        let before = self.model.newest(&event.kv.key);
        let expected = match event.kind {
            EventKind::Put => KeyValue {
                create_revision: before.map_or(revision, |kv| kv.create_revision),
                version: before.map_or(1, |kv| kv.version + 1),
                ..event.kv.clone()
            },
            EventKind::Delete if before.is_none() => {
                return Err(broken_log(format!("{event:?} deletes what is not there")));
            }
            EventKind::Delete => KeyValue {
                key: event.kv.key.clone(),
                mod_revision: revision,
                ..KeyValue::default()
            },
        };

        if event.kv != expected {
            return Err(broken_log(format!("{event:?} should have {expected:?}")));
        }
        if event.prev.is_some() && event.prev.as_ref() != before {
            return Err(broken_log(format!("{event:?} comes after {before:?}")));
        }
        self.model.push(event);
        Ok(())
    }

    pub fn base(&self) -> i64 {
        self.base
    }

    /// The last revision.
    pub fn last(&self) -> i64 {
        self.base + self.starts.len() as i64 - 1
    }

    pub fn events(&self) -> &'a [Event] {
        self.events
    }

    /// The events of a revision; empty if it is not in the log.
    pub fn events_at(&self, revision: i64) -> &'a [Event] {
        if revision <= self.base || revision > self.last() {
            return &[];
        }
        let index = (revision - self.base - 1) as usize;
        &self.events[self.starts[index]..self.starts[index + 1]]
    }
}

/// Whether the events are equal, ignoring their previous values.
pub(crate) fn are_same_events(first: &[Event], second: &[Event]) -> bool {
    first.len() == second.len()
        && first
            .iter()
            .zip(second)
            .all(|(a, b)| a.kind == b.kind && a.kv == b.kv)
}

/// Merges the events of the watchers that watch all keys into one log.
///
/// # Errors
/// [`Violation::WatchWrongEvent`] if two watchers received different events for one revision.
pub fn log_of(watches: &[WatchRecord]) -> Result<Vec<Event>, Violation> {
    let mut log: BTreeMap<i64, Vec<Event>> = BTreeMap::new();
    let watches_all_keys = |watch: &&WatchRecord| watch.keys == KeyRange::all();
    for (watcher, watch) in watches
        .iter()
        .enumerate()
        .filter(|(_, watch)| watches_all_keys(watch))
    {
        for response in &watch.responses {
            let WatchReport::Events(events) = &response.report else {
                continue;
            };
            for received in events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
                let known = log
                    .entry(received[0].kv.mod_revision)
                    .or_insert_with(|| received.to_vec());
                if !are_same_events(known, received) {
                    return Err(Violation::WatchWrongEvent {
                        watcher,
                        event: format!("{received:?}"),
                        found: format!("{known:?}"),
                    });
                }
            }
        }
    }
    Ok(log.into_values().flatten().collect())
}
