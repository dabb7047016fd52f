//! Objects and data that may belong to another cluster. Nothing is adopted or changed without proof that it is ours.

pub(crate) mod cluster_id;
pub(crate) mod conflicts;
pub(crate) mod moved;
pub(crate) mod returned;
