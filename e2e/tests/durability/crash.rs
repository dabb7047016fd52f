//! Crashes of real processes: kill -9, pauses and failpoints under load, on one member and on three. No acknowledged
//! write is lost, no write is invented, no read is stale, and no watcher misses or repeats an event.
//!
//! `CAIRN_ROUNDS` sets the number of rounds in the module `rounds`, and `CAIRN_SEED` the random seed.

mod deposed;
mod points;
mod rounds;
mod single;
