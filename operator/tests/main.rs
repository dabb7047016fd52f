//! The operator's integration tests, in one program so that it is linked once. `cargo test -p operator -- model::` runs
//! a part of it.

#![allow(clippy::unwrap_used, missing_docs)]

mod calls;
mod cli;
mod handshakes;
mod model;
mod plugin;
mod start;
