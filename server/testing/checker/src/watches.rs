//! Checks watch responses against the log.

use crate::{
    Event, History, Summary, Violation, WatchRecord, WatchReport, WatchResponse,
    check::Compactions, log::Log,
};

/// Checks every watcher. Events must be ordered, unique, atomic and complete, with the right previous states. Progress
/// notifications and compaction errors must be true.
pub(crate) fn check(
    history: &History,
    log: &Log<'_>,
    compactions: &Compactions,
    summary: &mut Summary,
) -> Result<(), Violation> {
    for (id, watch) in history.watches.iter().enumerate() {
        let watched_events = log
            .events()
            .iter()
            .filter(|event| watch.keys.contains(&event.kv.key));
        let mut watcher = Watcher {
            id,
            watch,
            log,
            compactions,
            expected_events: watched_events.collect(),
            response_index: 0,
            session: Session::default(),
        };
        for (response_index, response) in watch.responses.iter().enumerate() {
            watcher.response_index = response_index;
            watcher.check_response(response, summary)?;
        }
        watcher.finish()?;
    }
    Ok(())
}

/// A watcher from one creation to the next.
#[derive(Default)]
struct Session {
    is_active: bool,
    /// Its first revision.
    from: i64,
    /// The index of the next expected event in `expected_events`.
    position: usize,
    /// No further event may have a lower revision.
    next: i64,
}

struct Watcher<'a> {
    id: usize,
    watch: &'a WatchRecord,
    log: &'a Log<'a>,
    compactions: &'a Compactions,
    /// The events of its keys.
    expected_events: Vec<&'a Event>,
    /// The index of the response that is being checked.
    response_index: usize,
    session: Session,
}

