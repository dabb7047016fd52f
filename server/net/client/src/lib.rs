//! The client that Cairn's own commands use to call a Cairn or etcd cluster.
//!
//! Owns: connections, logins, the choice of a member, snapshot downloads, and journals (streams of applied entries).
//!
//! Must never know: what a command does with the answers.
//!
//! Start reading in `members.rs`.

mod alert;
mod channel;
mod failover;
mod journal;
mod login;
mod members;
mod page;
mod site;
mod snapshot;

pub use channel::{Dialer, channel, collector_channel, parse_endpoint};
pub use failover::{Failover, Reply};
pub use journal::{FollowError, JournalStream};
pub use login::{Login, Token, with_token};
pub use members::{MAX_MESSAGE_BYTES, Member, Members, describe_status, is_unanswered};
pub use page::Page;
pub use site::SiteStatuses;
pub use snapshot::{CurrentSnapshot, receive};
