//! Other clusters that this one follows or replaces: a second site, or the source of a migration.

pub(crate) mod following;
pub mod migration;
pub(crate) mod roles;
