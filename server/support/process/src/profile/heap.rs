//! Heap profiles in the format of Go's.

use std::{collections::HashMap, ptr, time::SystemTime};

use pprof::Symbol;

use super::format::{Builder, KindAndUnit};
use crate::allocator::{BlockCount, SAMPLE_INTERVAL_BYTES, samples};

/// Allocation functions. They are hidden, so that a profile shows their callers.
const ALLOCATORS: &str = ".*__rust_(alloc|alloc_zeroed|realloc)|<?alloc::(alloc|raw_vec)::.*";

/// Which values the pprof tools show by default. Both kinds of heap profile contain the same samples.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// The memory that is allocated and not yet freed.
    InUse,
    /// All memory that was allocated since the start.
    Allocated,
}

impl Kind {
    /// The profile's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::InUse => "heap",
            Self::Allocated => "allocs",
        }
    }

    fn default_sample_type(self) -> &'static str {
        match self {
            Self::InUse => "inuse_space",
            Self::Allocated => "alloc_space",
        }
    }
}

/// Takes a heap profile.
///
/// # Errors
/// None in practice.
pub async fn take(kind: Kind) -> anyhow::Result<Vec<u8>> {
    tokio::task::spawn_blocking(move || encode_profile(kind)).await?
}

fn encode_profile(kind: Kind) -> anyhow::Result<Vec<u8>> {
    const TYPES: [KindAndUnit; 4] = [
        ("alloc_objects", "count"),
        ("alloc_space", "bytes"),
        ("inuse_objects", "count"),
        ("inuse_space", "bytes"),
    ];
    let period_type = ("space", "bytes");
    let mut builder = Builder::new(
        &TYPES,
        period_type,
        SAMPLE_INTERVAL_BYTES as i64,
        SystemTime::now(),
    );
    builder.set_default_type(kind.default_sample_type());
    builder.hide_functions(ALLOCATORS);

    // Resolving symbols is slow, so each address is resolved only once.
    let mut location_ids = HashMap::new();
    for (stack, totals) in samples() {
        let locations = stack
            .iter()
            .map(|&address| {
                *location_ids.entry(address).or_insert_with(|| {
                    let symbols = resolve_symbols(address);
                    builder.add_location(&symbols.iter().collect::<Vec<_>>())
                })
            })
            .collect();
        let in_use = BlockCount {
            count: totals.allocated.count - totals.freed.count,
            bytes: totals.allocated.bytes - totals.freed.bytes,
        };
        let values = [estimate_totals(totals.allocated), estimate_totals(in_use)].concat();
        builder.sample(locations, values, None);
    }
    builder.finish()
}

/// Estimates the count and the bytes of all blocks from their samples.
fn estimate_totals(sampled: BlockCount) -> [i64; 2] {
    if sampled.count == 0 {
        return [0, 0];
    }
    let count = sampled.count as f64;
    let bytes = sampled.bytes as f64;
    // A small block is rarely sampled, so its sample stands for many blocks. Divide by the probability that a block of
    // the average size is sampled.
    let miss_probability = (-bytes / count / SAMPLE_INTERVAL_BYTES as f64).exp();
    let scale = 1.0 / (1.0 - miss_probability);
    [count, bytes].map(|value| (value * scale) as i64)
}

/// The functions at an address, the innermost inlined one first.
fn resolve_symbols(address: usize) -> Vec<Symbol> {
    let mut symbols = Vec::new();
    // A return address points after its call, and may belong to another function.
    let call = ptr::without_provenance_mut(address.saturating_sub(1));
    backtrace::resolve(call, |symbol| symbols.push(Symbol::from(symbol)));
    if symbols.is_empty() {
        // An address without debug information still needs a frame.
        symbols.push(Symbol {
            name: None,
            addr: None,
            lineno: None,
            filename: None,
        });
    }
    symbols
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_scales_samples_by_their_size() {
        let estimate = |count, bytes| estimate_totals(BlockCount { count, bytes });
        assert_eq!(estimate(0, 0), [0, 0]);
        // A sample of 100 bytes stands for a whole sample interval: 524,288 bytes, or about 5,243 such blocks.
        let [count, bytes] = estimate(1, 100);
        assert!((5_200..5_300).contains(&count), "{count}");
        assert!((524_000..525_000).contains(&bytes), "{bytes}");
        // A block of 100 MB is always sampled, so it stands only for itself.
        assert_eq!(estimate(1, 100_000_000), [1, 100_000_000]);
    }
}
