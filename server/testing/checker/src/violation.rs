//! The violations that a history can have.

use thiserror::Error;

/// The first recorded behaviour that a correct etcd could not have shown. Operations are printed as they were recorded.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Violation {
    /// The log of events contradicts itself, or lacks a revision.
    #[error("the log of events is broken at revision {revision}: {problem}")]
    BrokenLog {
        /// The revision.
        revision: i64,
        /// The inconsistency.
        problem: String,
    },
    /// A write was acknowledged, but the log has something else or nothing at its revision.
    #[error("acknowledged and not there: {operation}; the log has at its revision {found}")]
    LostWrite {
        /// The write.
        operation: String,
        /// What the log has instead.
        found: String,
    },
    /// Two writes got the same revision.
    #[error("revision {revision} was given to two writes: {first}, and {second}")]
    SharedRevision {
        /// The revision.
        revision: i64,
        /// The first write.
        first: String,
        /// The second write.
        second: String,
    },
    /// A response does not match the state at its revision.
    #[error("wrong answer to {operation}: at its revision it is {expected}")]
    WrongAnswer {
        /// The operation with its response.
        operation: String,
        /// The expected response.
        expected: String,
    },
    /// A response has a revision that never existed.
    #[error("an answer from revision {revision}, and the last one is {last}: {operation}")]
    UnknownRevision {
        /// The operation with its response.
        operation: String,
        /// Its revision.
        revision: i64,
        /// The last revision of the log.
        last: i64,
    },
    /// A linearizable operation saw a state older than what was known before it began.
    #[error("stale: revision {known} was known before {operation} began")]
    StaleRead {
        /// The operation with its response.
        operation: String,
        /// The newest revision that any client had seen before the operation began.
        known: i64,
    },
    /// A write got a lower revision than another write that was acknowledged before it began.
    #[error("reordered: a write of revision {known} was acknowledged before {operation} began")]
    ReorderedWrite {
        /// The write.
        operation: String,
        /// The revision of the write that was acknowledged first.
        known: i64,
    },
    /// A write was visible before it was sent.
    #[error("seen before it was asked for: revision {known} was known before {operation} began")]
    VisibleEarly {
        /// The write.
        operation: String,
        /// The newest revision that any client had seen before the write was sent.
        known: i64,
    },
    /// Serializable reads of one member went back in time.
    #[error("member {member} went back in time from revision {known}: {operation}")]
    BackInTime {
        /// The member.
        member: u64,
        /// The newer revision that the member had already returned.
        known: i64,
        /// The operation with its response.
        operation: String,
    },
    /// A change that no client requested, or that was applied more often than it was requested.
    #[error("no client requested the change at revision {revision}: {events}")]
    InventedWrite {
        /// The revision.
        revision: i64,
        /// Its events.
        events: String,
    },
    /// A write was applied although it was refused.
    #[error("refused, and done at revision {revision}: {operation}")]
    RefusedWriteApplied {
        /// The revision.
        revision: i64,
        /// The write.
        operation: String,
    },
    /// The keys of a lease were deleted before its TTL had elapsed.
    #[error("lease {lease} ended early, at revision {revision}: {why}")]
    EarlyExpiry {
        /// The lease.
        lease: i64,
        /// The revision.
        revision: i64,
        /// The time at which the deletion was seen, and the earliest time at which the lease could expire.
        why: String,
    },
    /// A revision was wrongly reported as compacted or in the future.
    #[error("refused without a reason: {operation}")]
    FalseRefusal {
        /// The operation.
        operation: String,
    },
    /// A read succeeded although its revision was compacted before it began.
    #[error("answered although compacted at {compacted}: {operation}")]
    ReadOfCompacted {
        /// The operation.
        operation: String,
        /// The revision of the compaction.
        compacted: i64,
    },
    /// No order of the operations on a key explains their responses.
    #[error(
        "no order explains the {operations} operations on key {key}; the longest fails at {at}"
    )]
    NotLinearizable {
        /// The key.
        key: String,
        /// The number of operations on the key.
        operations: usize,
        /// The operation at which the longest valid order ends, because its response does not fit.
        at: String,
    },
    /// The search for a linearizable order was aborted, because it had too many states.
    #[error("undecided: the operations on key {key} overlap too much")]
    Undecided {
        /// The key.
        key: String,
    },
    /// [`crate::check_keys`] cannot check this operation, for example because it spans several keys.
    #[error("the search by keys cannot judge {operation}")]
    Unsupported {
        /// The operation.
        operation: String,
    },
    /// A watcher received an event that is not in the log.
    #[error(
        "watcher {watcher} received an event that is not in the log: {event}; the log has {found}"
    )]
    WatchWrongEvent {
        /// The watcher's index.
        watcher: usize,
        /// The event.
        event: String,
        /// What the log has instead.
        found: String,
    },
    /// A watcher received an event outside its key range or before its start revision.
    #[error("watcher {watcher} did not ask for {event}")]
    WatchUnwanted {
        /// The watcher's index.
        watcher: usize,
        /// The event.
        event: String,
    },
    /// A watcher received an event twice.
    #[error("watcher {watcher} received an event twice: {event}")]
    WatchDuplicate {
        /// The watcher's index.
        watcher: usize,
        /// The event.
        event: String,
    },
    /// A watcher received events out of order.
    #[error("watcher {watcher} received an event out of order: {event} before revision {before}")]
    WatchDisorder {
        /// The watcher's index.
        watcher: usize,
        /// The event that came too soon.
        event: String,
        /// The revision of the skipped event, which arrived later.
        before: i64,
    },
    /// A watcher missed an event.
    #[error("watcher {watcher} missed {missing}, and received {instead}")]
    WatchGap {
        /// The watcher's index.
        watcher: usize,
        /// The event.
        missing: String,
        /// What it received instead.
        instead: String,
    },
    /// The events of one revision came in two responses.
    #[error("watcher {watcher} received revision {revision} in several responses")]
    WatchSplit {
        /// The watcher's index.
        watcher: usize,
        /// The revision.
        revision: i64,
    },
    /// A watcher received a progress notification before all events up to that revision.
    #[error("watcher {watcher} received progress to {revision} without {missing}")]
    WatchEarlyProgress {
        /// The watcher's index.
        watcher: usize,
        /// The revision.
        revision: i64,
        /// The event that it had not received.
        missing: String,
    },
    /// A header's revision is older than an event that the watcher received in this response or earlier.
    #[error(
        "watcher {watcher} received revision {event_revision} under header revision {revision}"
    )]
    WatchOldHeader {
        /// The watcher's index.
        watcher: usize,
        /// The revision in the header.
        revision: i64,
        /// The revision of the received event.
        event_revision: i64,
    },
    /// The previous state in an event is wrong.
    #[error("watcher {watcher}: previous state in {event}, and it was {expected}")]
    WatchWrongPrevious {
        /// The watcher's index.
        watcher: usize,
        /// The event.
        event: String,
        /// The correct previous state.
        expected: String,
    },
    /// A watcher was canceled as compacted, although its next revision was not compacted.
    #[error(
        "watcher {watcher} needs revision {next}, but was canceled as compacted at {compacted}"
    )]
    WatchFalseCompacted {
        /// The watcher's index.
        watcher: usize,
        /// The next revision that it needs.
        next: i64,
        /// The compact revision in the response.
        compacted: i64,
    },
}
