//! Checks of the repository itself: documentation, dependencies between crates, its scripts, the Debian
//! package, and the promises of releases.

pub(crate) mod compatibility;
pub(crate) mod direction;
pub(crate) mod manual;
pub(crate) mod package;
pub(crate) mod released;
pub(crate) mod scripts;
