//! Checks the responses that watchers received against the log of all events.

use crate::{
    Event, History, Summary, Violation, WatchRecord, WatchReport, WatchResponse,
    check::Compactions, log::Log,
};

/// Checks every watcher. Events must be ordered, unique, atomic and complete, with the right previous states. Progress
/// notifications and compaction errors must be justified.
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
            state: WatcherState::default(),
        };
        for (response_index, response) in watch.responses.iter().enumerate() {
            watcher.response_index = response_index;
            watcher.check_response(response, summary)?;
        }
        watcher.check_nothing_is_missing()?;
    }
    Ok(())
}

/// The state of a watcher since the client last created it.
#[derive(Default)]
struct WatcherState {
    /// Whether the watcher was created and has not been canceled or lost since.
    is_active: bool,
    /// The first revision that the watcher must receive.
    start_revision: i64,
    /// The index of the next expected event in `expected_events`.
    next_event_index: usize,
    /// The revision after the last event or progress notification. No further event may have a lower revision.
    next_revision: i64,
}

/// Checks the responses of one recorded watcher, in order.
struct Watcher<'a> {
    /// The index in `History::watches`.
    id: usize,
    watch: &'a WatchRecord,
    log: &'a Log<'a>,
    compactions: &'a Compactions,
    /// All logged events in the watcher's key range.
    expected_events: Vec<&'a Event>,
    /// The index of the response that is being checked.
    response_index: usize,
    state: WatcherState,
}

