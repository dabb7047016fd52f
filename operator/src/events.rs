//! Kubernetes events of clusters. They are informational: no decision depends on them.
//!
//! kube's `Recorder` is not used. It merges events with the same reason regardless of their notes, so of three events
//! about three members only the first would be shown.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{
    api::{core::v1::ObjectReference, events::v1::Event},
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta},
};
use kube::{
    Api, Client,
    api::{Patch, PatchParams, PostParams},
};
use parking_lot::Mutex;
use planner::event::EventType;
use serde_json::json;

use crate::act::api::MANAGER;

/// An event that repeats within this time increments the count of the series instead of creating an object.
const SERIES_WINDOW: Duration = Duration::from_secs(360);
/// Maximum length of a note in bytes. It stays below Kubernetes' limit of 1024.
const MAX_NOTE_BYTES: usize = 1000;

/// The content of an event.
#[derive(Clone, Copy, Debug)]
pub struct EventContent<'a> {
    /// Its type.
    pub kind: EventType,
    /// The reason, in one word.
    pub reason: &'a str,
    /// What the operator did, in one word.
    pub action: &'a str,
    /// What happened.
    pub note: &'a str,
}

/// Identifies a repeated event: the cluster's UID, the reason and the note.
type EventKey = (String, String, String);

struct PublishedEvent {
    name: String,
    count: i32,
    last_seen_at: Timestamp,
}

/// Writes events.
pub struct Events {
    client: Client,
    /// The name of this operator process, for the field `reportingInstance`.
    instance: String,
    recent_events: Mutex<BTreeMap<EventKey, PublishedEvent>>,
}

impl Events {
    /// `instance` names this process.
    pub fn new(client: Client, instance: &str) -> Self {
        Self {
            client,
            instance: instance.to_owned(),
            recent_events: Mutex::default(),
        }
    }

    /// Writes an event about an object, or increments the count of an equal one.
    ///
    /// # Errors
    /// The API server refused it or did not respond.
    pub async fn publish(
        &self,
        regarding: &ObjectReference,
        content: EventContent<'_>,
    ) -> kube::Result<()> {
        let now = Timestamp::now();
        let note = truncate_note(content.note);
        let uid = regarding.uid.clone().unwrap_or_default();
        let key = (uid, content.reason.to_owned(), note.to_owned());
        let namespace = regarding.namespace.clone().unwrap_or_default();
        let events: Api<Event> = Api::namespaced(self.client.clone(), &namespace);

        if let Some((name, count)) = self.count_repetition(&key, now) {
            let series = json!({ "count": count, "lastObservedTime": MicroTime(now) });
            let patch = Patch::Merge(json!({ "series": series }));
            match events.patch(&name, &PatchParams::default(), &patch).await {
                // The Event was deleted meanwhile, so a new one is created below.
                Err(kube::Error::Api(status)) if status.is_not_found() => {}
                response => return response.map(drop),
            }
        }

        let cluster = regarding.name.as_deref().unwrap_or_default();
        let name = format!("{cluster}.{:x}", now.as_nanosecond());
        let event = Event {
            action: Some(content.action.to_owned()),
            event_time: Some(MicroTime(now)),
            metadata: ObjectMeta {
                name: Some(name.clone()),
                namespace: Some(namespace),
                ..ObjectMeta::default()
            },
            note: Some(note.to_owned()),
            reason: Some(content.reason.to_owned()),
            regarding: Some(regarding.clone()),
            reporting_controller: Some(MANAGER.to_owned()),
            reporting_instance: Some(self.instance.clone()),
            type_: Some(format!("{:?}", content.kind)),
            ..Event::default()
        };

        events.create(&PostParams::default(), &event).await?;
        let published = PublishedEvent {
            name,
            count: 1,
            last_seen_at: now,
        };
        self.recent_events.lock().insert(key, published);
        Ok(())
    }

    /// If an equal event was published recently, increments its count and returns its name and new count.
    fn count_repetition(&self, key: &EventKey, now: Timestamp) -> Option<(String, i32)> {
        let mut recent_events = self.recent_events.lock();
        recent_events.retain(|_, event| {
            now.duration_since(event.last_seen_at).unsigned_abs() < SERIES_WINDOW
        });
        let event = recent_events.get_mut(key)?;
        event.count = event.count.saturating_add(1);
        event.last_seen_at = now;
        Some((event.name.clone(), event.count))
    }
}

fn truncate_note(note: &str) -> &str {
    &note[..note.floor_char_boundary(MAX_NOTE_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_note_is_cut_between_two_characters() {
        // "ä" has two bytes, so after the "a" the limit falls into the middle of a character.
        let long = format!("a{}", "ä".repeat(MAX_NOTE_BYTES));
        assert_eq!(truncate_note(&long).len(), MAX_NOTE_BYTES - 1);
        assert_eq!(truncate_note("short"), "short");
    }
}
