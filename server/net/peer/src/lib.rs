//! etcd's peer protocol, rafthttp.
//!
//! Owns: the streams and the pipeline that carry raft's messages, which peers are accepted, and the calls between
//! members: membership, promotion, leases, versions. Each member opens two streams to every other member and reads from
//! them: one for appends and one for everything else, so that heartbeats never wait behind large messages.
//!
//! Must never know: what a message means to raft, the engine, the log, or listening sockets: the server serves
//! [`router`]. Nor certificates: `tls` has them.
//!
//! Start reading in `transport.rs`. `snapshot.rs` sends and receives snapshots, `files.rs` is their format between two
//! Cairn members, and `hashkv.rs` compares the hashes of members.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod client;
mod codec;
mod connect;
mod files;
mod hashkv;
mod outbound;
mod server;
mod snapshot;
#[cfg(test)]
mod tests;
mod transport;

use std::{future::Future, io, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;

use proto::{
    etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse},
    raftpb::Message,
};
use state::{Error, Member, Version};

pub use client::{Client, Probe};
pub use codec::{Decoder, Stream};
pub use files::{ListedFile, read_content, read_list, write_content, write_list};
pub use hashkv::{HashError, MemberHash};
pub use snapshot::{MAX_MESSAGE_BYTES, STALL_TIMEOUT, snapshot_index};
pub use transport::{Traffic, Transport};

/// This member's identity and settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's ID.
    pub member_id: u64,
    /// The cluster's ID.
    pub cluster_id: u64,
    /// Where other members reach this one.
    pub peer_urls: Vec<String>,
    /// The server's version.
    pub version: Version,
    /// The oldest version that it can talk with.
    pub min_version: Version,
    /// A stream that is silent for this long is closed. Link heartbeats arrive every 1.6 s.
    pub read_timeout: Duration,
    /// Format of the engine files that this member sends and takes.
    pub engine_format: u32,
}

/// The future that a method of [`Handler`] returns.
pub type HandlerFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// How the state behind a snapshot message travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotForm {
    /// As etcd's database file, which every member takes.
    Database,
    /// As the files of the sender's engine: see [`write_list`]. Only a Cairn with the same engine format takes them.
    EngineFiles,
}

/// A snapshot that is ready to be sent.
pub struct OutgoingSnapshot {
    /// The message, whose index is that of the state in `body`.
    pub message: Message,
    /// The form of `body`.
    pub form: SnapshotForm,
    /// The state.
    pub body: SnapshotBody,
}

/// The state of a snapshot, piece by piece. An error ends it, and the reader must then treat the earlier pieces as
/// incomplete.
pub type SnapshotBody = Pin<Box<dyn tokio_stream::Stream<Item = io::Result<Bytes>> + Send>>;

/// What the transport asks of the node.
pub trait Handler: Send + Sync + 'static {
    /// Takes a message; waits while the node has too many.
    fn step(&self, message: Message) -> HandlerFuture<'_, ()>;
    /// A message could not be sent to a member.
    fn report_unreachable(&self, id: u64);
    /// A snapshot was received by a member, or was not.
    fn report_snapshot(&self, id: u64, ok: bool);
    /// Opens the state for a snapshot message, prepared so that its first bytes are ready at once: the receiver waits
    /// only a few seconds. `best` is the best form that the receiver accepts. Engine files may be of a later entry than
    /// the message, which is then replaced.
    fn open_snapshot(
        &self,
        message: Message,
        best: SnapshotForm,
    ) -> HandlerFuture<'_, Result<OutgoingSnapshot, String>>;
    /// Receives a snapshot. Returns when it is durable and raft has it, or with the reason why it was rejected.
    fn receive_snapshot(
        &self,
        message: Message,
        form: SnapshotForm,
        body: SnapshotBody,
    ) -> HandlerFuture<'_, Result<(), String>>;
    /// Another member says that this one was removed.
    fn removed(&self);
    /// Whether a member was removed.
    fn is_removed(&self, id: u64) -> bool;
    /// All members.
    fn members(&self) -> Vec<Member>;
    /// Promotes a learner, on the leader, on behalf of the client with this token.
    fn promote(
        &self,
        id: u64,
        token: Option<String>,
    ) -> HandlerFuture<'_, Result<Vec<Member>, Error>>;
    /// Renews a lease, on the leader.
    fn renew_lease(&self, id: i64) -> HandlerFuture<'_, Result<i64, Error>>;
    /// The remaining TTL of a lease, on the leader.
    fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> HandlerFuture<'_, Result<LeaseTimeToLiveResponse, Error>>;
    /// The hash of the keys at a revision; 0 is the current one.
    fn hash_kv(&self, revision: i64) -> HandlerFuture<'_, Result<MemberHash, Error>>;
    /// The versions, as `/version` shows them.
    fn versions(&self) -> String;
    /// Whether the cluster is being downgraded.
    fn downgrading(&self) -> bool;
    /// The time as RFC 3339 with nanoseconds.
    fn wall_clock(&self) -> String;
}

/// Everything that a peer port serves.
pub fn router(transport: Arc<Transport>) -> axum::Router {
    server::router(transport)
}
