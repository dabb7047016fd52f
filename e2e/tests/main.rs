//! All end-to-end tests, in one program, so that it is linked once. `cargo test -p e2e -- tls::` runs a part of it.

#![allow(clippy::unwrap_used)]

mod api;
mod backups;
mod clients;
mod cluster;
mod commands;
mod durability;
mod kubernetes;
mod process;
mod project;
mod security;
