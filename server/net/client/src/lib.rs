//! The client that Cairn's own commands use to call a Cairn or etcd cluster.
//!
//! Owns: connections, logins, the choice of a member, snapshot downloads, and journals (streams of applied entries).
//!
//! Must never know: what a command does with the answers.
//!
//! Start reading in `members.rs`.

mod channel;
mod failover;
mod journal;
mod members;
mod page;
mod site;
mod snapshot;

pub use channel::collector_channel;
pub use failover::{Failover, Login, Reply};
pub use journal::{FollowError, JournalStream};
pub use members::{
    AUTH_NOT_ENABLED, MAX_MESSAGE_BYTES, Member, Members, describe_status, is_unanswered,
};
pub use page::Page;
pub use site::SiteStatuses;
pub use snapshot::{CurrentSnapshot, receive};
