//! Kubernetes events of clusters. They are informational: no decision depends on them.
//!
//! The client library's recorder is not used. It merges events with the same reason regardless of their notes, so only
//! the first of three members would be named.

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
const SERIES: Duration = Duration::from_secs(360);
/// Maximum length of a note that Kubernetes accepts, in bytes.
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
type Key = (String, String, String);

struct PublishedEvent {
    name: String,
    count: i32,
    last: Timestamp,
}

/// Writes events.
pub struct Events {
    client: Client,
    /// Names this process.
    instance: String,
    known: Mutex<BTreeMap<Key, PublishedEvent>>,
}

impl Events {
    /// `instance` names this process.
    pub fn new(client: Client, instance: &str) -> Self {
        Self {
            client,
            instance: instance.to_owned(),
            known: Mutex::default(),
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

        if let Some((name, count)) = self.count(&key, now) {
            let series = json!({ "count": count, "lastObservedTime": MicroTime(now) });
            let patch = Patch::Merge(json!({ "series": series }));
            match events.patch(&name, &PatchParams::default(), &patch).await {
                // It was deleted meanwhile.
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
            last: now,
        };
        self.known.lock().insert(key, published);
        Ok(())
    }

    /// Counts a repetition. Returns the name of the repeated event and its new count.
    fn count(&self, key: &Key, now: Timestamp) -> Option<(String, i32)> {
        let mut published = self.known.lock();
        published.retain(|_, published| now.duration_since(published.last).unsigned_abs() < SERIES);
        let event = published.get_mut(key)?;
        event.count = event.count.saturating_add(1);
        event.last = now;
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
        let long = format!("a{}", "ä".repeat(MAX_NOTE_BYTES));
        assert_eq!(truncate_note(&long).len(), MAX_NOTE_BYTES - 1);
        assert_eq!(truncate_note("short"), "short");
    }
}
