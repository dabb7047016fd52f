//! Checks of the tree itself.

pub(crate) mod compatibility;
pub(crate) mod direction;
pub(crate) mod manual;
pub(crate) mod package;
