//! Volumes: the owners of the members' PVCs, their expansion, and how long those of removed members are kept.

pub(crate) mod expansion;
pub(crate) mod owners;
pub(crate) mod retention;