impl Watcher<'_> {
    fn check_response(
        &mut self,
        response: &WatchResponse,
        summary: &mut Summary,
    ) -> Result<(), Violation> {
        let revision = response.revision;
        if revision > self.log.last_revision() {
            return Err(Violation::UnknownRevision {
                operation: format!("watcher {}: {response:?}", self.id),
                revision,
                last: self.log.last_revision(),
            });
        }

        match &response.report {
            WatchReport::Created { from } => {
                // A watcher without a start revision begins after the revision in the header.
                let start_revision = if *from == 0 { revision + 1 } else { *from };
                self.state = WatcherState {
                    is_active: true,
                    start_revision,
                    next_event_index: self
                        .expected_events
                        .partition_point(|event| event.kv.mod_revision < start_revision),
                    next_revision: start_revision,
                };
                Ok(())
            }
            WatchReport::Events(events) => {
                summary.events += events.len();
                self.check_events(response, events)
            }
            WatchReport::Progress => {
                summary.progress_notifications += 1;
                self.check_progress(revision)
            }
            WatchReport::Compacted { compact_revision } => {
                // The cancellation is valid only if such a compaction was requested, and if the watcher still needs a
                // revision that it removes.
                let compaction_was_requested =
                    *compact_revision <= self.compactions.possibly_compacted_revision(response.at);
                let next_revision = self.state.next_revision;
                self.state.is_active = false;
                if compaction_was_requested && next_revision < *compact_revision {
                    Ok(())
                } else {
                    Err(Violation::WatchFalseCompacted {
                        watcher: self.id,
                        next: next_revision,
                        compacted: *compact_revision,
                    })
                }
            }
            WatchReport::Ended => {
                self.state.is_active = false;
                Ok(())
            }
        }
    }

    /// Checks each event of one response, and then the response as a whole.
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
        // The header must not be older than the newest event.
        if response.revision < event_revision {
            return Err(Violation::WatchOldHeader {
                watcher: self.id,
                revision: response.revision,
                event_revision,
            });
        }
        // All events of one revision must arrive in one response.
        match self.expected_events.get(self.state.next_event_index) {
            Some(event) if event.kv.mod_revision == event_revision => Err(Violation::WatchSplit {
                watcher: self.id,
                revision: event_revision,
            }),
            _ => Ok(()),
        }
    }

    /// Checks that `event` is the next event of the log in the watcher's range, and advances past it.
    fn check_event(&mut self, response: &WatchResponse, event: &Event) -> Result<(), Violation> {
        let expected = self
            .expected_events
            .get(self.state.next_event_index)
            .copied();
        let has_same_key_and_revision = |expected: &Event| {
            expected.kv.mod_revision == event.kv.mod_revision && expected.kv.key == event.kv.key
        };
        match expected.filter(|expected| has_same_key_and_revision(expected)) {
            Some(expected) if self.state.is_active => {
                if expected.kv != event.kv || expected.kind != event.kind {
                    return Err(self.wrong_event(event));
                }
                self.state.next_event_index += 1;
                self.state.next_revision = event.kv.mod_revision + 1;
                self.check_prev_kv(response, event)
            }
            _ => Err(self.classify_unexpected(event, expected)),
        }
    }

    /// Classifies an event that is not the expected one.
    fn classify_unexpected(&self, event: &Event, expected: Option<&Event>) -> Violation {
        let watcher = self.id;
        let state = &self.state;
        let revision = event.kv.mod_revision;
        let event_text = format!("{event:?}");
        let is_requested = state.is_active
            && revision >= state.start_revision
            && self.watch.keys.contains(&event.kv.key);
        if !is_requested {
            return Violation::WatchUnwanted {
                watcher,
                event: event_text,
            };
        }

        let is_same = |other: &&Event| other.kind == event.kind && other.kv == event.kv;
        let Some(event_index) = self.expected_events.iter().position(is_same) else {
            return self.wrong_event(event);
        };
        let was_received = event_index < state.next_event_index;
        let Some(expected) = expected.filter(|_| !was_received) else {
            return Violation::WatchDuplicate {
                watcher,
                event: event_text,
            };
        };

        // The watcher skipped `expected`. That is a gap if it never arrives, and a wrong order if it arrives later.
        if !self.arrives_now_or_later(expected) {
            Violation::WatchGap {
                watcher,
                missing: format!("{expected:?}"),
                instead: event_text,
            }
        } else if expected.kv.mod_revision == revision {
            Violation::WatchSplit { watcher, revision }
        } else {
            Violation::WatchDisorder {
                watcher,
                event: event_text,
                before: expected.kv.mod_revision,
            }
        }
    }

    /// Whether an event is in this response, or in a later one before the watcher is recreated.
    fn arrives_now_or_later(&self, event: &Event) -> bool {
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

    /// Checks an event's `prev_kv`. It may be missing only if a compaction may have removed the previous version.
    fn check_prev_kv(&self, response: &WatchResponse, event: &Event) -> Result<(), Violation> {
        let revision = event.kv.mod_revision;
        let expected = self
            .log
            .model
            .get(&event.kv.key, revision - 1)
            .filter(|_| self.watch.prev_kv);
        let may_be_compacted =
            self.compactions.possibly_compacted_revision(response.at) >= revision;
        if event.prev.as_ref() == expected || (event.prev.is_none() && may_be_compacted) {
            return Ok(());
        }
        Err(Violation::WatchWrongPrevious {
            watcher: self.id,
            event: format!("{event:?}"),
            expected: format!("{expected:?}"),
        })
    }

    /// A progress notification is valid only after all watched events up to its revision.
    fn check_progress(&mut self, revision: i64) -> Result<(), Violation> {
        let next_event = self.expected_events.get(self.state.next_event_index);
        if let Some(missing) = next_event.filter(|event| event.kv.mod_revision <= revision) {
            return Err(Violation::WatchEarlyProgress {
                watcher: self.id,
                revision,
                missing: format!("{missing:?}"),
            });
        }
        self.state.next_revision = self.state.next_revision.max(revision + 1);
        Ok(())
    }

    /// Checks that the watcher received all events up to the revision that the recorder waited for at the end.
    fn check_nothing_is_missing(&self) -> Result<(), Violation> {
        let next_event = self.expected_events.get(self.state.next_event_index);
        match next_event.filter(|event| event.kv.mod_revision <= self.watch.reached) {
            Some(missing) => Err(Violation::WatchGap {
                watcher: self.id,
                missing: format!("{missing:?}"),
                instead: "nothing more".to_owned(),
            }),
            None => Ok(()),
        }
    }
}