impl Watcher<'_> {
    fn check_response(
        &mut self,
        response: &WatchResponse,
        summary: &mut Summary,
    ) -> Result<(), Violation> {
        let revision = response.revision;
        if revision > self.log.last() {
            return Err(Violation::UnknownRevision {
                operation: format!("watcher {}: {response:?}", self.id),
                revision,
                last: self.log.last(),
            });
        }

        match &response.report {
            WatchReport::Created { from } => {
                let from = match from {
                    0 => revision + 1,
                    from => *from,
                };
                self.session = Session {
                    is_active: true,
                    from,
                    position: self
                        .expected_events
                        .partition_point(|event| event.kv.mod_revision < from),
                    next: from,
                };
                Ok(())
            }
            WatchReport::Events(events) => {
                summary.events += events.len();
                self.check_events(response, events)
            }
            WatchReport::Progress => {
                summary.progress += 1;
                self.check_progress(revision)
            }
            WatchReport::Compacted { compact_revision } => {
                let possible = self.compactions.possibly_compacted(response.at);
                let next = self.session.next;
                let compacted = *compact_revision;
                self.session.is_active = false;
                if compacted <= possible && next < compacted {
                    Ok(())
                } else {
                    Err(Violation::WatchFalseCompacted {
                        watcher: self.id,
                        next,
                        compacted,
                    })
                }
            }
            WatchReport::Ended => {
                self.session.is_active = false;
                Ok(())
            }
        }
    }

    fn check_events(
        &mut self,
        response: &WatchResponse,
        events: &[Event],
    ) -> Result<(), Violation> {
        for event in events {
            self.check_event(response, event)?;
        }
        let Some(last) = events.last() else {
            return Ok(());
        };

        let event_revision = last.kv.mod_revision;
        if response.revision < event_revision {
            return Err(Violation::WatchOldHeader {
                watcher: self.id,
                revision: response.revision,
                event_revision,
            });
        }
        match self.expected_events.get(self.session.position) {
            Some(event) if event.kv.mod_revision == event_revision => Err(Violation::WatchSplit {
                watcher: self.id,
                revision: event_revision,
            }),
            _ => Ok(()),
        }
    }

    fn check_event(&mut self, response: &WatchResponse, event: &Event) -> Result<(), Violation> {
        let expected = self.expected_events.get(self.session.position).copied();
        let is_expected = |expected: &Event| {
            expected.kv.mod_revision == event.kv.mod_revision && expected.kv.key == event.kv.key
        };
        match expected.filter(|expected| is_expected(expected)) {
            Some(expected) if self.session.is_active => {
                if expected.kv != event.kv || expected.kind != event.kind {
                    return Err(self.wrong_event(event));
                }
                self.session.position += 1;
                self.session.next = event.kv.mod_revision + 1;
                self.check_previous(response, event)
            }
            _ => Err(self.classify_unexpected(event, expected)),
        }
    }

    /// Classifies an event that is not the expected one.
    fn classify_unexpected(&self, event: &Event, expected: Option<&Event>) -> Violation {
        let watcher = self.id;
        let session = &self.session;
        let revision = event.kv.mod_revision;
        let text = format!("{event:?}");
        if !session.is_active || revision < session.from || !self.watch.keys.contains(&event.kv.key)
        {
            return Violation::WatchUnwanted {
                watcher,
                event: text,
            };
        }

        let is_same = |other: &&Event| other.kind == event.kind && other.kv == event.kv;
        let Some(position) = self.expected_events.iter().position(is_same) else {
            return self.wrong_event(event);
        };
        let Some(expected) = expected.filter(|_| position >= session.position) else {
            return Violation::WatchDuplicate {
                watcher,
                event: text,
            };
        };

        // The violation depends on whether the skipped event arrives later.
        if !self.comes_later(expected) {
            Violation::WatchGap {
                watcher,
                missing: format!("{expected:?}"),
                instead: text,
            }
        } else if expected.kv.mod_revision == revision {
            Violation::WatchSplit { watcher, revision }
        } else {
            Violation::WatchDisorder {
                watcher,
                event: text,
                before: expected.kv.mod_revision,
            }
        }
    }

    /// Whether an event is in this response, or in a later one of this session.
    fn comes_later(&self, event: &Event) -> bool {
        self.watch.responses[self.response_index..]
            .iter()
            .take_while(|other| !matches!(other.report, WatchReport::Created { .. }))
            .filter_map(|response| match &response.report {
                WatchReport::Events(events) => Some(events),
                _ => None,
            })
            .flatten()
            .any(|later| later.kind == event.kind && later.kv == event.kv)
    }

    fn wrong_event(&self, event: &Event) -> Violation {
        Violation::WatchWrongEvent {
            watcher: self.id,
            event: format!("{event:?}"),
            found: format!("{:?}", self.log.events_at(event.kv.mod_revision)),
        }
    }

    /// The previous state must be correct. It may be missing only if it may be compacted.
    fn check_previous(&self, response: &WatchResponse, event: &Event) -> Result<(), Violation> {
        let revision = event.kv.mod_revision;
        let expected = self
            .log
            .model
            .get(&event.kv.key, revision - 1)
            .filter(|_| self.watch.prev_kv);
        let compacted = self.compactions.possibly_compacted(response.at) >= revision;
        if event.prev.as_ref() == expected || (event.prev.is_none() && compacted) {
            return Ok(());
        }
        Err(Violation::WatchWrongPrevious {
            watcher: self.id,
            event: format!("{event:?}"),
            expected: format!("{expected:?}"),
        })
    }

    fn check_progress(&mut self, revision: i64) -> Result<(), Violation> {
        let next = self.expected_events.get(self.session.position);
        if let Some(missing) = next.filter(|event| event.kv.mod_revision <= revision) {
            return Err(Violation::WatchEarlyProgress {
                watcher: self.id,
                revision,
                missing: format!("{missing:?}"),
            });
        }
        self.session.next = self.session.next.max(revision + 1);
        Ok(())
    }

    /// The revision that the recorder waited for must have arrived.
    fn finish(&self) -> Result<(), Violation> {
        let next = self.expected_events.get(self.session.position);
        match next.filter(|event| event.kv.mod_revision <= self.watch.reached) {
            Some(missing) => Err(Violation::WatchGap {
                watcher: self.id,
                missing: format!("{missing:?}"),
                instead: "nothing more".to_owned(),
            }),
            None => Ok(()),
        }
    }
}
