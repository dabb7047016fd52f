//! The event log, validated and grouped by revision.

use std::collections::BTreeMap;

use crate::{
    Base, Event, EventKind, KeyRange, KeyValue, Violation, WatchRecord, WatchReport, model::Model,
};

/// Every event since the recording began, with the state at each revision.
pub(crate) struct Log<'a> {
    events: &'a [Event],
    /// For each revision, the index of its first event in `events`. A final entry holds `events.len()`.
    revision_offsets: Vec<usize>,
    base_revision: i64,
    pub model: Model,
}

impl<'a> Log<'a> {
    /// Replays the events. Each must follow from the previous state by etcd's rules, and no revision may be missing.
    pub fn new(base: &Base, events: &'a [Event]) -> Result<Self, Violation> {
        let mut log = Self {
            events,
            revision_offsets: Vec::new(),
            base_revision: base.revision,
            model: Model::new(base),
        };
        for (index, event) in events.iter().enumerate() {
            log.replay_event(index, event)?;
        }
        log.revision_offsets.push(events.len());
        Ok(log)
    }

    /// Validates `events[index]` against the state so far, and applies it to the model.
    fn replay_event(&mut self, index: usize, event: &Event) -> Result<(), Violation> {
        let revision = event.kv.mod_revision;
        let broken_log = |problem: String| Violation::BrokenLog { revision, problem };
        // An event either begins the next revision, or belongs to the same revision as the previous event.
        let newest_revision = self.base_revision + self.revision_offsets.len() as i64;
        if revision == newest_revision + 1 {
            self.revision_offsets.push(index);
        } else if revision != newest_revision || self.revision_offsets.is_empty() {
            return Err(broken_log(format!("it follows {newest_revision}")));
        }

        // The event's revisions and version must follow from the previous state of its key.
        let previous_kv = self.model.newest(&event.kv.key);
        let expected = match event.kind {
            EventKind::Put => KeyValue {
                create_revision: previous_kv.map_or(revision, |kv| kv.create_revision),
                version: previous_kv.map_or(1, |kv| kv.version + 1),
                ..event.kv.clone()
            },
            EventKind::Delete if previous_kv.is_none() => {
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
        if event.prev.is_some() && event.prev.as_ref() != previous_kv {
            return Err(broken_log(format!("{event:?} comes after {previous_kv:?}")));
        }
        self.model.push(event);
        Ok(())
    }

    /// The revision before the first event.
    pub fn base_revision(&self) -> i64 {
        self.base_revision
    }

    /// The revision of the last event, or the base revision if there are no events.
    pub fn last_revision(&self) -> i64 {
        // The final entry of `revision_offsets` only marks the end, and is not a revision.
        self.base_revision + self.revision_offsets.len() as i64 - 1
    }

    pub fn events(&self) -> &'a [Event] {
        self.events
    }

    /// The events of a revision; empty if it is not in the log.
    pub fn events_at(&self, revision: i64) -> &'a [Event] {
        if revision <= self.base_revision || revision > self.last_revision() {
            return &[];
        }
        let index = (revision - self.base_revision - 1) as usize;
        &self.events[self.revision_offsets[index]..self.revision_offsets[index + 1]]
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
    let mut events_by_revision: BTreeMap<i64, Vec<Event>> = BTreeMap::new();
    for (watcher, watch) in watches.iter().enumerate() {
        if watch.keys != KeyRange::all() {
            continue;
        }
        for response in &watch.responses {
            let WatchReport::Events(events) = &response.report else {
                continue;
            };
            for received in events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
                // The first watcher to report a revision defines it. All later reports must agree.
                let known = events_by_revision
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
    Ok(events_by_revision.into_values().flatten().collect())
}
