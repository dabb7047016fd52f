//! The list of targets.

mod archive;
mod connection;
mod database;
mod framed;
mod gateway;
mod log;
mod machine;
mod oidc;
mod peer;
mod raft;
mod requests;
mod settings;
mod tls;

use std::io;

use axum::body::Body;
use bytes::Bytes;
use http::Request;

/// A parser and its seed inputs.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its name, for `make fuzz TARGET=`.
    pub name: &'static str,
    /// Parses an input. It panics if it finds a bug; an input that is merely refused is no failure.
    pub(crate) body: fn(&[u8]),
    /// Valid inputs, made by our own encoders.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// The number of mutated inputs in the short run.
    pub short_run_inputs: u32,
}

/// Takes the target's name, its function, the function that makes its seeds, and the number of inputs in the short run.
macro_rules! target {
    ($name:literal, $module:ident::$body:ident, $seeds:ident, $short:literal) => {
        Target {
            name: $name,
            body: $module::$body,
            seeds: $module::$seeds,
            short_run_inputs: $short,
        }
    };
}

/// All targets.
pub const TARGETS: &[Target] = &[
    // (name, function, seeds, number of mutated inputs in the short run)
    // This member's log, as read from disk.
    target!("wal-file", log::file, file_seeds, 1500),
    target!("wal-records", log::records, record_seeds, 1500),
    // A database of an etcd, or of a snapshot.
    target!("database", database::read, seeds, 1500),
    // A log object of a backup.
    target!("log-object", archive::log_object, seeds, 4000),
    // What other members send.
    target!("peer-streams", peer::streams, stream_seeds, 8000),
    target!("peer-requests", peer::requests, request_seeds, 3000),
    target!("engine-files", peer::files, file_seeds, 4000),
    target!("raft", raft::step, seeds, 2500),
    // Committed entries.
    target!("apply", machine::apply, seeds, 2500),
    // What clients send.
    target!("http2", connection::serve, seeds, 20000),
    target!("requests", requests::check, seeds, 8000),
    target!("gateway", gateway::call, seeds, 4000),
    target!("framed", framed::decode, seeds, 8000),
    // The server's configuration. The last column is the number of mutated inputs in the short run.
    target!(
        "command-line",
        settings::command_line,
        command_line_seeds,
        4000
    ),
    target!(
        "config-file",
        settings::config_file,
        config_file_seeds,
        3000
    ),
    target!("record", settings::record, record_seeds, 4000),
    target!("texts", settings::texts, text_seeds, 8000),
    target!("limits-file", settings::limits, limits_seeds, 3000),
    target!("tls-files", tls::load, seeds, 600),
    // The file of OIDC issuers, their documents, and their tokens.
    target!("oidc-file", oidc::file, file_seeds, 3000),
    target!("oidc-keys", oidc::key_set, key_set_seeds, 3000),
    target!("oidc-token", oidc::token, token_seeds, 4000),
];

/// Finds a target by its name.
pub fn find_target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

/// Encodes a sequence of byte strings ("pieces") as one fuzz input, each with a two-byte length prefix.
fn join<T: AsRef<[u8]>>(pieces: impl IntoIterator<Item = T>) -> Vec<u8> {
    let mut joined = Vec::new();
    for piece in pieces {
        let piece = piece.as_ref();
        joined.extend((piece.len() as u16).to_be_bytes());
        joined.extend(&piece[..piece.len().min(u16::MAX.into())]);
    }
    joined
}

/// Splits a fuzz input into the byte strings that [`join`] encoded. The last one may be shorter than its length prefix.
fn pieces(mut input: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = input.split_first_chunk::<2>()?;
        let length = usize::from(u16::from_be_bytes(*length)).min(rest.len());
        let (piece, rest) = rest.split_at(length);
        input = rest;
        Some(piece)
    })
}

/// Builds a request from an input: a path, one `name: value` header on each line, an empty line, and the body, which is
/// sent in several frames. `None` if the HTTP library rejects it.
fn request(input: &[u8], method: impl Fn(&str) -> &'static str) -> Option<Request<Body>> {
    const FRAME_BYTES: usize = 100;
    let mut path_and_rest = input.splitn(2, |byte| *byte == b'\n');
    let path = str::from_utf8(path_and_rest.next()?).ok()?;
    let rest = path_and_rest.next().unwrap_or_default();
    let blank_line = rest.windows(2).position(|pair| pair == b"\n\n");
    let (head, body) = match blank_line {
        Some(blank_line) => (&rest[..blank_line], &rest[blank_line + 2..]),
        None => (rest, &[][..]),
    };

    let mut request = Request::builder().method(method(path)).uri(path);
    for line in head
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
    {
        let mut pair = line.splitn(2, |byte| *byte == b':');
        let name = pair.next()?;
        let value = pair.next()?;
        request = request.header(name, value.trim_ascii());
    }

    let frames: Vec<_> = body
        .chunks(FRAME_BYTES)
        .map(Bytes::copy_from_slice)
        .collect();
    let frames = frames.into_iter().map(Ok::<_, io::Error>);
    request
        .body(Body::from_stream(tokio_stream::iter(frames)))
        .ok()
}

/// Runs an async target on this thread.
fn block_on<F: Future>(target: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(target)
}
