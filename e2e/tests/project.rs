//! Checks of the repository itself: documentation, dependencies between crates, and the Debian package.

pub(crate) mod compatibility;
pub(crate) mod direction;
pub(crate) mod manual;
pub(crate) mod package;
