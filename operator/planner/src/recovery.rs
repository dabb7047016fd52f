//! Recovery from a permanent loss of quorum. One member continues alone with its data, and the cluster scales out from
//! it. Only a user can decide that, because writes that only the other members have are lost.
//!
//! The user sets the annotation `cairn.dev/recover-quorum`: `{"from": "db-0", "discard": ["db-1", "db-2"]}`. A value
//! that was seen while the cluster had a quorum is ignored until it is removed and set again. Otherwise the next leader
//! election, which looks like a lost quorum, would trigger a recovery.
//!
//! A refused annotation may still be set when repaired nodes come back. Members that have their data and can run
//! therefore get time to start before it takes effect. If they form a quorum, no member is discarded.
//!
//! The danger is a split brain, in which two parts of the cluster accept writes. The steps are:
//!
//! 1. All other members are stopped, and their pods must be gone. A pod whose termination cannot be confirmed needs
//!    `acceptSplitRisk`. Up to here, removing the annotation starts all members again.
//! 2. The survivor is stopped, its bootstrap record is set to `force-new`, and it starts. This cannot be undone.
//! 3. That record keeps the other members from being started, and stays until only their PVCs are left.

pub mod report;
pub mod request;
pub(crate) mod steps;
