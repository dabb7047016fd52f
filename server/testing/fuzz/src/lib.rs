//! Fuzzing for all code that parses external input.
//!
//! Owns: the targets, one for each parser or group of parsers; their seed inputs, made by our own encoders; the mutator
//! for the short run in CI (`tests/short.rs`); and the inputs that once failed, in `found/`.
//!
//! A target fails by a panic: in the parser, in its own assertion, or because it used more memory than the size of its
//! input justifies.
//!
//! Must never know: the engine, sockets, the server. No crate depends on this one.
//!
//! Start reading in `targets.rs`. `make fuzz` is the long, coverage-guided run.

// Encoding valid input cannot fail, and a panic is how a target reports a failure.
#![allow(clippy::unwrap_used)]

pub mod memory;
pub mod mutate;
mod targets;

pub use targets::{TARGETS, Target, find_target};

/// The memory in bytes that every target may use, regardless of its input.
const BASE_BYTES: usize = 24 << 20;
/// The additional memory for each input byte: a one-byte protobuf message in a repeated field decodes to a struct of a
/// few hundred bytes.
const BYTES_PER_INPUT_BYTE: usize = 2000;

impl Target {
    /// Runs the target on one input.
    ///
    /// # Panics
    /// When the target fails.
    pub fn run(&self, input: &[u8]) {
        let peak = memory::peak_of(|| (self.body)(input));
        let limit = BASE_BYTES + BYTES_PER_INPUT_BYTE * input.len();
        assert!(
            peak <= limit,
            "{}: {} bytes of input took {peak} bytes of memory",
            self.name,
            input.len()
        );
    }
}
