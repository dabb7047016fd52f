//! etcd's peer protocol, rafthttp.
//!
//! Owns: the streams and the pipeline that carry raft's messages, the checks of other members' requests, and the calls
//! between members for membership, promotion, leases and versions. Each member opens two streams to every other member
//! and reads from them: one for appends and one for the rest, so that heartbeats never wait behind large messages.
//!
//! Must never know: what a message means to raft, the engine, the log, listening sockets, or certificates.
//!
//! Start reading in `transport.rs`. `snapshot.rs` sends and receives snapshots, `files.rs` defines how Cairn members
//! send each other engine files, and `hashkv.rs` fetches the hashes of members.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod client;
mod codec;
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

pub use client::{CallError, Client, Probe};
pub use codec::{Decoder, StreamKind};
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
    /// The oldest version of another member that this member accepts.
    pub min_version: Version,
    /// A stream that is silent for this long is closed. It must exceed the 1.6 s keepalive interval of an idle stream.
    pub read_timeout: Duration,
    /// The format of the engine files that this member sends and accepts in snapshots.
    pub engine_format: u32,
}

/// The future that a method of [`Handler`] returns.
pub type HandlerFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Which kind of data a snapshot's body holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotForm {
    /// As etcd's database file, which every member accepts.
    Database,
    /// As the files of the sender's engine: see [`write_list`]. Only a Cairn with the same engine format accepts them.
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

/// The interface through which the transport calls the local node.
pub trait Handler: Send + Sync + 'static {
    /// Passes a received message to raft. Waits while the node's queue is full.
    fn step(&self, message: Message) -> HandlerFuture<'_, ()>;
    /// Reports that a message could not be sent to the member `id`.
    fn report_unreachable(&self, id: u64);
    /// Reports that the streams of the member `id` have closed, and that its port refuses connections.
    fn report_down(&self, _id: u64) {}
    /// Returns a forwarded proposal of which no byte was sent.
    fn report_unsent(&self, _proposal: Message) {}
    /// This member's health, for a peer that probes it.
    fn health(&self) -> String {
        String::new()
    }
    /// Reports whether the member `id` received a snapshot that was sent to it.
    fn report_snapshot(&self, id: u64, ok: bool);
    /// Opens the state for a snapshot message. Its first bytes must be ready at once, because the receiver waits only a
    /// few seconds. `preferred_form` is `EngineFiles` if the receiver accepts them. Engine files may hold a later raft
    /// index than the message; the result then has a new message for that index.
    fn open_snapshot(
        &self,
        message: Message,
        preferred_form: SnapshotForm,
    ) -> HandlerFuture<'_, Result<OutgoingSnapshot, String>>;
    /// Receives a snapshot. Returns when it is durable and raft has it, or with the reason why it was rejected.
    fn receive_snapshot(
        &self,
        message: Message,
        form: SnapshotForm,
        body: SnapshotBody,
    ) -> HandlerFuture<'_, Result<(), String>>;
    /// Called when another member reports that this member was removed from the cluster.
    fn report_self_removed(&self);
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
    /// Renews a lease, on the leader. Returns its TTL in seconds.
    fn renew_lease(&self, id: i64) -> HandlerFuture<'_, Result<i64, Error>>;
    /// The remaining TTL of a lease, on the leader.
    fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> HandlerFuture<'_, Result<LeaseTimeToLiveResponse, Error>>;
    /// The hash of the keys at a revision; 0 is the current one.
    fn hash_kv(&self, revision: i64) -> HandlerFuture<'_, Result<MemberHash, Error>>;
    /// The JSON body of `/version`: the server's and the cluster's version.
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
