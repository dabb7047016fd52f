//! The server side of HTTP/2 (RFC 9113), built for small gRPC calls.
//!
//! Owns: frames, HPACK, flow control in both directions, keepalive, graceful shutdown, and the limits against floods.
//!
//! One task serves a connection. It reads all that has arrived, starts those calls together, and sends all responses
//! that are ready in one write. A *hot* call is a small unary gRPC call that the [`Service`] answers from its raw
//! headers and bytes, within that task. Every other request gets a task of its own and a streamed body.
//!
//! | flood | what bounds it |
//! |---|---|
//! | PING, SETTINGS, or frames that cause resets | a client is not read while its unsent replies exceed a limit |
//! | SETTINGS that change the window of many streams | the connection fails after too many window adjustments |
//! | rapid resets, by either side | a reset drops the call at once; a call that is reset in the same read never starts |
//! | CONTINUATION, HPACK bombs | limits for a header block, and for the headers that it decodes to |
//! | tiny DATA frames | bodies are joined in one buffer, so the windows bound their memory |
//! | closed or tiny windows | a stream queues one chunk; new streams are refused while too many bytes are queued |
//! | PRIORITY, empty and unknown frames | they keep no state, and the task yields after a bounded amount of input |
//!
//! Must never know: etcd's API, sockets, TLS.
//!
//! Start reading in `connection.rs`, the protocol without I/O. `driver.rs` runs it on a socket.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod connection;
mod driver;
mod frame;
mod head;
mod hpack;
mod output;
mod service;

pub use connection::{Chunk, Connection, End, Event, Settings};
pub use driver::{Aborted, RequestBody, serve};
pub use frame::{ErrorCode, PREFACE, ProtocolError};
pub use head::Head;
pub use output::Output;
pub use service::{
    CountedRequest, HotCall, HotReply, MAX_HOT_BYTES, Pressure, Reservation, Service,
};
