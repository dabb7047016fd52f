//! Members: creating, adding, removing, replacing and stopping them, and the objects that they share.
//!
//! Start reading in `operation.rs`.

pub(crate) mod bootstrap;
pub(crate) mod causes;
pub(crate) mod create;
pub(crate) mod disruption_budget;
pub(crate) mod grow;
pub(crate) mod leadership;
pub(crate) mod leave;
pub(crate) mod objects;
pub(crate) mod operation;
pub(crate) mod problems;
pub(crate) mod repair;
pub(crate) mod restart;
pub(crate) mod scale_in;
pub(crate) mod shared_objects;
pub(crate) mod standby;
pub(crate) mod stopped;
pub(crate) mod waiting;
