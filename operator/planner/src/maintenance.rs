//! Maintenance of the databases: alarms, compaction and defragmentation.

pub(crate) mod alarms;
pub(crate) mod compaction;
pub(crate) mod defrag;
