//! The consistency checker: decides whether etcd could have produced the responses and watch events that clients
//! recorded. It checks linearizability and the guarantees of watches.
//!
//! Owns: the format of a recorded run ([`History`]), a small model of etcd's keys with their full history, and the
//! checks. The main one, [`check`], is guided by revisions. etcd numbers its writes and puts a revision into each
//! response, so the order is known and needs no search. Histories without recorded events are searched key by key
//! ([`check_keys`]). Both return the first [`Violation`].
//!
//! Must never know: how a run was recorded, whether the members were processes or simulated, clocks, sockets, threads.
//! All times are nanoseconds on one clock, that of the test which recorded the run (the recorder).
//!
//! Only tests depend on it. Start reading in `record.rs`, then `check.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod check;
mod explain;
mod keys;
mod log;
mod model;
mod record;
mod seen_revisions;
#[cfg(test)]
mod tests;
mod violation;
mod watches;
pub mod wire;

pub use check::{Summary, check};
pub use keys::check_keys;
pub use log::log_of;
pub use record::{
    Base, Compare, Comparison, Event, EventKind, History, KeyRange, KeyValue, Operation, Outcome,
    Refusal, Request, Response, ResponseKind, Target, Txn, TxnOp, TxnResult, WatchRecord,
    WatchReport, WatchResponse,
};
pub use violation::Violation;
